package replica

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

// Every Work on a partition carries the partition epoch, which is the topology epoch in which the
// partition's replicas last changed. Applying a topology raises a fence in each changed partition,
// and Work with an earlier epoch is rejected from then on. A write for the previous replicas is
// therefore either rejected, or visible to every read in the new epoch.
//
// The topology describes the members and the owners of each partition. It is the value of a Paxos
// register, and each forced recovery starts a new generation of it; see voter.go.

// ErrStale rejects Work with an outdated partition epoch. The work has had no effect.
var ErrStale = errors.New("the replicas of the partition have changed")

// TopologyUpdate is the topology that ApplyTopology stores.
type TopologyUpdate struct {
	Gained     []ring.Partition // partitions that are new to this node; see acceptor.startVoting
	Value      []byte           // the encoded register value
	Version    uint64           // ring.Topology.Version, which increases with every change
	Generation uint64           // ring.Topology.Generation
	Epoch      uint64           // version of the last change that nodes must act on
	Placement  *ring.Placement
	Users      uint64 // version of the user policy that the topology names
}

// ApplyTopology returns the synced job that raises the fences of the partitions whose replicas have
// changed, and stores the topology.
func ApplyTopology(a *TopologyUpdate, done func(error)) *Work {
	run := func(r *Replica, _ *Work) error { return r.applyTopology(a) }
	return newJob(JobApplyTopology, run, done).synced()
}

func (r *Replica) applyTopology(a *TopologyUpdate) error {
	if r.objects.isLeaving() {
		r.objects.waitForWriters() // finish fallback writes in progress
	}

	for part := range ring.Partition(ring.Partitions) {
		p := &r.objects.parts[part]
		epoch := a.Placement.EpochOf(part)
		// A lower fence means that the replicas changed in this topology, or in an earlier one
		// that was never stored.
		if p.fence.Load() >= epoch {
			continue
		}
		p.mu.Lock() // waits for writes of the previous epoch
		p.fence.Store(max(p.fence.Load(), epoch))
		p.fencedRoot.Store(r.Root(part)) // see Replica.FencedRoot
		p.mu.Unlock()
	}

	// Enable voting in the new partitions, and invalidate the stored Merkle trees of partitions
	// whose tombstone index must be rebuilt. Both steps precede the topology in the WAL, so a crash
	// cannot keep it without them.
	err := errors.Join(r.acceptor.startVoting(a.Gained), r.trees.unpersistUnindexed())
	if err != nil {
		return err
	}
	return r.voter.storeTopology(a)
}

// SaveTopology stores the latest encoded register value that is known to be chosen. It is not
// durable until the next sync. If the value starts a new generation, the votes of the previous
// generation are deleted with it.
func SaveTopology(s Store, value []byte, isNewGeneration bool) error {
	var b lsm.Batch
	b.Put(TopologyKey, value)
	if isNewGeneration {
		b.Delete(VoteKey)
	}
	return applyMetadata(s, &b)
}

// LoadTopology returns the value that SaveTopology stored, or nil if there is none.
func LoadTopology(s Store) ([]byte, error) {
	value, err := s.Get(nil, TopologyKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return nil, nil
	}
	return value, err
}

// DecodeTopology decodes the topology in a register value, and gives it the version of that value.
func DecodeTopology(v register.Value) (*ring.Topology, error) {
	t, err := ring.DecodeTopology(v.Data)
	if err == nil {
		t.Version = v.Version
	}
	return t, err
}
