package netquic

import (
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"
)

// holdState lets a groupWriter hold requests back on a busy connection, so that they are sent in
// larger batches. The last request of an earlier batch is called the marker. The batchClock holds
// new requests until the marker's response arrives or is late. holdState is guarded by
// groupWriter.mu.
type holdState struct {
	clock    batchClock
	queueing func() time.Duration // see queueingDelay; nil if the writer never holds frames
	timer    *time.Timer          // wakes the writer goroutine at the clock's deadline
	isActive bool                 // the writer goroutine is waiting in holdLocked

	marker atomic.Uint64 // a copy of clock.marker that may be read without the lock
}

// queueingDelay returns a function that estimates how long the packets of qc wait in queues.
func queueingDelay(qc *quic.Conn) func() time.Duration {
	return func() time.Duration {
		stats := qc.ConnectionStats()
		return stats.SmoothedRTT - stats.MinRTT
	}
}

// enableHolding lets the writer hold requests. It must be called before run.
func (w *groupWriter) enableHolding(queueing func() time.Duration) {
	w.hold.queueing = queueing
	w.hold.timer = stoppedTimer(func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.work.Signal()
	})
}

// queuedLocked records a frame that was appended to out, and wakes the writer goroutine unless the
// frame joins a held batch.
func (w *groupWriter) queuedLocked(t MessageType, id uint64) {
	w.frames++
	w.hold.clock.add(t, id, len(w.out))
	if !w.hold.isActive || !w.hold.clock.mayHold() {
		w.work.Signal()
	}
}

// holdLocked waits for as long as the queued frames are to be held. It releases mu while it waits.
func (w *groupWriter) holdLocked() {
	h := &w.hold
	for w.state == writerOpen && h.clock.mayHold() {
		left := time.Until(h.clock.deadline)
		if left <= 0 {
			return
		}
		h.isActive = true
		h.timer.Reset(left)
		w.work.Wait()
		h.timer.Stop()
		h.isActive = false
	}
}

// take records that the queued frames are being written. Later requests may be held for holdLimit,
// which is a multiple of the queueing delay, at most maxHold, and 0 if that delay is negligible.
func (h *holdState) take() {
	if h.queueing != nil {
		h.clock.take(time.Now(), holdLimit(h.queueing()))
		h.marker.Store(h.clock.marker)
	}
}

// marker returns the ID of the request whose response must be reported to noteResponse; see
// batchClock.
func (w *groupWriter) marker() uint64 { return w.hold.marker.Load() }

// noteResponse reports the response to a request. Readers call it after they have delivered all
// responses that arrived together, so that the requests that those cause can join the next batch.
func (w *groupWriter) noteResponse(id uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.hold.clock.noteResponse(time.Now(), id)
	if w.hold.isActive {
		w.work.Signal()
	}
}
