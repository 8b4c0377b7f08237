package replication

import (
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The writes of a batch are in one batch of the store at each node that takes them, so a crash
// leaves all of them or none. Repairs bring single objects. That is enough, for each object comes
// in the end as long as somebody has it, with one exception: what was applied is visible before it
// is durable, so a repair could take one of the writes out of a node that then loses power, and
// with it the others. Therefore no object of a batch leaves a node before the batch is durable
// there.

// refusesBatch says why the writes of a batch cannot be done together, nil if they can.
func (c *Core) refusesBatch(op *wire.Op) error {
	if op.Kind != wire.KindBatch {
		return nil
	}
	isApart := c.cfg.Policy(op.Key) == version.Linearizable
	for _, w := range op.Others {
		isApart = isApart || c.cfg.Policy(w.Key) == version.Linearizable
	}
	if isApart {
		return &wire.BatchError{Reason: "linearizable buckets do not support batches; write one " +
			"key at a time"}
	}
	return nil
}

// unsyncedKeys are the keys of batches that are visible and not durable yet.
type unsyncedKeys struct {
	batches atomic.Int64 // batches
	mu      sync.Mutex
	keys    map[string]int
}

// add notes the keys of a batch, n being 1, or forgets them, n being -1.
func (u *unsyncedKeys) add(w *Work, n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.keys == nil {
		u.keys = make(map[string]int)
	}
	for i := range w.NumKeys() {
		key := string(w.KeyAt(i).Key)
		if u.keys[key] += n; u.keys[key] == 0 {
			delete(u.keys, key)
		}
	}
	u.batches.Add(int64(n))
}

// has reports whether a key is among them; nil is any.
func (u *unsyncedKeys) has(key []byte) bool {
	if u.batches.Load() == 0 || key == nil {
		return u.batches.Load() > 0
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.keys[string(key)] > 0
}

// deferIfUnsynced reports whether what w has read, or written beside it, is of a batch that may not
// be durable yet, and goes to other nodes. Then w has to be synced, and the core is told of it
// afterwards.
func (r *Replica) deferIfUnsynced(w *Work) bool {
	key := w.Key
	switch w.Kind {
	case WorkRead:
	case WorkUpdate:
		if w.Blind { // it has replaced all that was there
			return false
		}
	case WorkHintScan, WorkObjects, WorkLacking:
		key = nil
	default:
		return false
	}
	if w.awaitsSync = w.Result.Err == nil && r.unsynced.has(key); w.awaitsSync {
		w.Durability = lsm.Sync
	}
	return w.awaitsSync
}

// workDone takes in a Work: once if that is all, else when it is visible and when it is durable.
func (c *Core) workDone(w *Work) {
	isLast := w.Result.Durable || w.Result.Err != nil
	if isLast {
		c.replica.Finish(w)
	}
	if w.AwaitsSync() && !isLast {
		return
	}
	if w.AwaitsSync() && w.Kind == WorkUpdate { // it was not told of yet
		result := w.Result
		w.Result.Err, w.Result.Durable = nil, false
		c.passOn(w)
		w.Result = result
	}
	c.passOn(w)
}
