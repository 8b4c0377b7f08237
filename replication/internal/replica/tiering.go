package replica

import "kvd/replication/ring"

// What one node has in its object store, the node that pulls it (pull.go) puts into its own: the
// disk may have no room for it. The sender says of each object whether it is cold; the receiver
// finds the runs of cold ones, marks their keys in its engine, and asks for no more while that is
// behind. All of this is advice on where objects are kept. What a replica holds does not depend on
// it.

// tieredStore is a Store that moves to an object store what it is told: see lsm.DB.MarkCold.
type tieredStore interface {
	MarkCold(lower, upper []byte, size int)
	IsBehindMarks() bool
}

func (s EngineStore) MarkCold(lower, upper []byte, size int) { s.DB.MarkCold(lower, upper, size) }

func (s EngineStore) IsBehindMarks() bool { return s.DB.IsBehindMarks() }

// coldIter is a StoreIter that knows where its pair is: see lsm.Iter.IsCold.
type coldIter interface{ IsCold() bool }

func (e *engineIter) IsCold() bool { return e.it.IsCold() }

func isCold(it StoreIter) bool {
	c, knows := it.(coldIter)
	return knows && c.IsCold()
}

// isTieringBacklogged reports whether pulls have to wait for the object store.
func (r *Replica) isTieringBacklogged() bool {
	s, isTiered := r.store.(tieredStore)
	return isTiered && r.hasRemote && s.IsBehindMarks()
}

// markCold tells the store of the runs of a page that it has taken.
func (r *Replica) markCold(part ring.Partition, runs []RemoteRange) {
	s, isTiered := r.store.(tieredStore)
	if !isTiered {
		return
	}
	for _, run := range runs {
		_, upper := DataRange(part)
		if len(run.Upper) > 0 {
			upper = DataKey(part, run.Upper)
		}
		s.MarkCold(DataKey(part, run.Lower), upper, run.Bytes)
	}
}

// RemoteRange is keys of a partition from lower up to upper, which is empty at its end, and about
// how many bytes their objects have.
type RemoteRange struct {
	Lower, Upper []byte
	Bytes        int
}
