package replica

import (
	"bytes"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/ring"
)

// isAtomicBatch reports whether w may write an atomic batch. All keys of one have the same hash
// tag; see wire.Op.Independent for the other batches.
func isAtomicBatch(w *Work) bool {
	for _, other := range w.Others {
		if !bytes.Equal(ring.Tag(other.Key), ring.Tag(w.Key)) {
			return false
		}
	}
	return len(w.Others) > 0
}

// unsyncedKeys tracks the keys of atomic batches that are visible but not yet durable. Their
// objects must not be sent to other nodes: if this node then lost power, only a part of the batch
// would survive.
type unsyncedKeys struct {
	batches atomic.Int64
	mu      sync.Mutex
	keys    map[string]int
}

// add registers the keys of a batch if n is 1, and removes them if n is -1.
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

// has reports whether key is registered. A nil key matches any registered key.
func (u *unsyncedKeys) has(key []byte) bool {
	if u.batches.Load() == 0 || key == nil {
		return u.batches.Load() > 0
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.keys[string(key)] > 0
}

// deferIfUnsynced reports whether the result of w goes to other nodes and may contain an object of
// a batch that is not yet durable. If so, it marks w as awaiting a sync.
func (wr *writer) deferIfUnsynced(w *Work) bool {
	key := w.Key
	switch w.Kind {
	case WorkRead:
	case WorkUpdate:
		if w.Blind { // the result contains no earlier value
			return false
		}
	case WorkHintScan, WorkObjects, WorkLacking:
		key = nil
	default:
		return false
	}
	if w.awaitsSync = w.Result.Err == nil && wr.unsynced.has(key); w.awaitsSync {
		w.Durability = lsm.Sync
	}
	return w.awaitsSync
}
