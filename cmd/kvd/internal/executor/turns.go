package executor

import (
	"container/list"
	"context"
	"math"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"kvd/cmd/kvd/internal/frontend"
)

const (
	// minBulkKeys is the size from which a transaction locks keys in most partitions. A node runs
	// one of those at a time, because they would mostly abort each other, and would delay the small
	// ones. Like the other limits, it is the same in a test build with few partitions.
	minBulkKeys = 1024

	minTurnKeys     = 128
	initialTurnKeys = 512
	// turnTime is the duration of a transaction at which the limit neither grows nor shrinks,
	// unless the peers are distant; see targetTurnTime.
	turnTime = 500 * time.Millisecond
)

// turns admits the spanning transactions of a node. Each of their keys costs several plain
// requests, and a transaction cannot be narrowed to fit the frontend.Window. The rest of a burst
// therefore waits here, before its timeout begins.
//
// The limit on the keys in flight follows the duration of the transactions. Distant replicas need
// a high one. On busy nodes that would make transactions time out, and lock each other's keys.
type turns struct {
	bulk *semaphore.Weighted

	mu        sync.Mutex
	max       int
	limit     int
	used      int
	waiters   list.List // of *turnWaiter, in the order of arrival
	idleSince time.Time
}

type turnWaiter struct {
	keys     int
	admitted chan struct{}
}

func newTurns(maxKeys int) *turns {
	return &turns{bulk: semaphore.NewWeighted(1), max: max(maxKeys, initialTurnKeys)}
}

// awaitSpanningTurn returns when a transaction on so many keys may begin. The caller must call end.
func (x *Executor) awaitSpanningTurn(ctx context.Context, keys int) (end func(), _ error) {
	t := x.turns
	if keys >= minBulkKeys {
		return func() { t.bulk.Release(1) }, x.awaitTurn(ctx, t.bulk, 1)
	}

	hasPeers := func() bool { return len(x.cluster.Members()) > 1 }
	if w := t.join(keys, hasPeers); w != nil {
		if err := t.await(ctx, w); err != nil {
			return nil, err
		}
	}
	began := time.Now()
	return func() { t.leave(keys, time.Since(began), targetTurnTime(x.cluster.RoundTrip())) }, nil
}

// targetTurnTime exceeds the time that a transaction and its reads take on idle nodes. Otherwise
// the limit would shrink until they run one at a time.
func targetTurnTime(roundTrip time.Duration) time.Duration {
	const roundTrips = 10
	return min(max(turnTime, roundTrips*roundTrip), frontend.StoreTimeout/4)
}

// join admits a transaction and returns nil, or else returns its place among the waiters. Like the
// frontend.Window, a member with peers begins each burst with a low limit.
func (t *turns) join(keys int, hasPeers func() bool) *list.Element {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.used == 0 && time.Since(t.idleSince) > turnTime {
		if t.limit = t.max; hasPeers() {
			t.limit = initialTurnKeys
		}
	}
	if t.waiters.Len() == 0 && t.hasCapacityFor(keys) {
		t.used += keys
		return nil
	}
	return t.waiters.PushBack(&turnWaiter{keys, make(chan struct{})})
}

// isFree reports whether a transaction on so many keys would probably begin at once.
func (t *turns) isFree(keys int) bool {
	if keys >= minBulkKeys {
		isFree := t.bulk.TryAcquire(1)
		if isFree {
			t.bulk.Release(1)
		}
		return isFree
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.waiters.Len() == 0 && t.hasCapacityFor(keys)
}

func (t *turns) hasCapacityFor(keys int) bool { return t.used == 0 || t.used+keys <= t.limit }

func (t *turns) await(ctx context.Context, place *list.Element) error {
	w := place.Value.(*turnWaiter)
	select {
	case <-w.admitted:
		return nil
	case <-ctx.Done():
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	select {
	case <-w.admitted:
		t.used -= w.keys
	default:
		t.waiters.Remove(place)
	}
	t.admit()
	return ctx.Err()
}

// leave ends a turn. The limit changes only while it delays others.
func (t *turns) leave(keys int, took, target time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.waiters.Len() > 0 {
		growth := max(1-took.Seconds()/target.Seconds(), -1)
		t.limit = min(max(t.limit+int(math.Round(growth*float64(keys))), minTurnKeys), t.max)
	}
	t.used -= keys
	t.admit()
}

// admit lets the first waiters begin. t.mu must be held.
func (t *turns) admit() {
	for e := t.waiters.Front(); e != nil; e = t.waiters.Front() {
		w := e.Value.(*turnWaiter)
		if !t.hasCapacityFor(w.keys) {
			break
		}
		t.used += w.keys
		t.waiters.Remove(e)
		close(w.admitted)
	}
	if t.used == 0 {
		t.idleSince = time.Now()
	}
}
