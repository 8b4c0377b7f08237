package replica

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// A later topology takes the place of the one in force at once, also for what is under way: an
// operation counts by the owners that there are when it answers (put.go, get.go).
//
// Every message about a partition bears the partition's stamp, the epoch in which its owners last
// changed, and is refused by a node that knows another one. Whoever is behind is sent the topology.
// All other partitions notice nothing.
//
// A node tells an epoch as stored when the topology is durable and no work of an earlier stamp can
// change a partition any more. So what was accepted for owners of before is there for whoever looks
// under the new stamp, or was refused.

// ErrStale refuses work for owners that are others by now. Nothing has changed.
var ErrStale = errors.New("the replicas of the partition have changed")

// TopologyUpdate is a topology on its way into the store.
type TopologyUpdate struct {
	Gained     []ring.Partition // of which this node has had nothing before
	Value      []byte           // of the register, as it is stored
	Version    uint64
	Generation uint64
	Epoch      uint64
	Placement  *ring.Placement

	ToReserve bool // the engine has refused it: see reserve.go
}

// waitForWriters returns when whoever holds a partition at this moment has let go of it.
func (p *partition) waitForWriters() {
	p.mu.Lock()
	defer p.mu.Unlock()
}

// applyTopology raises the fences of the partitions whose owners have changed and stores the
// topology.
func (r *Replica) applyTopology(w *Work) error {
	a := w.Adopt
	if a.ToReserve {
		return r.reserveTopology(a)
	}
	if r.isLeaving() {
		for part := range r.parts {
			r.parts[part].waitForWriters() // who stands in at this moment is done then
		}
	}
	for part := range ring.Partition(ring.Partitions) {
		p, stamp := &r.parts[part], a.Placement.Stamp(part)
		if p.fence.Load() >= stamp { // else it is of this change, or of one that is not stored yet
			continue
		}
		p.mu.Lock() // what has begun before is in the store then
		p.fence.Store(max(p.fence.Load(), stamp))
		p.fencedRoot.Store(r.Root(part))
		p.mu.Unlock()
	}
	if err := errors.Join(r.startVoting(a.Gained), r.unpersistUnindexedTrees()); err != nil {
		return err
	}
	r.voting.mu.Lock()
	defer r.voting.mu.Unlock()
	if a.Version <= r.voting.version {
		return nil
	}
	err := SaveTopology(r.store, a.Value, a.Generation != r.voting.generation)
	if err == nil && a.Epoch > 1 {
		err = InvalidatePlacement(r.store, a.Placement)
	}
	if err == nil {
		r.voting.version, r.voting.generation = a.Version, a.Generation
		growReserve(r.store, len(a.Value))
	}
	return err
}

// checkStamp refuses a result that was read while the owners changed: the partition may have been
// dropped.
func (r *Replica) checkStamp(w *Work) {
	if w.Result.Err == nil && w.Stamp < r.parts[w.Part].fence.Load() {
		w.Result.Err = ErrStale
	}
}

// SaveTopology stores the last value of the register that is known to be chosen, encoded. It is not
// durable before the next sync. What was voted in another line counts no more.
func SaveTopology(s Store, value []byte, isOtherLine bool) error {
	var b lsm.Batch
	b.Put(TopologyKey, value)
	if isOtherLine {
		b.Delete(VoteKey)
	}
	return s.Apply(&b)
}

// LoadTopology returns what SaveTopology has stored, nil if that is nothing.
func LoadTopology(s Store) ([]byte, error) {
	value, err := s.Get(nil, TopologyKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return nil, nil
	}
	return value, err
}

func DecodeTopology(v register.Value) (*ring.Topology, error) {
	t, err := ring.DecodeTopology(v.Data)
	if err == nil {
		t.Turn = v.Turn
	}
	return t, err
}
