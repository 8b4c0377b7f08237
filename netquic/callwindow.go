package netquic

import (
	"container/list"
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// minWindowCalls is the lowest limit.
	minWindowCalls = 16
	// While there is no limit, the latency of only one in sampleInterval calls is measured, and of
	// none if fewer than minWindowCalls are in flight.
	sampleInterval = 8
	// After a call has timed out, abandoned calls are assumed to occupy the server for
	// backlogTimeouts times its timeout.
	backlogTimeouts = 5
)

// callWindow limits the calls in flight on a connection whose server is overloaded.
//
// Refusing a small request costs a server nearly as much as serving it. The excess must therefore
// stay in the client. There is no limit until calls queue for a noticeable part of their timeout.
// Further calls then wait, the newest first, so that those that are sent have time to succeed.
//
// The window learns of the server's queue only from the latency of calls. The base latency is that
// of a call that does not queue. What the timeout leaves beyond it is the call's spare time. A call
// has queued if it has used at least an eighth of its spare time, and is prompt otherwise.
type callWindow struct {
	limit atomic.Int64 // of the calls in flight; 0 means no limit; written under mu

	mu           sync.Mutex
	waiters      list.List     // of chan struct{}, newest last
	base         time.Duration // the base latency, or 0 if it is unknown
	promptBegan  time.Time     // the latest start of a call that has not queued
	backlogUntil time.Time     // until when calls that have timed out may occupy the server
}

// callSample is the timing of one call.
type callSample struct {
	inFlight      int64 // when it began
	began         time.Time
	took, timeout time.Duration
}

// spare returns the part of the timeout that is left for queueing, given the base latency. It is at
// least a quarter of the timeout.
func (s callSample) spare(base time.Duration) time.Duration {
	return max(s.timeout-base, s.timeout/4)
}

func (s callSample) hasQueued(base time.Duration) bool { return s.took-base >= s.spare(base)/8 }

// nextLimit returns the limit after a call that has queued. The goal is that calls queue for two
// fifths of their spare time. By Little's law, latency is proportional to the calls in flight,
// which yields the ideal limit. An existing limit approaches that gradually: it rises by 1, or
// falls by an eighth of the difference.
func nextLimit(limit int64, s callSample, base time.Duration) int64 {
	// The timeout is normally base + spare, so this equals base + 2/5 of spare.
	targetLatency := s.timeout - s.spare(base)/5*3
	ideal := int64(float64(s.inFlight) * float64(targetLatency) / float64(max(s.took, 1)))
	ideal = max(ideal, minWindowCalls)

	switch {
	case limit == 0:
		return ideal
	case ideal > limit:
		return limit + 1
	}
	return limit - (limit-ideal+7)/8
}

// await waits until fewer than the limit of calls are in flight. It fails with ErrOverloaded when
// half of the time until the deadline has passed.
func (w *callWindow) await(ctx context.Context, deadline time.Time, inFlight *atomic.Int64) error {
	if w.hasCapacity(inFlight.Load()) {
		return nil
	}

	timer := time.NewTimer(time.Until(deadline) / 2)
	woken := make(chan struct{}, 1)
	defer timer.Stop()

	w.mu.Lock()
	defer w.mu.Unlock()

	var err error
	for err == nil && !w.hasCapacity(inFlight.Load()) {
		position := w.waiters.PushBack(woken)
		w.mu.Unlock()
		select {
		case <-woken:
		case <-timer.C:
			err = ErrOverloaded
		case <-ctx.Done():
			err = ctx.Err()
		}
		w.mu.Lock()
		w.waiters.Remove(position) // no effect if wakeLocked has removed it
	}

	if len(woken) > 0 { // this call was woken after it had given up, so wake another instead
		w.wakeLocked(1)
	}
	return err
}

func (w *callWindow) hasCapacity(inFlight int64) bool {
	limit := w.limit.Load()
	return limit == 0 || inFlight < limit
}

// isSampled reports whether the call with this ID must be passed to observe. An ID consists of the
// index of a callSlot and the number of its uses, and the choice depends on both. The index alone
// would not do, because prompt calls keep reusing one slot. If none of them were measured, the slow
// calls that they overtake would appear to be queueing.
func (w *callWindow) isSampled(id uint64, inFlight int64) bool {
	slot := id % maxSlots
	uses := id / maxSlots
	return w.limit.Load() != 0 || (inFlight >= minWindowCalls && (slot+uses)%sampleInterval == 0)
}

// observe adjusts the limit after a call. Latency that does not come from a queue must not lower
// it: neither that of the network, which all calls have, nor that of a call that later ones
// overtake.
func (w *callWindow) observe(s callSample) {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.updateBaseLocked(s)
	if !s.hasQueued(w.base) && s.began.After(w.promptBegan) {
		w.promptBegan = s.began
	}
	// A call is evidence of a queue only if it has queued and no prompt call has overtaken it. One
	// comparison tests both, because if this call is prompt, promptBegan has just been raised to at
	// least its start.
	showsQueue := s.began.After(w.promptBegan)
	switch limit := w.limit.Load(); {
	case showsQueue:
		w.limit.Store(nextLimit(limit, s, w.base))
	case limit == 0:
	// There is neither a queue nor a limit.
	case s.inFlight < limit/2 && w.waiters.Len() == 0:
		w.limit.Store(0) // the load is far below the limit
	default:
		w.limit.Store(limit + 1)
	}
}

// updateBaseLocked estimates the latency without queueing. Few calls in flight prove that there is
// no queue only if none has timed out recently, because abandoned calls stay in the server's queue.
func (w *callWindow) updateBaseLocked(s callSample) {
	isUnloaded := s.inFlight <= minWindowCalls && s.began.After(w.backlogUntil)
	hasTimedOut := s.took >= s.timeout-s.timeout/16 // or nearly so
	switch {
	case hasTimedOut:
		w.base = 1 // the lowest value that is not "unknown", so that all latency counts as queueing
		w.backlogUntil = s.began.Add(backlogTimeouts * s.timeout)
	case w.base == 0 || s.took < w.base || isUnloaded:
		w.base = max(s.took, 1)
	}
}

// leave wakes the calls that may start now that one has ended.
func (w *callWindow) leave(inFlight int64) {
	if limit := w.limit.Load(); inFlight < limit {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.wakeLocked(min(limit-inFlight, 2)) // a second waiter can use a limit that has grown
	}
}

func (w *callWindow) wakeLocked(n int64) {
	for ; n > 0 && w.waiters.Len() > 0; n-- {
		w.waiters.Remove(w.waiters.Back()).(chan struct{}) <- struct{}{}
	}
}
