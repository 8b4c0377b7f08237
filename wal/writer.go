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
var errRecordSize = fmt.Errorf("log record exceeds %d bytes", maxFrame)

const (
	// bufferBytes is the initial capacity of a buffer. The capacity is also limited to
	// Header.PrewriteBytes, the step in which a segment's file is extended, so that a small log
	// starts with a small buffer.
	bufferBytes = 64 << 10
	// targetFrameBytes is the payload size at which a new frame, and with it a new buffer, is
	// started. If one buffer grew without limit, writes of large values would spend a third of
	// their time in reallocation.
	targetFrameBytes     = 512 << 10
	maxPooledBufferBytes = 2 * targetFrameBytes // larger buffers are not reused
	maxPooledBuffers     = 16
)

// Writer appends records to a write-ahead log. A sync is slow, and one sync can cover many records,
// so concurrent callers share it. This is group commit:
//
//  1. Append copies a record to a memory buffer, and returns its position in the log.
//  2. The caller passes that position to Write or Sync. The first such caller becomes the leader.
//     It may briefly yield the processor, so that other goroutines that are ready to run can append
//     their records too, which is called gathering. It then takes all buffered records, its own
//     and those of others, as one group.
//  3. The leader flushes the group: it writes the records, and syncs them if any caller has
//     requested that. Callers that arrive meanwhile wait, and their records form the next group.
//  4. The leader wakes the callers that it has served, and one other to lead the next flush.
//
// There is no background goroutine or timer. Apart from gathering, the next group accumulates only
// for as long as the current flush takes. This file has the operations of callers, and flush.go has
// the work of the leader. trim.go has Trim and Extent, which serve to release unused space in the
// files.
//
// On disk, the log is a sequence of files, called segments. A segment is a sequence of frames, each
// of which holds records under one checksum. A group is usually one frame. See the package comment
// for the format.
//
// All methods are safe for concurrent use. The caller must serialize Append, Rotate and Close if
// their order matters. Append and Rotate never wait for I/O.
//
// The first failed write or sync is permanent. Current waiters, and later calls for positions not
// yet reached, get an error that wraps the cause, and no further record is acknowledged. This
// includes a full disk (syscall.ENOSPC). To resume, wait until there is free space and all records
// before End are durable by other means, such as a flush to synced tables. Then close this Writer,
// and create another at End in a new segment.
type Writer struct {
	// Immutable.
	bufferBytes int64 // initial capacity of a buffer

	// Accessed atomically.
	written atomic.Uint64 // Pos up to which records have been passed to the OS
	durable atomic.Uint64 // Pos up to which records have been synced

	// Owned by the leader, which is the goroutine that set flushing.
	unsynced []*segment // rotated and written, but not yet synced; oldest first
	extents  []Extent   // of the synced and closed segments that are not released; oldest first

	mu sync.Mutex
	// A caller waits either for the current flush or for the next, so two condition variables are
	// enough: conds[n&1] is for the callers that flush number n will serve. Unlike the usual Wait,
	// theirs returns with mu unlocked, so that the members of a group do not contend for it.
	conds [2]sync.Cond

	// All remaining fields are guarded by mu.

	// The records that no flush has taken yet are those in parts, followed by those in buf.
	buf         []byte   // frameHeadroom bytes for the frame header, then records
	end         Pos      // end of the last record appended
	seg         *segment // the current segment, for which buf is destined
	parts       []part   // full buffers, and the last buffers of rotated segments
	spareParts  []part   // spare backing array for parts
	freeBuffers [][]byte // buffers to reuse

	// The state of group commit.
	syncTarget   Pos    // highest position requested by Sync
	flushNumber  uint64 // number of the current or last flush
	flushing     bool   // there is a leader
	gathering    bool   // the leader has not yet formed its group; see gatherLocked
	gatherCredit int    // flushes that will still try gathering; renewed if gathering succeeds
	groupEnd     Pos    // end of the last group formed
	syncing      bool   // the current flush syncs
	trimResult   *error // set by Trim, to request a trim from the flush and receive its result

	// The state of the files.
	releasedBelow uint64 // segments below this number are obsolete; see Release
	oldestOpen    uint64 // number of the oldest segment whose file is open
	closed        bool   // the files are closed
	hasEndFrame   bool   // the END frame is durable; see Close
	err           error  // permanent once set

	// Statistics.
	records       uint64 // number appended
	syncedRecords uint64 // value of records at the last sync
	metrics       Metrics
}

// part is a buffer that accepts no more records, and waits to be written as one frame. Rotate adds
// a part even if no records are buffered, so that the leader learns that the segment has ended.
type part struct {
	seg         *segment // the destination
	buf         []byte   // like Writer.buf; nil if there are no records
	end         Pos      // position after the last record
	endsSegment bool     // this is the last part of the segment
}

// unlocker is the sync.Locker of Writer.conds. Lock does nothing, so Wait returns with mu released.
type unlocker struct{ mu *sync.Mutex }

func (u *unlocker) Lock()   {}
func (u *unlocker) Unlock() { u.mu.Unlock() }

// NewWriter returns a Writer that owns f and appends frames to it. f must be a new segment: it has
// the header h (see [WriteHeader]), and no frames have been written to it with h.Nonce.
//
// The first record gets position start. The caller guarantees that all records before start are
// durable or no longer needed. If start is the end of a recovered log, first sync its segments or
// flush their records to synced tables.
func NewWriter(f File, h Header, start Pos) *Writer {
	w := &Writer{
		end:        start,
		seg:        newSegment(f, h),
		syncTarget: start,
		groupEnd:   start,
		oldestOpen: h.Segment,
	}
	w.bufferBytes = min(bufferBytes, w.seg.PrewriteBytes) // the constant is the field's upper limit
	w.buf = w.newBuffer()
	w.written.Store(uint64(start))
	w.durable.Store(uint64(start))
	w.conds[0].L = &unlocker{&w.mu}
	w.conds[1].L = &unlocker{&w.mu}
	return w
}

// NewFailedWriter returns a Writer without a file that has failed with err at position end. It
// represents a recovered log that cannot be continued yet.
func NewFailedWriter(end Pos, err error) *Writer {
	w := NewWriter(nil, Header{}, end)
	w.err = err
	w.closed = true
	return w
}

func (w *Writer) newBuffer() []byte { return make([]byte, frameHeadroom, w.bufferBytes) }

// Append buffers a copy of rec, and returns the position after it for use with Write or Sync. The
// record is atomic: recovery returns all of it or none. Append never waits for I/O.
//
// A record that exceeds maxFrame, including its length prefix, fails the whole Writer permanently.
// If the Writer has failed, for that or any other reason, Append returns NoPos. Write and Sync of a
// failed Writer return its error for NoPos, so the caller need not check the result of Append.
func (w *Writer) Append(rec []byte) Pos {
	size := recordBytes(len(rec))

	w.mu.Lock()
	if w.err != nil {
		w.mu.Unlock()
		return NoPos
	}

	// A record is never split. If it does not fit in the current frame, it starts the next one.
	buffered := len(w.buf) - frameHeadroom
	isFrameFull := buffered > 0 && buffered+size > targetFrameBytes
	if isFrameFull || size > maxFrame {
		if ok := w.startFrameLocked(size); !ok {
			w.mu.Unlock()
			return NoPos
		}
	}

	// A buffer that is too small grows to the size of a full frame in one step, because doubling
	// creates as much garbage as data. The extra page is for writePart, which pads a frame with
	// zeros to a page boundary, so that the file system need not merge a partial write into a page
	// that it must read first; see pageBytes in flush.go.
	const fullBufferBytes = frameHeadroom + targetFrameBytes
	if need := len(w.buf) + size; need > cap(w.buf) && need <= fullBufferBytes {
		w.buf = append(make([]byte, 0, fullBufferBytes+pageBytes), w.buf...)
	}

	// The record follows its length, which is a uvarint. The first branch is a fast path.
	if len(rec) < 0x80 {
		w.buf = append(w.buf, byte(len(rec)))
	} else {
		w.buf = binary.AppendUvarint(w.buf, uint64(len(rec)))
	}
	w.buf = append(w.buf, rec...)

	w.end += Pos(size)
	w.records++
	end := w.end
	w.mu.Unlock()
	return end
}

// startFrameLocked queues the current buffer, and starts a new frame for a record of size bytes. If
// no frame can hold such a record, it fails the Writer and returns false.
func (w *Writer) startFrameLocked(size int) bool {
	if size > maxFrame {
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
// takes ownership of f even if the Writer has failed. After Close, it closes f and returns NoPos.
func (w *Writer) Rotate(f File, h Header) Pos {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		_ = f.Close() // Close has already run and would not close f
		return NoPos
	}

	p := part{seg: w.seg, end: w.end, endsSegment: true}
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

	// Only a leader closes files, so lead or await flushes until one has closed these. Both
	// branches unlock mu.
	w.releasedBelow = max(w.releasedBelow, number+1)
	for w.oldestOpen <= number && w.err == nil {
		if w.flushing {
			// Wait for the current flush, whose waiters are all woken, and not for the next one. Of
			// the waiters for the next flush, only one is woken, and it must lead that flush for
			// the others. Release could not be relied on to do so, because it returns as soon as
			// its files are closed.
			w.conds[w.flushNumber&1].Wait()
		} else {
			w.leadLocked()
		}
		w.mu.Lock()
	}

	err := w.err
	if w.oldestOpen > number {
		err = nil // the files are closed, even if the Writer has failed
	}
	w.mu.Unlock()
	return err
}

// Write waits until all records before p have been passed to the operating system, after which they
// survive a process crash. Concurrent callers share one write. NoPos, the largest position, means
// all records appended so far. If the Writer has failed, NoPos gets its error instead.
func (w *Writer) Write(p Pos) error {
	if Pos(w.written.Load()) >= p {
		return nil
	}
	return w.wait(p, false)
}

// Sync waits until all records before p are synced, after which they survive a power loss.
// Concurrent callers share one sync. As for Write, NoPos means all records appended so far.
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

// Close syncs all records, writes and syncs an END frame, and closes the files. The END frame tells
// recovery that all records were durable, so that it cannot mistake corruption of the last ones for
// a torn write. If the Writer has failed, Close only closes the files and returns that error.
func (w *Writer) Close() error {
	w.drainAndLock()
	err := w.err
	w.failLocked(ErrClosed)
	wasClosed := w.closed
	w.closed = true

	// Collect the rotated segments that are still open. Such a segment is in parts until a flush
	// takes its last part, and in unsynced afterwards.
	rotated := append([]*segment(nil), w.unsynced...)
	for _, p := range w.parts {
		if p.endsSegment {
			rotated = append(rotated, p.seg)
		}
	}
	current := w.seg
	end := w.end
	w.mu.Unlock()

	if wasClosed {
		return err
	}

	// No flush starts once w.err is set, so the leader's state is safe to use here.
	if err == nil {
		err = w.writeEnd(current, end)
	}

	for _, s := range append(rotated, current) {
		if closeErr := s.file.Close(); err == nil && closeErr != nil {
			err = fmt.Errorf("close log segment %d: %w", s.Segment, closeErr)
		}
	}
	return err
}

// drainAndLock flushes until all records are durable or the Writer has failed. It returns with mu
// held and no flush running. It needs a loop, because other goroutines can append, rotate or start
// a flush whenever mu is unlocked.
func (w *Writer) drainAndLock() {
	for {
		// NoPos is the largest position, so this syncs all records appended so far.
		_ = w.Sync(NoPos) // any error is permanent, and is kept in w.err

		w.mu.Lock()
		if w.flushing {
			w.conds[w.flushNumber&1].Wait() // unlocks mu
			continue
		}
		if w.err != nil {
			return
		}
		if w.end == Pos(w.durable.Load()) && len(w.parts) == 0 {
			return
		}
		w.leadLocked() // unlocks mu
	}
}
