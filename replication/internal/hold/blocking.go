package hold

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/wire"
)

// Blocking is a [Table] for requests that each have a goroutine. It is safe for concurrent use, and
// its zero value is empty.
type Blocking struct {
	isInUse atomic.Bool // the table has keys; spares other requests the lock

	mu     sync.Mutex
	table  Table
	origin time.Time
}

// Turn is a request that [Blocking] has admitted.
type Turn struct {
	request Request
	woken   chan struct{}
}

// WakeForHold implements Request.Waker.
func (t *Turn) WakeForHold() {
	select {
	case t.woken <- struct{}{}:
	default:
	}
}

// Await returns when op may run. Unless there is an error, the caller must then call Done with the
// turn, which may be nil.
func (b *Blocking) Await(ctx context.Context, op *wire.Op) (*Turn, error) {
	if !requestsHold(op) && (!b.isInUse.Load() || (op.Txn == nil && !op.Changes())) {
		return nil, nil
	}

	t := &Turn{woken: make(chan struct{}, 1)}
	t.request = Request{Waker: t, Length: Time}
	maxWait := time.Until(wire.DeadlineOf(ctx, wire.DefaultTimeout)) / 2
	for {
		var wait time.Duration
		var err error
		b.locked(func(now time.Duration) {
			if t.request.Limit == 0 {
				t.request.Limit = now + maxWait
			}
			wait, err = b.table.Admit(&t.request, op, now)
		})
		if err == nil && wait == 0 {
			return t, nil
		}

		if err == nil {
			select {
			case <-t.woken:
			case <-time.After(wait):
			case <-ctx.Done(): // a wrapped timeout would be reported as in doubt
				err = fmt.Errorf("%w: another client holds a key: %s", wire.ErrOverloaded,
					ctx.Err().Error())
			}
		}
		if err != nil {
			b.Done(t, nil, nil, nil)
			return nil, err
		}
	}
}

// Done ends a turn. If the request was a transaction, txn is set, and so is result or err.
func (b *Blocking) Done(t *Turn, txn *wire.Txn, result *wire.TxnResult, err error) {
	if t == nil {
		return
	}
	b.locked(func(now time.Duration) {
		b.table.Leave(&t.request)
		if txn != nil {
			b.table.Done(&t.request, txn, result, err, now)
		}
	})
}

func (b *Blocking) locked(do func(now time.Duration)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.origin.IsZero() {
		b.origin = time.Now()
	}
	do(time.Since(b.origin))
	b.isInUse.Store(len(b.table.keys) > 0)
}
