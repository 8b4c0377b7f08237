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
	// promptResponse leaves room to double the window without making a write too late.
	promptResponse = sender.MaxLateness / 2
	// After stalledAfter, a request probably waits for a disk or a quorum. It leaves the window, so
	// that it does not hold up the requests to other nodes.
	stalledAfter = sender.MaxLateness * 3 / 2
)

// linkWindow limits the bytes of the multi-key writes that all calls of a client have in flight. A
// write with a ceiling is refused if it waits too long behind others on a slow link. A full window
// doubles in each round trip while the responses are prompt, and shrinks when they are not.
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
// response has arrived.
func (w *linkWindow) acquire(ctx context.Context, size int64) (release func(), err error) {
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
	began, isFull := time.Now(), 2*w.inFlight.Add(size) > w.bytes.Load()
	stalled := time.AfterFunc(stalledAfter, func() { w.release(size, stalledAfter, isFull) })
	return func() {
		if stalled.Stop() {
			w.release(size, time.Since(began), isFull)
		}
	}, nil
}

func (w *linkWindow) release(size int64, took time.Duration, wasFull bool) {
	if took >= promptResponse {
		w.bytes.Store(max(w.bytes.Load()-size, minLinkWindow))
	} else if wasFull {
		w.bytes.Store(min(w.bytes.Load()+size, maxLinkWindow))
	}
	w.inFlight.Add(-size)
	select {
	case w.released <- struct{}{}:
	default:
	}
}
