package wal

import (
	"errors"
	"fmt"
	"math"
	"math/bits"
	"runtime"
	"slices"
	"syscall"
)

// This file has the leader's side of group commit; see [Writer] for the terms.
//
// A sync is slower if it must also record a new file size. The leader therefore prewrites: it
// extends the segment with zeros well ahead of the frames, which then only overwrite those zeros.

const (
	// pageBytes is the unit in which a segment is initialized. A frame that enters a new page is
	// padded with zeros to the end of that page. Otherwise the file system would read a recycled
	// page to merge the partial write (BenchmarkSyncEvicted), and every sync of a growing file
	// would have to journal a new size.
	pageBytes = 4096
	// prewriteBytes is the default and maximum step by which a syncing flush extends a segment
	// ahead of its frames. See Header.PrewriteBytes.
	prewriteBytes = 1 << 20
	// maxPrewriteFrame is the largest frame that triggers prewriting. Larger frames are limited by
	// bandwidth rather than sync latency, and prewriting would double the bytes written.
	maxPrewriteFrame = 128 << 10
)

const (
	maxGatherYields     = 2  // yields by a leader per flush
	gatherProbeInterval = 16 // flushes between attempts while gathering is unproductive
)

// zeros is never written to.
var zeros [prewriteBytes]byte

// segment is a segment file being written. Only the leader may access fields other than Header and
// file.
type segment struct {
	Header
	file        File
	off         int64 // offset of the next frame
	initialized int64 // end of the pages written since the file became this segment
	prewritten  int64 // end of the range that is allocated and written
	end         Pos   // position after the last record; set after rotation
	dirty       bool  // written since the last sync
	hasSynced   bool  // Sync has been called
}

func newSegment(f File, h Header) *segment {
	if h.PrewriteBytes <= 0 {
		h.PrewriteBytes = prewriteBytes
	}
	return &segment{
		Header:      h,
		file:        f,
		off:         HeaderBytes,
		initialized: HeaderBytes,
		prewritten:  max(h.Prewritten, HeaderBytes),
	}
}

// group is the work of one flush: a commit group.
type group struct {
	parts         []part
	seg           *segment // the current segment when the group was formed
	end           Pos      // position after the last record
	sync          bool     // a caller has requested a sync
	releasedBelow uint64   // see Writer.releasedBelow
	records       uint64   // total records appended so far
	trimResult    *error   // see Writer.trimResult

	frames, bytes, padding, syncs, closes uint64 // metrics of this flush
}

// wait leads or follows flushes until all records before p are written and, if sync is set,
// durable.
func (w *Writer) wait(p Pos, sync bool) error {
	watermark := &w.written
	if sync {
		watermark = &w.durable
	}

	w.mu.Lock()
	if w.err == nil {
		p = min(p, w.end) // p may be NoPos
		if sync {
			w.syncTarget = max(w.syncTarget, p)
		}
	}

	for {
		if Pos(watermark.Load()) >= p {
			w.mu.Unlock()
			return nil
		}
		if err := w.err; err != nil {
			w.mu.Unlock()
			return err
		}

		// Both branches unlock mu, so a caller that has been served returns without locking it
		// again.
		if !w.flushing {
			w.leadLocked()
		} else {
			// The current flush serves this caller if it has yet to form its group, or if that
			// group includes p and is synced as requested. Otherwise the caller waits for the next
			// flush. conds[n&1] is for the callers that flush number n will serve.
			flush := w.flushNumber
			isInGroup := p <= w.groupEnd && (w.syncing || !sync)
			if !w.gathering && !isInGroup {
				flush++
			}
			w.conds[flush&1].Wait()
		}
		if Pos(watermark.Load()) >= p {
			return nil
		}
		w.mu.Lock()
	}
}

// leadLocked runs one flush. It is called with mu held and returns with mu released.
//
// Only one flush runs at a time, because overlapping syncs gain nothing. Two concurrent syncs, on
// one descriptor or two, took 175 us each, compared with 95 us for a single one.
func (w *Writer) leadLocked() {
	w.flushing = true
	w.gathering = true
	w.flushNumber++
	number := w.flushNumber
	w.gatherLocked()
	g := w.formGroupLocked()
	w.mu.Unlock()

	err := w.flush(&g)
	if g.trimResult != nil && err == nil {
		*g.trimResult = g.seg.trim()
	}

	w.mu.Lock()
	w.flushing = false
	w.countLocked(&g)
	w.recycleLocked(g.parts)
	w.oldestOpen = g.seg.Segment
	if len(w.unsynced) > 0 {
		w.oldestOpen = w.unsynced[0].Segment
	}
	if err != nil {
		w.failLocked(err)
		w.mu.Unlock()
		return
	}
	w.mu.Unlock()

	// Wake this group, and one waiter of the next group to lead it. A new caller may become the
	// leader first.
	w.conds[number&1].Broadcast()
	if g.closes > 0 && !g.sync {
		// Releasing a segment advanced durable, which may have satisfied some waiters of the next
		// group. Wake them all, because a satisfied waiter would not lead.
		w.conds[(number+1)&1].Broadcast()
	} else {
		w.conds[(number+1)&1].Signal()
	}
}

// gatherLocked yields so that runnable writers, such as those woken by the previous flush, can
// append before the group is formed. It yields while the group grows, at most maxGatherYields
// times.
//
// With 16, 64 and 256 writers this gives 15, 57 and 173 records per sync instead of 8.4, 32 and 121
// (BenchmarkSync). With 16 writers that do not sync, it gives 9 records per frame instead of 1.1
// (BenchmarkAppendWrite). Four yields give 15.6, 62 and 204, but on saturated processors each yield
// can cost a time slice.
//
// A yield costs a single writer 0.15 us, so unproductive gathering is retried only every
// gatherProbeInterval flushes. Gathering is also skipped if the frame is full and no sync is
// pending: on saturated processors, an asynchronously written log would spend half of its time
// here.
func (w *Writer) gatherLocked() {
	// The records already fill a frame, and no caller is waiting for a sync.
	if w.end-w.groupEnd >= targetFrameBytes && w.syncTarget <= Pos(w.durable.Load()) {
		return
	}

	// Gathering has added no records in recent flushes, and it is not yet time to try again.
	if w.gatherCredit == 0 && w.flushNumber%gatherProbeInterval != 0 {
		return
	}

	w.gatherCredit = max(w.gatherCredit-1, 0)
	for range maxGatherYields {
		end := w.end
		w.mu.Unlock()
		runtime.Gosched()
		w.mu.Lock()
		if w.end == end {
			return
		}
		w.gatherCredit = gatherProbeInterval
	}
}

// failLocked records err as the permanent error, unless there already is one, and wakes all
// waiters.
func (w *Writer) failLocked(err error) {
	if w.err == nil {
		w.err = err
	}
	w.conds[0].Broadcast()
	w.conds[1].Broadcast()
}

// formGroupLocked forms a group from all buffered records.
func (w *Writer) formGroupLocked() group {
	if len(w.buf) > frameHeadroom {
		w.parts = append(w.parts, part{seg: w.seg, buf: w.buf, end: w.end})
		w.buf = w.bufferLocked()
	}

	g := group{
		parts:         w.parts,
		seg:           w.seg,
		end:           w.end,
		sync:          w.syncTarget > Pos(w.durable.Load()),
		releasedBelow: w.releasedBelow,
		records:       w.records,
		trimResult:    w.trimResult,
	}

	w.trimResult = nil
	w.parts = w.spareParts[:0]
	w.spareParts = nil
	w.gathering = false
	w.groupEnd = g.end
	w.syncing = g.sync
	return g
}

// bufferLocked returns an empty buffer.
func (w *Writer) bufferLocked() []byte {
	n := len(w.freeBuffers)
	if n == 0 {
		return w.newBuffer()
	}
	buf := w.freeBuffers[n-1]
	w.freeBuffers = w.freeBuffers[:n-1]
	return buf
}

// recycleLocked keeps the buffers of a flushed group for reuse.
func (w *Writer) recycleLocked(parts []part) {
	for i := range parts {
		buf := parts[i].buf
		if buf != nil && cap(buf) <= maxPooledBufferBytes && len(w.freeBuffers) < maxPooledBuffers {
			w.freeBuffers = append(w.freeBuffers, buf[:frameHeadroom])
		}
		parts[i] = part{}
	}
	w.spareParts = parts[:0]
}

// countLocked adds the work of a flush to the metrics.
func (w *Writer) countLocked(g *group) {
	w.metrics.Frames += g.frames
	w.metrics.Bytes += g.bytes
	w.metrics.Padding += g.padding
	w.metrics.Syncs += g.syncs
	if g.sync {
		w.metrics.countGroup(g.records - w.syncedRecords)
		w.syncedRecords = g.records
	}
}

// flush writes a group, segment by segment, and syncs it if g.sync is set. The leader calls it
// without holding mu.
func (w *Writer) flush(g *group) error {
	// After an error, the loop still collects the rotated segments, so that Close finds their
	// files.
	var err error
	for i := range g.parts {
		p := &g.parts[i]
		if p.buf != nil && err == nil {
			err = w.writePart(g, p)
		}
		if p.endsSegment {
			p.seg.end = p.end
			w.unsynced = append(w.unsynced, p.seg)
		}
	}
	if err != nil {
		return err
	}

	w.written.Store(uint64(g.end))
	if err := w.closeRotated(g); err != nil {
		return err
	}
	if !g.sync {
		return nil
	}

	if err := g.seg.sync(g); err != nil {
		return err
	}
	w.durable.Store(uint64(g.end))
	return nil
}

// writePart writes one frame.
func (w *Writer) writePart(g *group, p *part) error {
	s := p.seg
	payload := len(p.buf) - frameHeadroom
	// The sealed buffer begins with contextBytes that are hashed but not written; see frame.go.
	p.buf = sealFrame(p.buf, s.Nonce, s.off, p.end-Pos(payload), Pos(w.durable.Load()))
	frameBytes := int64(len(p.buf) - contextBytes)

	// A frame that enters a new page is padded to the end of that page; see pageBytes. The next
	// frame overwrites the padding.
	next := s.off + frameBytes
	if next > s.initialized {
		s.initialized = (next + pageBytes - 1) &^ (pageBytes - 1)
		p.buf = append(p.buf, zeros[:s.initialized-next]...)
		g.padding += uint64(s.initialized - next)
	}

	if err := s.writeFrame(g, p.buf[contextBytes:]); err != nil {
		return fmt.Errorf("write log segment %d: %w", s.Segment, err)
	}

	s.off = next
	g.frames++
	g.bytes += uint64(frameBytes)

	// Prewriting only speeds up later syncs of the same segment.
	if g.sync && !p.endsSegment && frameBytes <= maxPrewriteFrame {
		return s.prewrite(g)
	}
	return nil
}

// prewrite extends the segment with zeros once the frames have passed the prewritten range.
func (s *segment) prewrite(g *group) error {
	if s.initialized <= s.prewritten {
		return nil
	}

	s.prewritten = s.prewriteEnd()
	if s.prewritten == s.initialized {
		return nil
	}

	n, err := s.file.WriteAt(zeros[:s.prewritten-s.initialized], s.initialized)
	g.padding += uint64(n)
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		// Prewriting is only an optimization, and the frames may still fit. The zeros that were
		// written must not keep the last free space from other files.
		s.prewritten = math.MaxInt64 // ends prewriting for this segment
		if f, ok := s.file.(truncater); ok {
			_ = f.Truncate(s.initialized) // if this fails, the zeros stay
		}
		return nil
	}

	if err != nil {
		return fmt.Errorf("extend log segment %d: %w", s.Segment, err)
	}
	return nil
}

// prewriteEnd returns the end of the prewrite step that holds the last frame. The first steps
// double the file, so that a short log costs little.
func (s *segment) prewriteEnd() int64 {
	step := min(s.PrewriteBytes, prewriteBytes)
	nextMultiple := (s.initialized + step - 1) / step * step
	nextPowerOfTwo := int64(1) << bits.Len64(uint64(s.initialized-1))
	return min(nextMultiple, nextPowerOfTwo)
}

// sync makes the frames of the segment durable.
func (s *segment) sync(g *group) error {
	if !s.dirty {
		return nil
	}
	if err := s.file.Sync(); err != nil {
		return fmt.Errorf("sync log segment %d: %w", s.Segment, err)
	}
	s.dirty = false
	s.hasSynced = true
	g.syncs++
	return nil
}

// closeRotated closes rotated segments. Released ones (see Writer.Release) are closed without a
// sync. The others are synced and closed only if the group syncs. Segments are processed oldest
// first, so that durable never advances past an unsynced segment that is still needed.
func (w *Writer) closeRotated(g *group) error {
	for len(w.unsynced) > 0 {
		s := w.unsynced[0]
		if isNeeded := s.Segment >= g.releasedBelow; isNeeded {
			if !g.sync {
				return nil
			}
			if err := s.sync(g); err != nil {
				return err
			}
		}

		w.durable.Store(max(w.durable.Load(), uint64(s.end)))
		w.unsynced = append(w.unsynced[:0], w.unsynced[1:]...)
		w.extents = append(w.extents, s.extent())
		w.extents = slices.DeleteFunc(w.extents,
			func(e Extent) bool { return e.Segment < g.releasedBelow })

		g.closes++
		if err := s.file.Close(); err != nil {
			return fmt.Errorf("close log segment %d: %w", s.Segment, err)
		}
	}

	return nil
}

// writeEnd writes and syncs the END frame. All earlier records must already be durable.
func (w *Writer) writeEnd(s *segment, at Pos) error {
	var g group
	w.buf = w.buf[:frameHeadroom]
	if err := w.writePart(&g, &part{seg: s, buf: w.buf, end: at}); err != nil {
		return err
	}
	if err := s.sync(&g); err != nil {
		return err
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.countLocked(&g)
	w.hasEndFrame = true
	return nil
}
