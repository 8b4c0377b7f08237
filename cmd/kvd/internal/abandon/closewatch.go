package abandon

import (
	"net"
	"sync"
	"time"
)

// closeWatch finds out whether a client has kept its connection open for minClientTimeout after its
// last data. It relies on lower bounds, so it never takes an earlier close for a timeout.
//
// The kernel records when a FIN arrives, but not a reset. The watch therefore also inspects the
// socket when that time is up.
type closeWatch struct {
	mu       sync.Mutex
	openAt   time.Time   // when the connection was last seen open
	timer    *time.Timer // for the next inspection, or nil
	isClosed bool
	wasLate  bool
}

// kernelTick exceeds the resolution of the times in socketState.
const kernelTick = 20 * time.Millisecond

// isLate reports whether conn has been closed after that time. The first finding stands, because a
// client that has only half-closed its connection goes on to acknowledge replies.
func (w *closeWatch) isLate(conn net.Conn) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isClosed {
		return w.wasLate
	}
	now := time.Now()
	s := inspect(conn)
	if s.isClosed {
		w.isClosed = true
		w.wasLate = max(s.quiet, s.silence-time.Since(w.openAt)) >= minClientTimeout
		return w.wasLate
	}
	w.openAt = now
	if left := minClientTimeout + kernelTick - s.silence; left > 0 && s.received > 0 {
		w.inspectAfter(left, conn)
	}
	return false
}

func (w *closeWatch) inspectAfter(d time.Duration, conn net.Conn) {
	if w.timer != nil {
		return
	}
	w.timer = time.AfterFunc(d, func() {
		w.mu.Lock()
		w.timer = nil
		w.mu.Unlock()
		w.isLate(conn)
	})
}

// stop ends the inspections. No further close counts as late.
func (w *closeWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isClosed = true
	if w.timer != nil {
		w.timer.Stop()
	}
}
