package procs

import "sync/atomic"

var (
	isAsyncAllowed atomic.Bool
	asyncWaits     atomic.Int32 // between BeginAsync and EndAsync
)

// AllowAsync lets the engine write and sync its WAL with asynchronous I/O while [Follow] has
// reduced the process to one processor, which a blocking system call would hold. It is meant for
// the kvd server.
func AllowAsync() { isAsyncAllowed.Store(true) }

// BeginAsync reports whether the caller should use asynchronous I/O. If so, it must call [EndAsync]
// afterwards.
func BeginAsync() bool {
	if !isAsyncAllowed.Load() || !Idle() {
		return false
	}
	asyncWaits.Add(1)
	return true
}

// EndAsync ends the I/O that [BeginAsync] has allowed.
func EndAsync() { asyncWaits.Add(-1) }

// InAsync reports whether asynchronous I/O is in progress. No goroutine should busy-wait meanwhile,
// because the runtime looks for the completion only when it has nothing else to run.
func InAsync() bool { return asyncWaits.Load() > 0 }
