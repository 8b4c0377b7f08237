package replica

import "kvd/replication/ring"

// When a partition is streamed, the receiver moves objects that were remote on the sender to its
// own object store, because its disk may be too small for them. The sender flags each remote
// object. The receiver finds ranges of flagged objects, marks them in its engine, and requests no
// more data while the uploads are behind. This affects only where objects are kept, never which
// objects a replica has.
//
// The engine calls data cold if it is in the object store, or is marked to be moved there.

// tieredStore is a Store that moves marked key ranges to an object store; see lsm.Hooks.MarkCold.
type tieredStore interface {
	MarkCold(lower, upper []byte, size int)
	IsBehindMarks() bool
}

func (s EngineStore) MarkCold(lower, upper []byte, size int) {
	s.DB.Hooks().MarkCold(lower, upper, size)
}

func (s EngineStore) IsBehindMarks() bool { return s.DB.Hooks().IsBehindMarks() }

// coldIter is a StoreIter that reports whether its current pair is remote; see lsm.Iter.IsCold.
type coldIter interface{ IsCold() bool }

func (e *engineIter) IsCold() bool { return e.it.IsCold() }

func isRemote(it StoreIter) bool {
	c, ok := it.(coldIter)
	return ok && c.IsCold()
}

// isTieringBacklogged reports whether streaming must wait for uploads to the object store.
func (st *objectStore) isTieringBacklogged() bool {
	s, isTiered := st.store.(tieredStore)
	return isTiered && st.hasRemote && s.IsBehindMarks()
}

// markCold marks the remote ranges of a received page in the store.
func (st *objectStore) markCold(part ring.Partition, runs []RemoteRange) {
	s, isTiered := st.store.(tieredStore)
	if !isTiered {
		return
	}
	for _, run := range runs {
		lower, upper := dataSpan(part, run.Lower, run.Upper)
		s.MarkCold(lower, upper, run.Bytes)
	}
}

// RemoteRange is the keys [Lower, Upper) of a partition, and the approximate size of their objects.
// An empty Upper means the end of the partition.
type RemoteRange struct {
	Lower, Upper []byte
	Bytes        int
}
