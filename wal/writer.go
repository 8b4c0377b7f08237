package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
)

// ErrClosed is returned by a Writer after Close.
var ErrClosed = errors.New("log writer is closed")

// errRecordSize is the permanent error after an Append of a record that does not fit in a frame.
var errRecordSize = fmt.Errorf("log record exceeds %d bytes", MaxFrame)

const (
	// bufferBytes is the initial capacity of a buffer, unless Header.PrewriteBytes is smaller.
	bufferBytes = 64 << 10
	// targetFrameBytes is the payload size at which a new frame is started. With a single growing
	// buffer, writes of large values spend a third of their time in reallocation. A buffer that is
	// too small grows to this size in one step, because doubling creates as much garbage as data.
	targetFrameBytes     = 512 << 10
	maxPooledBufferBytes = 2 * targetFrameBytes // larger buffers are not reused
	maxPooledBuffers     = 16
)

// Writer appends records to a log, using group commit.
//
// Append copies a record to a memory buffer. The first caller of Write or Sync becomes the leader.
// It takes all buffered records as one group, writes them, syncs if any member requested it, and
// wakes the group. Callers that arrive meanwhile form the next group. There is no background
// goroutine or timer: the next group accumulates for as long as the current flush takes.
//
// All methods are safe for concurrent use. The caller must serialize Append, Rotate and Close if
// their order matters. Append and Rotate never wait for I/O.
//
// The first failed write or sync is permanent. Current waiters, and later calls for positions not
// yet reached, get an error that wraps the cause, and no further record is acknowledged. This
// includes a full disk (syscall.ENOSPC). To resume, wait until there is free space and all records
// before End are durable by other means. Then close this Writer, and create another at End in a new
// segment.
type Writer struct {
	// Immutable.
	bufferBytes int64

	// Accessed atomically.
	written atomic.Uint64 // Pos up to which records have been passed to the OS
	durable atomic.Uint64 // Pos up to which records have been synced

	// Owned by the leader, which is the goroutine that set flushing.
	unsynced []*segment // rotated and written, but not yet synced; oldest first
	extents  []Extent   // of the synced and closed segments that are not released; oldest first

	mu sync.Mutex
	// conds[g&1] is the condition variable for the callers that flush g will serve. Wait unlocks mu
	// but does not lock it again, so the members of a group return without contending for mu.
	conds [2]sync.Cond

	// Guarded by mu.
	buf          []byte // frameHeadroom, then the records not yet in parts
	end          Pos    // end of the last record appended
	seg          *segment
	parts        []part   // full buffers and buffers of rotated segments; they precede buf
	spareParts   []part   // spare backing array for parts
	free         [][]byte // buffers to reuse
	syncTarget   Pos      // highest position requested by Sync
	gen          uint64   // number of the current or last flush
	flushing     bool     // there is a leader
	gathering    bool     // the current flush has not yet formed its group
	gatherCredit int      // remaining flushes that will try gathering
	taken        Pos      // end of the last group formed
	syncing      bool     // the current flush syncs
	trim         *error   // if not nil, the next flush trims its segment and stores the result
	released     uint64   // segments below this number need no sync
	oldest       uint64   // number of the oldest segment whose file is open
	closed       bool     // the files are closed
	sealed       bool     // the END frame is durable
	err          error    // permanent once set
	records      uint64
	synced       uint64 // value of records at the last sync
	metrics      Metrics
}

// part is the payload of one frame, and its destination segment.
type part struct {
	seg   *segment
	buf   []byte // frameHeadroom, then the records; nil if none
	end   Pos
	seals bool // this is the last part of the segment
}

// unlocker is the sync.Locker of Writer.conds. Lock does nothing, so Wait returns with mu released.
type unlocker struct{ mu *sync.Mutex }

func (u *unlocker) Lock()   {}
func (u *unlocker) Unlock() { u.mu.Unlock() }

// NewWriter returns a Writer that owns f and appends frames to it. f must have the header h and no
// frames with that nonce. The first record gets position start. The caller guarantees that all
// records before start are durable or no longer needed. If start is the end of a recovered log,
// first sync its segments or flush their records to synced tables.
func NewWriter(f File, h Header, start Pos) *Writer {
	w := &Writer{
		end:        start,
		seg:        newSegment(f, h),
		syncTarget: start,
		taken:      start,
		oldest:     h.Segment,
	}
	w.bufferBytes = min(bufferBytes, w.seg.PrewriteBytes)
	w.buf = w.newBuffer()
	w.written.Store(uint64(start))
	w.durable.Store(uint64(start))
	w.conds[0].L = &unlocker{&w.mu}
	w.conds[1].L = &unlocker{&w.mu}
	return w
}

// NewFailedWriter returns a Writer without a file that has failed with err at position end. It
// stands for a recovered log that cannot be continued yet.
func NewFailedWriter(end Pos, err error) *Writer {
	w := NewWriter(nil, Header{}, end)
	w.err = err
	w.closed = true
	return w
}

func (w *Writer) newBuffer() []byte { return make([]byte, frameHeadroom, w.bufferBytes) }

// Append buffers a copy of rec, and returns the position after it for use with Write or Sync. The
// record is atomic: recovery returns all of it or none. Append never waits for I/O. If the Writer
// has failed, Append returns NoPos, for which Write and Sync return the error.
func (w *Writer) Append(rec []byte) Pos {
	size := recordBytes(len(rec))
	w.mu.Lock()
	buffered := len(w.buf) - frameHeadroom
	full := buffered+size > targetFrameBytes && (buffered > 0 || size > MaxFrame)
	if w.err != nil || (full && !w.cutLocked(size)) {
		w.mu.Unlock()
		return NoPos
	}

	if need := len(w.buf) + size; need > cap(w.buf) && need <= frameHeadroom+targetFrameBytes {
		// The extra page holds the padding that writePart appends.
		w.buf = append(make([]byte, 0, frameHeadroom+targetFrameBytes+pageBytes), w.buf...)
	}

	if len(rec) < 0x80 {
		w.buf = append(w.buf, byte(len(rec)))
	} else {
		w.buf = binary.AppendUvarint(w.buf, uint64(len(rec)))
	}

	w.buf = append(w.buf, rec...)
	w.end += Pos(size)
	p := w.end
	w.records++
	w.mu.Unlock()
	return p
}

// cutLocked ends the current frame so that a record of size bytes starts a new one. If the record
// exceeds MaxFrame, it fails the Writer and returns false.
func (w *Writer) cutLocked(size int) bool {
	if size > MaxFrame {
		w.failLocked(errRecordSize)
		return false
	}
	w.parts = append(w.parts, part{seg: w.seg, buf: w.buf, end: w.end})
	w.buf = w.bufferLocked()
	return true
}

// Rotate directs all later appends to f and returns the position at which f starts. f must have the
// header h and no frames, and h.Segment must exceed the current segment number. Earlier records
// still go to the old segment. That segment is closed by the next syncing flush, by Release or by
// Close, always before any record in a later segment counts as durable. Rotate does no I/O. It
// takes ownership of f even if the Writer has failed.
func (w *Writer) Rotate(f File, h Header) Pos {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		_ = f.Close() // Close has already run and would not close f
		return NoPos
	}
	p := part{seg: w.seg, end: w.end, seals: true}
	if len(w.buf) > frameHeadroom {
		p.buf = w.buf
		w.buf = w.bufferLocked()
	}
	w.parts = append(w.parts, p)
	w.seg = newSegment(f, h)
	return w.end
}

// Release declares that the segments up to and including number are obsolete: their records are in
// synced tables, and recovery will start after them. It returns when their files are closed and can
// be removed or recycled. The segments need not be synced, and their positions count as durable.
// The current segment cannot be released.
func (w *Writer) Release(number uint64) error {
	w.mu.Lock()
	if number >= w.seg.Segment {
		current := w.seg.Segment
		w.mu.Unlock()
		return fmt.Errorf("cannot release log segment %d while segment %d is current",
			number, current)
	}

	w.released = max(w.released, number+1)
	for w.oldest <= number && w.err == nil {
		if w.flushing {
			// Wait with the current group. The next group gets a single signal, which must reach a
			// waiter that will lead it.
			w.conds[w.gen&1].Wait()
		} else {
			w.leadLocked()
		}
		w.mu.Lock()
	}

	err := w.err
	if w.oldest > number {
		err = nil
	}
	w.mu.Unlock()
	return err
}

// Write waits until all records before p have been passed to the operating system, after which they
// survive a process crash. Concurrent callers share one write.
func (w *Writer) Write(p Pos) error {
	if Pos(w.written.Load()) >= p {
		return nil
	}
	return w.wait(p, false)
}

// Sync waits until all records before p are synced, after which they survive a power loss.
// Concurrent callers share one sync.
func (w *Writer) Sync(p Pos) error {
	if Pos(w.durable.Load()) >= p {
		return nil
	}
	return w.wait(p, true)
}

// End returns the position after the last record appended.
func (w *Writer) End() Pos {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.end
}

// Written returns the position up to which records have been passed to the operating system.
func (w *Writer) Written() Pos { return Pos(w.written.Load()) }

// Durable returns the position below which everything is synced.
func (w *Writer) Durable() Pos { return Pos(w.durable.Load()) }

// Buffered returns the number of bytes appended but not yet written.
func (w *Writer) Buffered() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return int(w.end - Pos(w.written.Load()))
}

// Err returns the Writer's permanent error, if any. After a successful Close it returns ErrClosed.
func (w *Writer) Err() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}

// Close syncs all records, writes and syncs an END frame that marks them as durable, and closes the
// files. If the Writer has failed, Close only closes the files and returns that error.
func (w *Writer) Close() error {
	for {
		// Any error is permanent and is read from w.err below.
		_ = w.Sync(NoPos)
		w.mu.Lock()
		if w.flushing {
			w.conds[w.gen&1].Wait()
			continue
		}
		if w.err != nil || (w.end == Pos(w.durable.Load()) && len(w.parts) == 0) {
			break
		}
		w.leadLocked()
	}

	err := w.err
	w.failLocked(ErrClosed)
	closed := w.closed
	w.closed = true

	files := append([]*segment(nil), w.unsynced...)
	for _, p := range w.parts {
		if p.seals {
			files = append(files, p.seg)
		}
	}

	seg := w.seg
	at := w.end
	w.mu.Unlock()

	if closed {
		return err
	}

	// No flush starts once w.err is set, so the leader's state is safe to use here.
	if err == nil {
		err = w.writeEnd(seg, at)
	}

	for _, s := range append(files, seg) {
		if cerr := s.file.Close(); err == nil && cerr != nil {
			err = fmt.Errorf("close log segment %d: %w", s.Segment, cerr)
		}
	}
	return err
}
