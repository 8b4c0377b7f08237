package netquic

import (
	"context"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

const (
	writeBytes = 256 << 10 // one Write: the unit in which a slow reader must make progress

	gatherYields   = 2 // of the processor, before a batch is taken
	longYield      = time.Millisecond
	noYieldBatches = 64 // taken without a yield after one that took long
)

// groupWriter sends what many goroutines queue on one lane: whoever has something appends it to
// out, and the lane's writing goroutine takes everything queued and issues one Write, while the
// next group gathers. Under load many small frames thus share a packet and a system call.
//
// Tried and lost: that who is alone, or has gathered already, gives a packet's worth to the stream
// itself if that takes it at once. Of two runs each, one caller made 3 % more GETs, and no row of
// PUTs or of more callers was outside the noise.
type groupWriter struct {
	dst   io.WriteCloser
	stall *time.Timer   // fires when the peer does not take a Write in time; nil: never
	limit time.Duration // how long one Write may take
	calls *atomic.Int64 // in flight on the connection: whether a group may gather; or nil

	mu      sync.Mutex
	work    sync.Cond // the writing goroutine waits here
	out     []byte
	spare   []byte // the previous batch's buffer
	writing int    // bytes of the batch that is being written
	sends   int    // that make up out; of a dead lane, those that were not written
	last    int    // that made up the previous batch
	noYield int    // batches to take without a yield
	taken   uint64 // batches given to the stream; a frame of batch n is unsent while n == taken
	state   writerState

	small, large sendQuota // for what is queued
}

type writerState uint8

const (
	writerOpen    writerState = iota
	writerClosing             // write what is queued, then close the stream
	writerDead                // drop everything
)

func newGroupWriter(dst io.WriteCloser, calls *atomic.Int64) *groupWriter {
	w := &groupWriter{dst: dst, calls: calls,
		small: newSendQuota(smallQuotaBytes), large: newSendQuota(largeQuotaBytes)}
	w.work.L = &w.mu
	return w
}

// run writes until the writer is closed or fails. It returns nil after a clean close, errStreamClosed
// when somebody else has ended the lane.
func (w *groupWriter) run() error {
	w.mu.Lock()
	for {
		for len(w.out) == 0 && w.state == writerOpen {
			w.work.Wait()
		}
		w.gatherLocked()
		if w.state == writerDead {
			w.mu.Unlock()
			return errStreamClosed
		}
		if len(w.out) == 0 {
			w.state = writerDead
			w.mu.Unlock()
			return w.dst.Close()
		}
		batch := w.takeLocked()
		w.mu.Unlock()

		err := w.write(batch)

		w.mu.Lock()
		w.writing = 0
		if err != nil {
			w.sends += w.last // they were not written
			w.abortLocked()
			w.mu.Unlock()
			return err
		}
		if cap(batch) <= retainBufferBytes {
			w.spare = batch
		}
	}
}

// takeLocked takes everything queued, and gives its room to those who wait.
func (w *groupWriter) takeLocked() []byte {
	batch := w.out
	w.last = w.sends
	w.out, w.spare, w.sends = w.spare[:0], nil, 0
	w.taken++
	w.writing = len(batch)
	w.releaseQuotasLocked()
	return batch
}

// releaseQuotasLocked is called when nothing is queued any more.
func (w *groupWriter) releaseQuotasLocked() {
	w.small.releaseQueuedLocked()
	w.large.releaseQueuedLocked()
}

// gatherLocked lets goroutines that are about to queue something do so before the batch is taken.
// A system call per packet is what calls cost most: BenchmarkEcho with 64 callers takes 2.6 us of
// processor time per call with it and 8.6 us without; one yield instead of two 2.9 us. A single
// caller has nobody to wait for and does not wait.
//
// Where goroutines compute without a pause, a yield costs 10 ms each of them instead (two of them
// on two processors: median of 64 callers 63 ms without yields, 239 ms with). So a yield that took
// long is not repeated for a while. It unlocks mu meanwhile.
func (w *groupWriter) gatherLocked() {
	if w.noYield > 0 {
		w.noYield--
		return
	}
	for range gatherYields {
		if w.sends <= 1 && !w.expectMoreLocked() {
			return
		}
		w.mu.Unlock()
		begun := time.Now()
		runtime.Gosched()
		took := time.Since(begun)
		w.mu.Lock()
		if took > longYield {
			w.noYield = noYieldBatches
			return
		}
	}
}

// expectMoreLocked tells whether more is to be expected behind the first one that is queued. Messages
// that are not answered leave no calls in flight: as many came of late, as many will come.
func (w *groupWriter) expectMoreLocked() bool {
	if w.calls == nil {
		return w.last > 1
	}
	return w.calls.Load() > 1
}

func (w *groupWriter) write(b []byte) error {
	for len(b) > 0 {
		n := min(len(b), writeBytes)
		if w.stall != nil {
			w.stall.Reset(w.limit)
		}
		if _, err := w.dst.Write(b[:n]); err != nil {
			return err
		}
		if w.stall != nil {
			w.stall.Stop()
		}
		b = b[n:]
	}
	return nil
}

// quotaFor returns the room that a frame of n bytes needs. It is to be entered before it is queued.
func (w *groupWriter) quotaFor(n int) *sendQuota {
	if n <= smallBytes {
		return &w.small
	}
	return &w.large
}

// send queues a copy of b, waiting while there is no room for it. On a dead lane it does nothing.
func (w *groupWriter) send(b []byte) {
	quota := w.quotaFor(len(b))
	taken, _ := quota.acquire(context.Background(), time.Time{}, len(b))
	w.queue(b, quota, taken)
}

// trySend is send, unless that would have to wait.
func (w *groupWriter) trySend(b []byte) bool {
	quota := w.quotaFor(len(b))
	taken, ok := quota.tryAcquire(len(b))
	if ok {
		w.queue(b, quota, taken)
	}
	return ok
}

// queue queues a copy of b, which has room.
func (w *groupWriter) queue(b []byte, quota *sendQuota, taken int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.state != writerOpen {
		quota.free.Release(taken)
		return
	}
	quota.queued += taken
	w.out = append(w.out, b...)
	w.sends++
	w.work.Signal()
}

// tryMessage queues a frame with a message to a peer unless it would then hold more than budget
// bytes, what is being written included. It never waits. One message always finds room.
func (w *groupWriter) tryMessage(kind byte, msg []byte, budget int) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	held := len(w.out) + w.writing
	if w.state != writerOpen || held > 0 && held+messageBytes+len(msg) > budget {
		return false
	}
	w.out = appendMessage(w.out, kind, msg)
	w.sends++
	w.work.Signal()
	return true
}

// queued returns how many bytes are held.
func (w *groupWriter) queued() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.out) + w.writing
}

// sendSwap queues b, which holds n answers, like send, and returns a buffer to gather the next
// answers in: when nothing is queued the buffers are swapped instead of copied. It never waits for
// large frames: requests of all kinds are behind who reads the lane.
func (w *groupWriter) sendSwap(b []byte, n int) []byte {
	taken, _ := w.small.acquire(context.Background(), time.Time{}, len(b))
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.state != writerOpen {
		w.small.free.Release(taken)
		return b[:0]
	}
	w.small.queued += taken
	w.sends += n
	if len(w.out) == 0 {
		w.out, b = b, w.out
	} else {
		w.out = append(w.out, b...)
	}
	w.work.Signal()
	return b[:0]
}

// close writes what is queued, then closes the stream. Later sends do nothing.
func (w *groupWriter) close() {
	w.mu.Lock()
	if w.state == writerOpen {
		w.state = writerClosing
		w.work.Signal()
	}
	w.mu.Unlock()
}

// abort drops what is queued and wakes everyone.
func (w *groupWriter) abort() {
	w.mu.Lock()
	w.abortLocked()
	w.mu.Unlock()
}

func (w *groupWriter) abortLocked() {
	w.state = writerDead
	w.out, w.spare = nil, nil
	w.work.Signal()
	w.releaseQuotasLocked()
}
