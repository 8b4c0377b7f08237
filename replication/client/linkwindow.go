package client

import (
	"context"
	"sync/atomic"
	"time"

	"kvd/replication/internal/sender"
)

const (
	minLinkWindow = multiByteLimit
	maxLinkWindow = 64 << 20
	// targetDelay is how long a request may take to its node. It leaves room for bursts.
	targetDelay = sender.MaxLateness * 2 / 3
	// maxGrowth is the factor by which the window can grow in one round trip.
	maxGrowth = 4
	// After stalledAfter, a request probably waits for a disk or a quorum. It leaves the window, so
	// that it does not hold up the requests to other nodes.
	stalledAfter = sender.MaxLateness * 3 / 2
)

// linkWindow limits the bytes of the multi-key writes that all calls of a client have in flight. A
// write with a ceiling is refused if it waits too long behind others on a slow link. The window
// therefore follows the delay on the way to the nodes. Replication and syncs do not count.
type linkWindow struct {
	turn     chan struct{} // has an element while a request is the first in line
	released chan struct{} // wakes that request
	inFlight atomic.Int64
	bytes    atomic.Int64 // an update that is lost to a concurrent one only delays the adaptation
}

func newLinkWindow() *linkWindow {
	w := &linkWindow{turn: make(chan struct{}, 1), released: make(chan struct{}, 1)}
	w.bytes.Store(minLinkWindow)
	return w
}

// acquire waits until a request of the given size fits, or is the only one. Call release when its
// response has arrived, with the result of sender.Call.Delay.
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
	stalled := time.AfterFunc(stalledAfter, func() { w.remove(size) })
	return func(delay time.Duration) {
		if change := windowChange(size, delay); change < 0 || isFull {
			w.bytes.Store(min(max(w.bytes.Load()+change, minLinkWindow), maxLinkWindow))
		}
		if stalled.Stop() {
			w.remove(size)
		} else {
			w.remove(0) // the window may have grown
		}
	}, nil
}

// windowChange returns the share of one request in scaling the window by targetDelay/delay.
func windowChange(size int64, delay time.Duration) int64 {
	return size*int64(targetDelay)/int64(max(delay, targetDelay/maxGrowth)) - size
}

func (w *linkWindow) remove(size int64) {
	w.inFlight.Add(-size)
	select {
	case w.released <- struct{}{}:
	default:
	}
}
