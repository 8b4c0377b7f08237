package netquic

import (
	"context"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/budget"
)

const (
	// writeBytes is the maximum size of one Write, which must complete within
	// groupWriter.writeTimeout.
	writeBytes = 256 << 10

	// controlBytes is the size up to which a peer message, such as an acknowledgment, may use extra
	// queue space, so that large messages cannot displace it.
	controlBytes = 1 << 10

	gatherYields = 2 // maximum number of yields before a batch is taken
	// longYield is nearly the time slice of a CPU-bound goroutine. Shorter yields are normal under
	// load, when gathering saves the most.
	longYield      = 8 * time.Millisecond
	noYieldBatches = 64 // batches taken without yielding after a yield that exceeded longYield
)

// groupWriter batches the frames that many goroutines send on one stream. Senders append to out.
// The writer goroutine takes everything that is queued and writes it while the next batch
// accumulates. Under load, many small frames therefore share a packet and a system call. A stream
// that carries requests may also hold them for a larger batch; see batchClock.
//
// Senders never write to the stream themselves, even if that would not block. In benchmarks, that
// gained only 3% for the GETs of a single caller, and nothing for PUTs or for more callers.
type groupWriter struct {
	dst          io.WriteCloser
	stallTimer   *time.Timer   // fires if a Write exceeds writeTimeout; nil disables the timeout
	writeTimeout time.Duration // how long one Write may take
	calls        *atomic.Int64 // calls in flight on the connection, or nil; see expectMoreLocked

	isAborted atomic.Bool // further frames are discarded

	account           *budget.Account // of a client that may be evicted, or nil
	memory            *budget.Lease   // accounts for the frames until they are written; may be nil
	controlExtraBytes int             // extra queue space for messages of at most controlBytes
	retainBytes       int             // larger buffers are released after use

	mu             sync.Mutex
	work           sync.Cond // wakes the writer goroutine
	wrote          sync.Cond // wakes sendSwap
	out            []byte    // the queued frames, which form the next batch
	spare          []byte    // the previous batch's buffer
	writing        int       // size of the batch that is being written
	frames         int       // frames in out; after an abort, the frames that were not written
	lastFrames     int       // frames in the previous batch
	noYield        int       // batches to take without a yield
	batchesTaken   uint64    // batches are numbered from 0, so this is the number of the one in out
	batchesWritten uint64
	state          writerState
	hold           holdState // see writerhold.go

	small, large sendQuota // bound the size of out; see quotaFor
}

type writerState uint8

const (
	writerOpen    writerState = iota
	writerClosing             // write what is queued, then close the stream
	writerDead                // drop everything
)

func newGroupWriter(dst io.WriteCloser, calls *atomic.Int64) *groupWriter {
	w := &groupWriter{dst: dst, calls: calls, retainBytes: retainBufferBytes,
		small: newSendQuota(smallQuotaBytes), large: newSendQuota(largeQuotaBytes)}
	w.work.L = &w.mu
	w.wrote.L = &w.mu
	return w
}

// run writes batches until the writer is closed or fails. It returns nil after a clean close, and
// errStreamClosed if another goroutine has aborted the writer.
func (w *groupWriter) run() error {
	w.mu.Lock()
	for {
		for len(w.out) == 0 && w.state == writerOpen {
			w.work.Wait()
		}
		w.holdLocked()
		w.gatherLocked()

		if w.state == writerDead {
			w.mu.Unlock()
			return errStreamClosed
		}
		if len(w.out) == 0 { // the writer is closing, and has written everything
			w.state = writerDead
			w.mu.Unlock()
			return w.dst.Close()
		}

		batch := w.takeLocked()
		w.mu.Unlock()

		err := w.write(batch)
		w.memory.Remove(len(batch))

		w.mu.Lock()
		w.writing = 0
		w.batchesWritten++
		w.wrote.Broadcast()
		if err != nil {
			w.frames += w.lastFrames // count the failed batch as unwritten
			w.abortLocked()
			w.mu.Unlock()
			return err
		}

		if cap(batch) <= w.retainBytes {
			w.spare = batch
		} else if w.calls == nil { // only peer messages use the pool
			large := batch[:0]
			largeBuffers.Put(&large)
		}
	}
}

// takeLocked removes and returns all queued frames, and releases their quota.
func (w *groupWriter) takeLocked() []byte {
	batch := w.out
	w.lastFrames = w.frames
	w.hold.take()
	w.out = w.spare[:0]
	w.spare = nil
	w.frames = 0
	w.batchesTaken++
	w.writing = len(batch)
	w.releaseQuotasLocked()
	return batch
}

// releaseQuotasLocked releases the quota of all queued frames. It is called when out is emptied.
func (w *groupWriter) releaseQuotasLocked() {
	w.small.releaseQueuedLocked()
	w.large.releaseQueuedLocked()
}

// gatherLocked yields so that runnable goroutines can queue their frames before the batch is taken.
// The system call per packet dominates the cost of a call: BenchmarkEcho with 64 callers uses 8.6
// us of CPU time per call without yields, 2.9 us with one and 2.6 us with two. With a single caller
// there is nothing to gather, so gatherLocked does not yield.
//
// A yield can cost 10 ms for each CPU-bound goroutine. With two of those on two CPUs, the median
// latency of 64 callers rose from 63 ms to 239 ms. A slow yield therefore disables yielding for
// noYieldBatches batches. gatherLocked releases mu while it yields.
func (w *groupWriter) gatherLocked() {
	if w.noYield > 0 {
		w.noYield--
		return
	}

	for range gatherYields {
		if w.frames <= 1 && !w.expectMoreLocked() {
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

// expectMoreLocked reports whether more frames are likely to follow the first queued one. Peer
// messages have no calls in flight to count, so the size of the previous batch is the estimate.
func (w *groupWriter) expectMoreLocked() bool {
	if w.calls == nil {
		return w.lastFrames > 1
	}
	return w.calls.Load() > 1
}

// write writes a batch in pieces, each within the write timeout. The memory budget evicts clients
// that read too slowly, so write also reports its waits and its progress to the account.
func (w *groupWriter) write(b []byte) error {
	for written := 0; len(b) > 0; {
		n := min(len(b), writeBytes)
		if w.stallTimer != nil {
			w.stallTimer.Reset(w.writeTimeout)
		}

		await := w.account.AwaitClient()
		_, err := w.dst.Write(b[:n])
		await.Resume()
		if err != nil {
			return err
		}

		if w.stallTimer != nil {
			w.stallTimer.Stop()
		}

		b = b[n:]
		// The end of a batch also counts as progress. await is zero if the account holds too little
		// to be evicted, and the report is then unnecessary.
		isLast := len(b) == 0 && await != budget.Await{}
		written += n
		if written%budget.ProgressBytes == 0 || isLast {
			w.account.NoteProgress()
		}
	}

	return nil
}

// quotaFor returns the quota that a frame of n bytes must acquire before it is queued.
func (w *groupWriter) quotaFor(n int) *sendQuota {
	if n <= smallBytes {
		return &w.small
	}
	return &w.large
}

// send queues a copy of b, waiting for quota if needed. It drops b if the writer is not open.
func (w *groupWriter) send(b []byte) {
	quota := w.quotaFor(len(b))
	taken, _ := quota.acquire(context.Background(), time.Time{}, len(b))
	w.queue(b, quota, taken)
}

// trySend is the non-blocking form of send. It returns false if there is not enough quota.
func (w *groupWriter) trySend(b []byte) bool {
	quota := w.quotaFor(len(b))
	taken, ok := quota.tryAcquire(len(b))
	if ok {
		w.queue(b, quota, taken)
	}
	return ok
}

// queue queues a copy of b, for which the caller has acquired taken bytes of quota.
func (w *groupWriter) queue(b []byte, quota *sendQuota, taken int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.state != writerOpen {
		quota.free.Release(taken)
		return
	}
	quota.queued += taken
	w.memory.Add(len(b))
	w.out = append(w.out, b...)
	w.frames++
	w.work.Signal()
}

// tryMessage queues a peer frame without blocking. It returns false if the writer is not open or
// would hold more than limit bytes, including the batch that is being written. An empty writer
// accepts one message of any size.
func (w *groupWriter) tryMessage(kind byte, msg []byte, limit int) bool {
	return w.tryTyped(kind, msg, limit, OneWayMessage, 0)
}

// tryTyped is tryMessage for a message with the given type and ID.
func (w *groupWriter) tryTyped(kind byte, msg []byte, limit int, t MessageType, id uint64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()

	held := len(w.out) + w.writing
	if len(msg) <= controlBytes {
		limit += w.controlExtraBytes
	}
	isFull := held > 0 && held+messageBytes+len(msg) > limit
	if w.state != writerOpen || isFull {
		return false
	}

	w.memory.Add(messageBytes + len(msg))
	w.out = appendMessage(growLarge(w.out, messageBytes+len(msg)), kind, msg)
	w.queuedLocked(t, id)
	return true
}

// largeBuffers recycles the buffers that are too large for a writer to keep. A bulk transfer would
// otherwise allocate every byte about twice.
var largeBuffers sync.Pool // of *[]byte

// growLarge moves b to a recycled buffer if n more bytes do not fit and make it large.
func growLarge(b []byte, n int) []byte {
	if need := len(b) + n; need > cap(b) && need > retainBufferBytes/2 {
		if large, ok := largeBuffers.Get().(*[]byte); ok && cap(*large) >= need {
			return append(*large, b...)
		}
	}
	return b
}

// queued returns the number of bytes that are queued or being written.
func (w *groupWriter) queued() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.out) + w.writing
}

// sendSwap queues b, which holds n responses, and returns an empty buffer for the next responses.
// If nothing is queued, it swaps buffers instead of copying. It always uses the small quota: the
// stream's reader must not wait for large frames, because that would delay all later requests.
// If the budget has no room for b, sendSwap returns only when b has been written.
func (w *groupWriter) sendSwap(b []byte, n int) []byte {
	taken, _ := w.small.acquire(context.Background(), time.Time{}, len(b))
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.state != writerOpen {
		w.small.free.Release(taken)
		return b[:0]
	}

	w.small.queued += taken
	w.frames += n
	fits := w.memory.TryAdd(len(b))
	if !fits {
		w.memory.Add(len(b))
	}

	if len(w.out) == 0 {
		w.out, b = b, w.out
	} else {
		w.out = append(w.out, b...)
	}

	w.work.Signal()

	// Waiting stops the caller from producing more responses while the budget is exceeded.
	for batch := w.batchesTaken; !fits && w.batchesWritten <= batch && w.state != writerDead; {
		w.wrote.Wait()
	}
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

// abort drops all queued frames and wakes the writer goroutine and all waiters for quota.
func (w *groupWriter) abort() {
	w.mu.Lock()
	w.abortLocked()
	w.mu.Unlock()
}

func (w *groupWriter) abortLocked() {
	w.state = writerDead
	w.isAborted.Store(true)
	w.memory.Remove(len(w.out))
	w.out = nil
	w.spare = nil
	w.wrote.Broadcast()
	w.work.Signal()
	w.releaseQuotasLocked()
}
