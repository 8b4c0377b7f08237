package client

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// turns lets the read-modify-write calls of one client on one key run one at a time, in order of
// arrival. Run together, all but one would fail in each round. A turn only saves work: the writes
// are conditional all the same.
type turns struct {
	mu     sync.Mutex
	queues map[string]*turnQueue
}

type turnQueue struct {
	taken   chan struct{} // is full during a turn
	callers int           // those that wait, and the one whose turn it is
}

// maxTurnTime ends the turn of a call that is still running. Its callback may be waiting for a
// later call on the same key.
const maxTurnTime = time.Second

// take waits for the caller's turn on key. Unless there is an error, the caller must call end.
func (t *turns) take(ctx context.Context, key []byte) (end func(), err error) {
	name := string(key)
	q := t.join(name)
	select {
	case q.taken <- struct{}{}:
	case <-ctx.Done():
		t.leave(name, q)
		return nil, fmt.Errorf("%w: the call has waited for earlier changes of the key: %w",
			ErrOverloaded, ctx.Err())
	}

	pass := func() {
		<-q.taken
		t.leave(name, q)
	}
	limit := time.AfterFunc(maxTurnTime, pass)
	return func() {
		if limit.Stop() {
			pass()
		}
	}, nil
}

func (t *turns) join(name string) *turnQueue {
	t.mu.Lock()
	defer t.mu.Unlock()
	q := t.queues[name]
	if q == nil {
		if t.queues == nil {
			t.queues = make(map[string]*turnQueue)
		}
		q = &turnQueue{taken: make(chan struct{}, 1)}
		t.queues[name] = q
	}
	q.callers++
	return q
}

func (t *turns) leave(name string, q *turnQueue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q.callers--; q.callers == 0 {
		delete(t.queues, name)
	}
}
