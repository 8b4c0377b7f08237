package abandon

import (
	"sync"
	"sync/atomic"
	"time"
)

// MinTimeout is how long every client that wants a reply waits for it. It is below the default
// timeouts of the client libraries, and above the time that a script takes to send and close.
const MinTimeout = 250 * time.Millisecond

// wait follows how long the commands of a connection have been waiting. It begins when commands
// have been read, and goes on while further ones may have waited in the socket behind them.
//
// After MinTimeout, a timer looks at the socket. A client that has closed it by then never wanted
// the replies, so its commands run. Otherwise they are postponed: their client is waiting and may
// time out, so it is tested before they run; see probe.go.
type wait struct {
	isPostponed atomic.Bool

	mu    sync.Mutex
	began time.Duration // by clock, or 0 if no commands are waiting; only the session sets it
	// The timer keeps running when a wait ends, because setting it for each command would wake
	// other threads.
	timer      *time.Timer
	isTimerSet bool

	// These belong to the session, and are times by clock. All input that had arrived by emptiedAt
	// has been read, and all that had arrived by servedUntil has been executed.
	emptiedAt, servedUntil time.Duration
}

var epoch = time.Now()

func clock() time.Duration { return time.Since(epoch) }

// BeginWait records that commands have been read. It continues a wait that has not ended.
func (c *Conn) BeginWait() {
	w := &c.wait
	if w.began != 0 {
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.began = clock()
	if w.timer == nil {
		w.timer = time.AfterFunc(MinTimeout, c.postpone)
	} else if !w.isTimerSet {
		w.timer.Reset(MinTimeout)
	}
	w.isTimerSet = true
}

// postpone marks the waiting commands as postponed, unless their client has already closed.
func (c *Conn) postpone() {
	w := &c.wait
	w.mu.Lock()
	defer w.mu.Unlock()
	waited := clock() - w.began
	if w.isTimerSet = w.began != 0 && waited < MinTimeout; w.isTimerSet {
		w.timer.Reset(MinTimeout - waited) // it was set for an earlier wait
	}
	if w.began == 0 || w.isTimerSet {
		return
	}

	// If the timer is late, the client has had the time to wait and give up.
	hasNotWaited := waited < 2*MinTimeout && inspect(c.Conn).isClosed
	w.isPostponed.Store(!hasNotWaited)
}

// IsPostponed reports whether the client has waited so long that it may time out.
func (c *Conn) IsPostponed() bool { return c != nil && c.wait.isPostponed.Load() }

// NoteExecuted records that the commands that were parsed have been executed. It must precede their
// replies, which may cause the client to send more.
func (c *Conn) NoteExecuted() {
	w := &c.wait
	if c.IsPostponed() && c.isDrained() {
		w.emptiedAt = clock()
	}
	w.servedUntil = w.emptiedAt
}

// isDrained reports whether the next read would wait for the client.
func (c *Conn) isDrained() bool {
	s := inspect(c.Conn)
	return s.unread == 0 && !s.isClosed && c.Buffered() == 0
}

// AwaitInput is called when the session needs more input. It ends the wait, unless that input is
// there already and may be old.
func (c *Conn) AwaitInput() {
	w := &c.wait
	if w.began != 0 && (clock()-w.servedUntil < MinTimeout || c.isDrained()) {
		c.EndWait()
	}
}

// EndWait records that no commands are waiting.
func (c *Conn) EndWait() {
	w := &c.wait
	if w.began == 0 {
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.began = 0
	w.isPostponed.Store(false)
}
