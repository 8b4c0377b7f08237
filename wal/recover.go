package wal

import "fmt"

// Result describes the outcome of Recover.
type Result struct {
	// End is the position after the last record replayed, where the next writer starts.
	End Pos
	// Torn reports that data written after End was discarded. A crash leaves such data for records
	// that were never synced, so it is not an error and does not affect an acknowledged Sync.
	Torn bool
	// Dropped estimates the bytes of the discarded records.
	Dropped int64
	// Records and Segments count what was replayed.
	Records, Segments int
	// Segment and Offset locate End: the point at which no frame continues the log.
	Segment uint64
	Offset  int64
}

// Recover replays a log by calling fn for each record in order. The slice is valid only during the
// call. segments must be sorted by number. Replay begins with the frame at position start and skips
// earlier segments. If start is NoPos, it begins with the first valid frame. Pass start if it is
// known, because with NoPos the loss of the first frames may go undetected.
//
// Replay ends at the first position that no valid frame continues, either in the same segment or at
// the start of a later one. If any valid frame records a durable position beyond that point,
// acknowledged data is corrupt or missing and Recover returns a *CorruptError. Otherwise any
// remaining data is an unacknowledged torn tail. If the log was not closed, no later frame records
// that the last synced group was durable, so corruption of that group looks like a torn tail.
//
// A read error is returned, and never treated as the end of the log. An error from fn stops the
// replay and is returned. After any error, fn may have received some of the records.
func Recover(segments []Segment, start Pos, fn func(rec []byte) error) (Result, error) {
	c := recovery{segs: segments, fn: fn, pos: start, lastSegment: -1, stopped: HeaderBytes}
	for i, s := range segments {
		if i > 0 && s.Number <= segments[i-1].Number {
			return c.res, fmt.Errorf("log segments out of order: %d follows %d",
				s.Number, segments[i-1].Number)
		}
		// Validate all headers first, so that a corrupt header is detected wherever replay ends.
		if err := c.r.reset(s); err != nil {
			return c.res, err
		}
	}

	for {
		more, err := c.replayNextSegment()
		if err != nil {
			return c.res, err
		}
		if !more {
			break
		}
	}
	err := c.checkTail()
	return c.res, err
}

// recovery is the state of one Recover, which has two phases. Replay follows the frames for as long
// as each starts at the position where the previous one ended. Then the rest of the log is scanned
// for valid frames. Each of them records how far the log had been synced, which shows whether
// replay has stopped at a torn write or at corruption.
type recovery struct {
	segs []Segment
	fn   func([]byte) error
	r    Reader
	res  Result

	pos         Pos   // end of the replayed records; initially start, which may be NoPos
	lastSegment int   // index of the segment replayed last; -1 if none
	stopped     int64 // offset in that segment at which replay stopped
	ended       bool  // that segment has an END frame

	unreplayed frameSummary // valid frames that were not replayed
}

// frameSummary summarizes the valid frames that replay did not reach.
type frameSummary struct {
	any            bool   // there is such a frame
	low, high      Pos    // lowest start position and highest end position
	lowSegment     uint64 // segment of the frame at low
	bytesBeforeLow int64  // bytes of frames that precede it in that segment
	durable        Pos    // highest durable position recorded in a frame
	segment        uint64 // segment and offset locate that frame
	offset         int64
}

// replayNextSegment replays the next segment that continues the stream, and reports whether there
// was one.
func (c *recovery) replayNextSegment() (bool, error) {
	for i := c.lastSegment + 1; i < len(c.segs); i++ {
		continues, err := c.seekFirstFrame(i)
		if err != nil {
			return false, err
		}
		if !continues {
			continue
		}

		// Without a known start, the segments before this one may have held the start of the log.
		if c.pos == NoPos && i > 0 {
			if err := c.checkSkipped(i); err != nil {
				return false, err
			}
		}
		return true, c.replay(i)
	}
	return false, nil
}

// seekFirstFrame moves the reader to the first frame of segment i, and reports whether that frame
// continues the stream. A segment without frames was prepared but never used. A segment that starts
// at another position follows a torn tail, and earlier recoveries did not replay it either.
func (c *recovery) seekFirstFrame(i int) (bool, error) {
	if err := c.r.reset(c.segs[i]); err != nil {
		return false, err
	}
	c.r.pos = c.pos
	return c.r.Next(), c.r.Err()
}

// checkSkipped verifies that no synced data is lost by starting at segment i, the first segment
// that begins with a valid frame.
func (c *recovery) checkSkipped(i int) error {
	for before := range i {
		if err := c.scanUnreplayed(before); err != nil {
			return err
		}
	}
	if err := c.checkLoss(); err != nil {
		return err
	}
	c.unreplayed = frameSummary{}
	_, err := c.seekFirstFrame(i)
	return err
}

// replay calls fn for the records of segment i. The reader must be at its first frame.
func (c *recovery) replay(i int) error {
	c.lastSegment = i
	c.res.Segments++
	for more := true; more; more = c.r.Next() {
		f := c.r.Frame()
		for p := f.Payload; len(p) > 0; {
			rec, rest, ok := NextRecord(p)
			if !ok {
				return &CorruptError{c.segs[i].Number, f.Offset, "truncated record"}
			}
			if err := c.fn(rec); err != nil {
				return err
			}
			c.res.Records++
			p = rest
		}
		c.pos = f.End()
	}

	c.stopped = c.r.Offset()
	c.ended = c.r.ended
	return c.r.Err()
}

// checkTail scans the data after the end of the replay, completes the Result, and returns an error
// if synced data is missing.
func (c *recovery) checkTail() error {
	for i := max(c.lastSegment, 0); i < len(c.segs); i++ {
		if err := c.scanUnreplayed(i); err != nil {
			return err
		}
	}
	c.res.End = c.pos
	if len(c.segs) > 0 {
		c.res.Segment = c.segs[max(c.lastSegment, 0)].Number
		c.res.Offset = c.stopped
	}
	if c.pos == NoPos {
		c.res.End = c.unreplayed.high // never reuse a position
	}
	return c.checkLoss()
}

// scanUnreplayed records the valid frames of segment i that replay did not reach.
func (c *recovery) scanUnreplayed(i int) error {
	r := &c.r
	if err := r.reset(c.segs[i]); err != nil {
		return err
	}
	if c.pos != NoPos {
		r.minPos = c.pos
	}
	if i == c.lastSegment { // resume where replay stopped
		r.off = c.stopped
		r.pos = c.pos
		r.ended = c.ended
	}

	if err := c.countTornFrame(); err != nil {
		return err
	}

	for r.Next() || r.Resync() {
		f := r.Frame()
		startsLaterSegment := c.lastSegment >= 0 && i > c.lastSegment && f.Offset == HeaderBytes
		// A new segment starts where the log ended, so it never repeats a replayed position.
		if startsLaterSegment && f.Pos < c.pos {
			return &CorruptError{c.segs[i].Number, f.Offset, fmt.Sprintf(
				"the segment starts at position %d, but the previous segments end at %d",
				f.Pos, c.pos)}
		}
		c.recordFrame(f)
	}
	return r.Err()
}

// countTornFrame counts a torn frame at the reader's offset, if there is a header there that would
// continue the stream.
func (c *recovery) countTornFrame() error {
	r := &c.r
	if r.ended || r.off+frameHeaderBytes > r.seg.Size {
		return nil
	}
	p, err := r.view(r.off, frameHeaderBytes)
	if err != nil {
		return err
	}
	h := parseFrameHeader(p)
	if h.pos == c.pos && h.durable <= c.pos && h.payload > 0 && h.payload <= maxFrame {
		c.res.Torn = true
		c.res.Dropped += h.payload
	}
	return nil
}

// recordFrame adds a valid frame that was not replayed to the summary.
func (c *recovery) recordFrame(f Frame) {
	if len(f.Payload) > 0 && (c.pos == NoPos || f.Pos >= c.pos) {
		c.res.Torn = true
		c.res.Dropped += int64(len(f.Payload))
	}

	rest := &c.unreplayed
	if !rest.any || f.Pos < rest.low {
		rest.low = f.Pos
		rest.lowSegment = c.r.seg.Number
		rest.bytesBeforeLow = f.Offset - HeaderBytes
	}
	rest.any = true
	rest.high = max(rest.high, f.End())

	if f.Durable > rest.durable {
		rest.durable = f.Durable
		rest.segment = c.r.seg.Number
		rest.offset = f.Offset
	}
}

// checkLoss distinguishes a torn tail from lost synced data, for which it returns a *CorruptError.
func (c *recovery) checkLoss() error {
	rest := &c.unreplayed
	if !rest.any {
		return nil
	}

	// Data is lost if a frame shows that the log was synced beyond the end of the replay. If
	// nothing was replayed and the start is unknown, the first frames count as lost if everything
	// before the lowest surviving frame was synced.
	isLost := rest.durable > c.pos
	if c.pos == NoPos {
		isLost = rest.durable >= rest.low
	}
	if !isLost {
		return nil
	}

	// The error points to where replay stopped, unless the missing records fit in a later segment,
	// before its first valid frame.
	e := &CorruptError{Segment: c.segs[max(c.lastSegment, 0)].Number, Offset: c.stopped}
	if rest.lowSegment != e.Segment && c.pos != NoPos && rest.low-c.pos < Pos(rest.bytesBeforeLow) {
		e.Segment = rest.lowSegment
		e.Offset = HeaderBytes
	}

	place := "the start of the log is missing"
	if c.pos != NoPos {
		place = fmt.Sprintf("the log ends here at position %d", c.pos)
	}

	e.Reason = fmt.Sprintf("%s, but the frame at offset %d of segment %d shows that the log was "+
		"synced up to %d", place, rest.offset, rest.segment, rest.durable)
	return e
}
