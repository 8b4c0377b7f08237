package netquic

import (
	"context"
	"math"
	"sync/atomic"
	"time"
)

// call is a reusable slot for one request in flight on a clientStream. Each use has a new id, so a
// late response to an earlier use matches no call.
//
// The caller owns all fields, with one exception: the goroutine that changes state from id to
// callClaimed (in clientStream.deliver or clientStream.fail) owns them until it signals done. A
// caller that stops waiting changes state from id to callFree. If that fails, another goroutine has
// claimed the call, and the caller must wait for done.
type call struct {
	done chan struct{} // receives one token each time the call is claimed

	state        atomic.Uint64 // id while a response is awaited, else callFree or callClaimed
	isRepeatable atomic.Bool   // see untilSilent; set before state
	timer        *time.Timer   // stopped between uses

	id     uint64
	batch  uint64        // groupWriter.taken when the request was queued
	offset int           // position of the request's frame in that batch
	bytes  int           // size of the request
	margin time.Duration // of a timed request, else 0

	dst     []byte // the response is appended here
	status  uint8
	err     error // set instead of status if the stream failed
	retry   bool  // the request had no effect and may be resent on another connection
	inDoubt bool
}

const (
	callFree    = 0
	callClaimed = math.MaxUint64

	slotBits = 20 // low bits of an id, which hold the slot index; the high bits count its uses
	maxSlots = 1 << slotBits
)

// claim takes ownership of the call if it is still waiting with the given id.
func (k *call) claim(id uint64) bool { return k.state.CompareAndSwap(id, callClaimed) }

// abandon frees the call on behalf of its caller, after which no other goroutine accesses it. It
// returns false if the call has already been claimed.
func (k *call) abandon() bool { return k.state.CompareAndSwap(k.id, callFree) }

// wait waits for the response. It returns nil if the call received a response or its stream failed,
// and an error if ctx or the deadline ended the wait first. timed means that ctx does not enforce
// the deadline, so wait needs its own timer.
func (k *call) wait(ctx context.Context, deadline time.Time, timed bool) error {
	var expired <-chan time.Time
	if timed {
		if k.timer == nil {
			k.timer = time.NewTimer(time.Until(deadline))
		} else {
			k.timer.Reset(time.Until(deadline))
		}
		defer k.timer.Stop()
		expired = k.timer.C
	}

	var err error
	select {
	case <-k.done:
		return nil
	case <-ctx.Done():
		err = ctx.Err()
	case <-expired:
		err = ErrTimeout
	}

	if k.abandon() {
		return err
	}
	<-k.done // another goroutine has claimed the call and is about to complete it
	return nil
}

// awaitDeadline returns the error of a call that gets no response, when wait would return it. The
// server's deadline is slightly earlier than the caller's, but a call must not time out early.
func awaitDeadline(ctx context.Context, deadline time.Time, timed bool) error {
	return new(call).wait(ctx, deadline, timed)
}

// millisLeft returns the timeout field of a request. It is at least 1 for any non-zero deadline,
// because 0 tells the server not to execute the request. The zero deadline yields 0.
func millisLeft(deadline time.Time) uint32 {
	if deadline.IsZero() {
		return 0
	}
	return ceilMillis(time.Until(deadline))
}
