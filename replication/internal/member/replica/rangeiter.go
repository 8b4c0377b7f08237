package replica

import (
	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/ring"
)

// rangeIter reads the same range of user keys from several partitions, in ascending order. If it
// can, it opens one iterator of the engine, and seeks to each of them.
type rangeIter struct {
	objects      *objectStore
	lower, upper []byte         // user keys; see dataSpan
	last         ring.Partition // the last one that may be read

	hooks      lsm.Hooks
	it         *lsm.Iter // nil until it is needed
	start, end []byte    // the storage keys of the range in the current partition
	isStarted  bool
}

// in returns an iterator over the range in a partition. It is valid until the next call, and its
// snapshot is no older than the first call after the last release.
func (r *rangeIter) in(part ring.Partition) StoreIter {
	// Only an iterator with narrow bounds can tell from the local stubs that it need not download a
	// remote SSTable.
	engine, isEngine := r.objects.store.(EngineStore)
	if !isEngine || r.objects.hasRemote {
		return r.objects.store.Iter(dataSpan(part, r.lower, r.upper))
	}

	r.start = AppendDataKey(r.start[:0], part, r.lower)
	r.end = AppendDataKey(r.end[:0], part, r.upper)
	if len(r.upper) == 0 {
		r.end = kv.AppendPrefixEnd(r.end[:0], r.start[:DataHeadBytes])
	}

	if r.it == nil {
		_, end := dataSpan(r.last, nil, r.upper)
		r.it = engine.DB.NewIter(lsm.IterOptions{Lower: r.start, Upper: end})
		r.hooks = engine.DB.Hooks()
	}
	r.isStarted = false
	return r
}

func (r *rangeIter) Next() bool {
	if r.isStarted {
		return r.hooks.NextBefore(r.it, r.end)
	}
	r.isStarted = true
	return r.hooks.SeekBefore(r.it, r.start, r.end)
}

func (r *rangeIter) Key() []byte { return r.it.Key() }

func (r *rangeIter) Value() []byte { return r.it.Value() }

// Close ends the read of one partition. An iterator that has failed cannot read further ones.
func (r *rangeIter) Close() error {
	err := r.it.Err()
	if err != nil {
		r.release()
	}
	return err
}

// release drops the snapshot. Close has reported the errors of all reads from it.
func (r *rangeIter) release() {
	if r.it != nil {
		_ = r.it.Close()
		r.it = nil
	}
}
