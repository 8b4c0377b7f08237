package executor

import (
	"cmp"
	"context"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/replication/cluster"
	"kvd/replication/localtxn"
)

// view lets commands that only read run in a cluster as they do on a standalone node: it fetches
// all their keys as one vector, and then serves as their frontend.Txn. A command that needs
// anything else, such as the pages of a large collection, fails with localtxn.ErrWouldBlock.
//
// It serves the leading reads of a pipeline (viewgroup.go), and commands on several hash tags
// (snapshotread.go).
type view struct {
	x      *Executor
	list   frontend.ReadList
	vector cluster.Vector
	waiter frontend.Waiter

	fetchErr    error
	isAbandoned bool // the node may still use the vector
	blocked     blockedWaiter

	stepErr   error
	isBlocked bool // a command has needed more than the vector
	bytes     int  // of the values that have been read

	group viewGroup
}

var viewPool = sync.Pool{New: func() any {
	v := new(view)
	v.vector.Done = v.fetched
	return v
}}

func (x *Executor) newView() *view {
	v := viewPool.Get().(*view)
	v.x = x
	return v
}

// release recycles v. No fetch may be in flight.
func (v *view) release() {
	if v.isAbandoned || len(v.list.Keys) > frontend.MaxPipeline*4 {
		return
	}
	v.list.Reset()
	clear(v.vector.Values)
	values, done := v.vector.Values[:0], v.vector.Done
	v.vector = cluster.Vector{Done: done}
	v.vector.Values = values
	v.x, v.waiter, v.group = nil, nil, viewGroup{}
	viewPool.Put(v)
}

// enqueue queues the fetch of the listed keys, after which w is resumed. It reports whether the
// queue was empty.
func (v *view) enqueue(ctx context.Context, deadline time.Time, w frontend.Waiter) (isFirst bool) {
	v.waiter = w
	v.vector.Keys = v.list.Keys
	v.vector.Deadline = deadline
	v.vector.Lease = budget.LeaseOf(ctx)
	return v.x.vectors.Add(&v.vector)
}

func (v *view) fetched(err error) {
	v.fetchErr = err
	v.isAbandoned = err != nil
	v.waiter.Resume()
}

// fetch is enqueue for a connection that has its own goroutine, and waits for the result.
func (v *view) fetch(ctx context.Context, deadline time.Time) error {
	v.blocked.Add(1)
	if v.enqueue(ctx, deadline, &v.blocked) {
		v.x.vectors.Gather(v.x.store.ReadVectors)
	}
	v.blocked.Wait()
	return v.fetchErr
}

// begin starts a pass over the values.
func (v *view) begin() { v.stepErr, v.isBlocked, v.bytes = nil, false, 0 }

func (v *view) block() {
	v.isBlocked = true
	v.Fail(localtxn.ErrWouldBlock)
}

func (v *view) Get(key []byte) localtxn.Held {
	i := v.list.Index(key)
	if i < 0 || !v.vector.Values[i].IsKnown {
		v.block()
		return localtxn.Held{}
	}
	s := &v.vector.Values[i]
	v.bytes += len(s.Value)
	return localtxn.Held{Value: s.Value, Version: s.Version, Expires: int64(s.Expires)}
}

func (v *view) Has(key []byte) localtxn.Held {
	h := v.Get(key)
	v.bytes -= len(h.Value)
	h.Value = nil
	return h
}

func (v *view) TTL(key []byte) (ttl int64, exists bool) {
	h := v.Has(key)
	if h.Expires == 0 {
		return 0, h.Version > 0
	}
	return max(h.Expires-v.Now(), 1), true
}

func (v *view) Now() int64 { return v.vector.Now }

// Bytes counts each value once, as Metered expects.
func (v *view) Bytes() int { return min(v.bytes, v.vector.Bytes) }

func (v *view) Fail(err error) { v.stepErr = cmp.Or(v.stepErr, err) }

func (v *view) Step() (err error) {
	err, v.stepErr = v.stepErr, nil
	return err
}

func (v *view) Peek(keys ...[]byte) []localtxn.Held {
	if len(keys) > 0 {
		v.block()
	}
	return make([]localtxn.Held, len(keys))
}

func (v *view) Revision([]byte) uint64 {
	v.block()
	return 0
}

func (v *view) Keys([]byte, func([]byte) bool) { v.block() }
func (v *view) Put(_, _ []byte, _ int64)       { v.block() }
func (v *view) PutFor(_, _ []byte, _ int64)    { v.block() }
func (v *view) Delete([]byte)                  { v.block() }
func (v *view) ReportVersion([]byte, *uint64)  {}
