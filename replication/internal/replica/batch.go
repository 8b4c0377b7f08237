package replica

import (
	"sync"
	"sync/atomic"

	"kvd/lsm"
)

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
