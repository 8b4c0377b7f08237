package client

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"time"

	"kvd/replication/wire"
)

// turns lets the read-modify-write calls of one client on one key write one at a time, in order of
// arrival. Run together, all but one would fail in each round. A turn only saves work: the writes
// are conditional all the same.
//
// Each call tells the later ones which state its write has found or left, so that they need not
// read the key again.
type turns struct {
	mu     sync.Mutex
	queues map[string]*turnQueue
}

// turnQueue has the calls on one key. Their writes are numbered in the order in which they begin.
type turnQueue struct {
	taken chan struct{} // is full during a turn

	// Under turns.mu:
	callers   int
	lastWrite int
	state     sharedState
	stateOf   int // the write that has reported state, or 0
}

// sharedState is the state of a key after a write.
type sharedState struct {
	wire.Outcome
	lacksExpiry bool // the node has determined the expiry time
}

// replaces reports whether a call should continue with s instead of the state that it has read.
func (s sharedState) replaces(read wire.Outcome, needsExpiry bool) bool {
	mayBeNewer := s.Version > read.Version || (s.Version == 0 && read.Version != 0)
	return mayBeNewer && !(needsExpiry && s.lacksExpiry)
}

// turn is the place of one call in a turnQueue.
type turn struct {
	turns *turns
	key   string
	queue *turnQueue
	// earlierWrites began before the call, so the key may have lost their states by then.
	earlierWrites int
	limit         *time.Timer // ends the turn; nil until that has begun
}

// maxTurnTime ends the turn of a call that is still running. Its callback may be waiting for a
// later call on the same key.
const maxTurnTime = time.Second

// join registers a call on key, which must call leave. It does not wait.
func (t *turns) join(key []byte) *turn {
	t.mu.Lock()
	defer t.mu.Unlock()
	name := string(key)
	q := t.queues[name]
	if q == nil {
		if t.queues == nil {
			t.queues = make(map[string]*turnQueue)
		}
		q = &turnQueue{taken: make(chan struct{}, 1)}
		t.queues[name] = q
	}
	q.callers++
	return &turn{turns: t, key: name, queue: q, earlierWrites: q.lastWrite}
}

func (t *turn) hasBegun() bool { return t.limit != nil }

// await returns when the turn has begun.
func (t *turn) await(ctx context.Context) error {
	select {
	case t.queue.taken <- struct{}{}:
		t.limit = time.AfterFunc(maxTurnTime, func() { <-t.queue.taken })
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: the call has waited for earlier changes of the key: %w",
			ErrOverloaded, ctx.Err())
	}
}

// latestState returns a state that the key has had during the call, if another call knows one.
func (t *turn) latestState() (state sharedState, ok bool) {
	t.turns.mu.Lock()
	defer t.turns.mu.Unlock()
	if t.queue.stateOf <= t.earlierWrites {
		return state, false
	}
	state = t.queue.state
	state.Value = bytes.Clone(state.Value)
	return state, true
}

// beginWrite returns the number of a write that is about to be sent.
func (t *turn) beginWrite() int {
	t.turns.mu.Lock()
	defer t.turns.mu.Unlock()
	t.queue.lastWrite++
	return t.queue.lastWrite
}

// report records the state that a write has found or left.
func (t *turn) report(write int, state sharedState) {
	t.turns.mu.Lock()
	defer t.turns.mu.Unlock()
	if q := t.queue; q.callers > 1 && write > q.stateOf {
		state.Value = bytes.Clone(state.Value)
		q.state, q.stateOf = state, write
	}
}

func (t *turn) leave() {
	if t.hasBegun() && t.limit.Stop() {
		<-t.queue.taken
	}

	t.turns.mu.Lock()
	defer t.turns.mu.Unlock()
	if t.queue.callers--; t.queue.callers == 0 {
		delete(t.turns.queues, t.key)
	}
}
