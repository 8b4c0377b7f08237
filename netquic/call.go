package netquic

import (
	"context"
	"math"
	"sync/atomic"
	"time"
)

// callSlot holds the state of one call in flight on a clientStream, and is reused for later calls.
// Each use has a new id, so a late response to an earlier use matches no call.
//
// The caller owns all fields, with one exception: the goroutine that changes state from id to
// callClaimed (in clientStream.deliver or clientStream.fail) owns them until it signals done. A
// caller that stops waiting changes state from id to callFree. If that fails, another goroutine has
// claimed the call, and the caller must wait for done.
type callSlot struct {
	done chan struct{} // receives one token each time the call is claimed

	state        atomic.Uint64 // id while a response is awaited, else callFree or callClaimed
	isRepeatable atomic.Bool   // ends if the server is silent (silence.go); set before state
	timer        *time.Timer   // stopped between uses

	id     uint64        // of the request; see slotBits
	batch  uint64        // the number of the groupWriter's batch that holds the request
	offset int           // position of the request's frame in that batch
	bytes  int           // size of the request
	margin time.Duration // how long a timed request may be in transit; 0 for other requests

	dst     []byte // the response is appended here
	status  uint8
	err     error // set instead of status if the stream failed
	retry   bool  // the request had no effect and may be resent on another connection
	inDoubt bool  // the request may have been executed
}

const (
	callFree    = 0
	callClaimed = math.MaxUint64

	slotBits = 20 // low bits of an id, which hold the slot index; the high bits count its uses
	maxSlots = 1 << slotBits
)

// claim takes ownership of the call if it is still waiting with the given id.
func (slot *callSlot) claim(id uint64) bool { return slot.state.CompareAndSwap(id, callClaimed) }

// abandon frees the call on behalf of its caller, after which no other goroutine accesses it. It
// returns false if the call has already been claimed.
func (slot *callSlot) abandon() bool { return slot.state.CompareAndSwap(slot.id, callFree) }

// wait waits for the response. It returns nil if the call received a response or its stream failed,
// and an error if ctx or the deadline ended the wait first. needsTimer means that ctx does not
// enforce the deadline, so wait needs its own timer.
func (slot *callSlot) wait(ctx context.Context, deadline time.Time, needsTimer bool) error {
	var expired <-chan time.Time
	if needsTimer {
		if slot.timer == nil {
			slot.timer = time.NewTimer(time.Until(deadline))
		} else {
			slot.timer.Reset(time.Until(deadline))
		}
		defer slot.timer.Stop()
		expired = slot.timer.C
	}

	var err error
	select {
	case <-slot.done:
		return nil
	case <-ctx.Done():
		err = ctx.Err()
	case <-expired:
		err = ErrTimeout
	}

	if slot.abandon() {
		return err
	}
	<-slot.done // another goroutine has claimed the call and is about to complete it
	return nil
}

// awaitDeadline waits until ctx is done or the deadline passes, and returns the error that wait
// returns in that case. It is for a call that the server has reported as expired. The server's
// deadline is slightly earlier than the caller's, and a call must not time out early.
func awaitDeadline(ctx context.Context, deadline time.Time, needsTimer bool) error {
	return new(callSlot).wait(ctx, deadline, needsTimer)
}

// millisLeft returns the timeout field of a request. It is at least 1 for any non-zero deadline,
// because 0 tells the server not to execute the request. The zero deadline yields 0.
func millisLeft(deadline time.Time) uint32 {
	if deadline.IsZero() {
		return 0
	}
	return ceilMillis(time.Until(deadline))
}
