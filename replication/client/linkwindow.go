package client

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"kvd/replication/internal/sender"
)

const (
	minLinkWindow = multiByteLimit
	maxLinkWindow = 64 << 20
	// promptDelay is the delay below which the window tries to keep the requests. It is half the
	// time by which a write may miss its ceiling, which leaves room for bursts and for a fall of
	// the bandwidth.
	promptDelay = sender.MaxLateness / 2
	// After stalledAfter, a request probably waits for a disk or a quorum. It leaves the window, so
	// that it does not hold up the requests to other nodes.
	stalledAfter = sender.MaxLateness * 3 / 2
)

// linkWindow is a congestion window for the multi-key writes of a client: it limits the bytes that
// all of its calls have in flight.
//
// A write may carry a ceiling, which is the highest timestamp that it may get; see call.go. If the
// write waits too long behind others on a slow link, the node's clock passes the ceiling, and the
// node refuses the write. The window therefore shrinks when the delay on the way to the nodes is
// high, and grows when it is low. The response time also includes replication and syncs, which are
// no fault of the link. Their normal duration does not count as delay. The time by which they grow
// under load does count, in part, because a write also fails if it waits for them until its
// deadline.
type linkWindow struct {
	turn     chan struct{} // has an element while a request is the first in line
	released chan struct{} // wakes that request
	inFlight atomic.Int64
	// bytes is the size of the window. An update that is lost to a concurrent one only delays the
	// adaptation.
	bytes atomic.Int64

	fastestBounded, fastestOther atomic.Int64 // response times, with and without a ceiling
}

func newLinkWindow() *linkWindow {
	w := &linkWindow{turn: make(chan struct{}, 1), released: make(chan struct{}, 1)}
	w.bytes.Store(minLinkWindow)
	return w
}

// acquire waits until a request of the given size fits, or is the only one. Call release when its
// response has arrived, with its delay.
func (w *linkWindow) acquire(ctx context.Context, size int64) (
	release func(delay time.Duration), err error) {
	select {
	case w.turn <- struct{}{}:
		defer func() { <-w.turn }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	for n := w.inFlight.Load(); n > 0 && n+size > w.bytes.Load(); n = w.inFlight.Load() {
		select {
		case <-w.released:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}

	isFull := 2*w.inFlight.Add(size) > w.bytes.Load()
	stalled := time.AfterFunc(stalledAfter, func() { w.release(size, -size) })
	return func(delay time.Duration) {
		change := windowChange(size, delay, isFull)
		if stalled.Stop() {
			w.release(size, change)
		} else {
			// The timer has released the request and shrunk the window. Undo the shrinking, because
			// the link may not have been the cause.
			w.release(0, change+size)
		}
	}, nil
}

// windowChange returns the bytes by which the window changes after a request with the given size
// and delay. It makes a full window settle below promptDelay, and grow at most fourfold in a round
// trip.
func windowChange(size int64, delay time.Duration, wasFull bool) int64 {
	switch {
	case delay >= promptDelay:
		return -size
	case !wasFull:
		return 0
	}
	const target = promptDelay * 3 / 4
	return size*int64(target)/int64(max(delay, target/4)) - size
}

// delayOf estimates the delay of a request, by which the window adapts. response is the response to
// the request's first item, and took is the response time of the whole request. If the node has
// reported when the write arrived, the delay on the link is known. Otherwise it is inferred from
// the response time. In both cases, the result is at least a third of the time by which took
// exceeds the fastest response; that is how slow replication and syncs count in part.
func (w *linkWindow) delayOf(call *sender.Call, response []byte, took time.Duration) time.Duration {
	switch delay, isKnown := call.Delay(response); {
	case sender.IsRefusal(response):
		return took
	case isKnown:
		if took-delay >= promptDelay {
			delay -= promptDelay / 2 // the link is idle while the nodes work, so a burst may queue
		}
		return max(min(delay, took), queueTime(&w.fastestBounded, took)/3)
	}
	// A linearizable write reports no arrival time, and even the fastest may have been queued.
	return max(queueTime(&w.fastestOther, took), took/3)
}

// queueTime updates the fastest response time, and returns by how much took exceeds it.
func queueTime(fastest *atomic.Int64, took time.Duration) time.Duration {
	minimum := min(cmp.Or(time.Duration(fastest.Load()), took), took)
	fastest.Store(int64(minimum))
	return took - minimum
}

// release ends a request of the given size, and adds change to the size of the window.
func (w *linkWindow) release(size, change int64) {
	w.bytes.Store(min(max(w.bytes.Load()+change, minLinkWindow), maxLinkWindow))
	w.inFlight.Add(-size)
	select {
	case w.released <- struct{}{}:
	default:
	}
}
