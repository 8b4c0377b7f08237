package wal

import (
	"encoding/binary"
	"fmt"
	"io"

	"github.com/cespare/xxhash/v2"
)

// Gap is a range of the log that has no valid frames.
type Gap struct {
	Segment uint64 // segment in which the gap starts; it may span whole segments
	Offset  int64  // in that segment
	From    Pos    // NoPos if the start of the log is unknown
	To      Pos
}

// Salvage calls fn for every valid frame from position start on, in position order. Unlike Recover,
// it continues after corruption and does not distinguish it from a torn tail. The payload is valid
// only during the call. The function lost is called for each gap, before the frame that follows it.
//
// segments must be sorted by number and have valid headers. If start is NoPos, Salvage begins with
// the first valid frame. Frames at or after position end are omitted, unless end is NoPos. Salvage
// returns the position after the last frame, or start if there is none.
//
// Stale frames in a recycled file fail their checksums. A frame that an earlier crash left after a
// torn frame is still valid. It is omitted if a later segment starts at or before its position,
// because recovery replaced it with that segment.
func Salvage(
	segments []Segment, start, end Pos,
	fn func(segment uint64, f Frame) error, lost func(Gap) error,
) (Pos, error) {
	s := salvage{segs: segments, pos: start, fn: fn, lost: lost, stopped: HeaderBytes}
	limits, err := s.limits(end)
	if err != nil {
		return s.pos, err
	}

	for i, limit := range limits {
		if err := s.segment(i, limit); err != nil {
			return s.pos, err
		}
	}

	// A frame may show that the log was synced beyond the last frame that was found.
	if end == NoPos && s.pos != NoPos && s.durable > s.pos {
		at := s.segs[s.lastSegment].Number // valid, because a frame has set s.durable
		return s.pos, lost(Gap{Segment: at, Offset: s.stopped, From: s.pos, To: s.durable})
	}
	return s.pos, nil
}

// salvage is the state of one Salvage.
type salvage struct {
	segs []Segment
	r    Reader
	fn   func(uint64, Frame) error
	lost func(Gap) error

	pos         Pos   // end of the last frame passed to fn; initially start
	lastSegment int   // segment of the last frame
	stopped     int64 // offset after it
	durable     Pos   // highest durable position recorded in a frame
}

// limits returns, for each segment, the position from which a later segment or end supersedes it.
func (s *salvage) limits(end Pos) ([]Pos, error) {
	limits := make([]Pos, len(s.segs))
	low := end
	for i := len(s.segs) - 1; i >= 0; i-- {
		limits[i] = low
		if err := s.open(i); err != nil {
			return nil, err
		}
		if s.r.Next() || s.r.Resync() {
			low = min(low, s.r.Frame().Pos)
		}
		if err := s.r.Err(); err != nil {
			return nil, err
		}
	}
	return limits, nil
}

// open moves the reader to the start of segment i.
func (s *salvage) open(i int) error {
	if err := s.r.reset(s.segs[i]); err != nil {
		return err
	}
	if s.pos != NoPos {
		s.r.minPos = s.pos
	}
	return nil
}

// segment calls fn for the frames of segment i below limit.
func (s *salvage) segment(i int, limit Pos) error {
	if err := s.open(i); err != nil {
		return err
	}

	for s.r.Next() || s.r.Resync() {
		f := s.r.Frame()
		// An END frame has no records, so one exactly at the limit is not superseded.
		if f.Pos >= limit && (len(f.Payload) > 0 || f.Pos > limit) {
			return nil
		}

		// The frame is before the start position, or its position has already been passed to fn.
		if s.pos != NoPos && f.Pos < s.pos {
			continue
		}

		if g, ok := s.gap(i, f); ok {
			if err := s.lost(g); err != nil {
				return err
			}
		}

		s.durable = max(s.durable, f.Durable)
		s.pos = f.End()
		s.lastSegment = i
		s.stopped = s.r.Offset()
		if err := s.fn(s.segs[i].Number, f); err != nil {
			return err
		}
	}

	return s.r.Err()
}

// gap returns what is missing before frame f of segment i.
func (s *salvage) gap(i int, f Frame) (g Gap, ok bool) {
	here := Gap{Segment: s.segs[i].Number, Offset: HeaderBytes, From: s.pos, To: f.Pos}
	if s.pos == NoPos {
		return here, f.Offset > HeaderBytes
	}
	if f.Pos == s.pos {
		return g, false
	}

	// The gap starts after the last valid frame, unless that is in an earlier segment and the
	// missing records fit in this one, before f.
	if i == s.lastSegment {
		here.Offset = s.stopped
		return here, true
	}
	if f.Offset > HeaderBytes && f.Pos-s.pos <= Pos(f.Offset-HeaderBytes) {
		return here, true
	}
	here.Segment = s.segs[s.lastSegment].Number
	here.Offset = s.stopped
	return here, true
}

// ReadHeader returns the header of a segment file without checking its segment number or log ID
// against expected values. It returns a *CorruptError if there is no valid header.
func ReadHeader(r io.ReaderAt, size int64) (Header, error) {
	page := make([]byte, min(HeaderBytes, max(size, 0)))
	if n, err := r.ReadAt(page, 0); n < len(page) {
		return Header{}, fmt.Errorf("read log segment header: %w", err)
	}

	// A Reader verifies the segment number, so it is given the one in the first intact copy.
	number := uint64(0)
	for at := 0; at+headerCopyBytes <= len(page) && number == 0; at += secondHeaderAt {
		p := page[at : at+headerCopyBytes]
		if binary.LittleEndian.Uint64(p[headerSumAt:]) == xxhash.Sum64(p[:headerSumAt]) {
			number = binary.LittleEndian.Uint64(p[16:])
		}
	}

	var reader Reader
	err := reader.reset(Segment{Number: number, R: r, Size: size})
	return reader.head, err
}
