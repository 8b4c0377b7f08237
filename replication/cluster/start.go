package cluster

import (
	"encoding/binary"
	"errors"
	"fmt"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/node"
	"kvd/replication/ring"
)

// A node starts with the topology in its store. If there is none, it uses the topology that it
// received when it joined, or else the bootstrap member list.
//
// The members agree on the topology through a replicated register (package register), so it is
// stored as a register.Value. Version 0 means that there is none.

// StoredCluster returns the ID of the cluster member that a database belongs to, and the last
// topology that this member stored. The topology is nil if the database belongs to no cluster, or
// was last opened by a version that stored no topology.
func StoredCluster(db *lsm.DB) (self ring.NodeID, t *ring.Topology, err error) {
	if node.CheckUnowned(db) == nil {
		return "", nil, nil
	}
	id, err := db.Get(replica.IdentityKey)
	if err != nil {
		return "", nil, err
	}
	known, err := loadKnown(db)
	if err != nil || known.Version == 0 {
		return ring.NodeID(id), nil, err
	}
	t, err = replica.DecodeTopology(known)
	return ring.NodeID(id), t, err
}

// loadKnown returns the latest register value that is stored in db, or the zero Value.
func loadKnown(db *lsm.DB) (register.Value, error) {
	if node.CheckUnowned(db) == nil {
		return register.Value{}, nil // not a member's database
	}
	b, err := replica.LoadTopology(replica.EngineStore{DB: db})
	if err != nil {
		return register.Value{}, err
	}
	// The reserve is a small record outside the engine that can be written even on a full disk. It
	// may hold a later topology; see replica.LoadReserved.
	later, err := replica.LoadReserved(replica.EngineStore{DB: db}, b)
	if later != nil {
		b = later
	}
	if err != nil || b == nil {
		return register.Value{}, err
	}
	return register.DecodeValue(b)
}

// firstTopology returns the register value and the topology with which the node starts.
func (o *Options) firstTopology(db *lsm.DB) (register.Value, *ring.Topology, error) {
	known, err := loadKnown(db)
	switch {
	case err != nil:
		return known, nil, err

	case known.Version > 0:
		// The node has stored a topology.

	case o.Topology != nil:
		if known, err = register.DecodeValue(o.Topology); err != nil {
			return known, nil, err
		}

	case o.Placement == nil:
		return known, nil, errors.New("the database belongs to no cluster, and the options " +
			"contain neither a placement nor a topology")

	case o.Placement.Epoch != 1:
		return known, nil, fmt.Errorf("a cluster is bootstrapped from a placement of epoch 1, "+
			"not %d", o.Placement.Epoch)

	default:
		first := ring.Bootstrap(o.Placement, clusterID(o.Authority, o.Placement, o.Policies),
			o.Buckets)
		first.Level = max(first.Level, o.level)
		// A node that has run before may belong to a cluster of version 1.2.
		if lacks(db, replica.IncarnationKey) {
			first.Level = max(first.Level, ring.AllowedLevel(o.Node.HoldsLevel))
		}
		first.Users = o.users
		first.Settings = o.settings
		first.Replicas = max(first.Replicas, o.Replicas)
		store := replica.EngineStore{DB: db}
		if err := replica.CheckLinearizableBuckets(store, first.Rules()); err != nil {
			return known, nil, err
		}
		known = topology.BootstrapValue(first)
	}
	t, err := replica.DecodeTopology(known)
	return known, t, err
}

// placeOf returns the placement that the node starts with.
func (o *Options) placeOf(t *ring.Topology) (*ring.Placement, error) {
	place, err := t.Placement()
	if err != nil {
		return nil, err
	}
	if m, ok := place.Member(o.Self); !ok || m.State == ring.Lost {
		return nil, fmt.Errorf("%s is not a member of the cluster", o.Self)
	}
	return place, nil
}

// recordMembers records in the store with which members the node starts. known is the result of
// firstTopology, and place is that of placeOf.
func (o *Options) recordMembers(store replica.EngineStore, known register.Value,
	place *ring.Placement) (err error) {
	switch {
	case place.Epoch > 1:
		// The epoch starts at 1, so the members have changed. No member list describes the store
		// any longer, even if it loses its topology.
		err = replica.InvalidatePlacement(store, place)
	case place.Epoch == 1 && o.Placement != nil:
		// The member list is binding until the first change.
		err = replica.ClaimPlacement(store, o.Placement)
	}

	// The node may stop before it stores the next topology, so it stores this one.
	isNewClusterOfOne := known.Version == 1 && len(place.Members) == 1
	if err == nil && (o.Topology != nil || isNewClusterOfOne) {
		err = replica.SaveTopology(store, known.AppendTo(nil), false) // false: the same generation
	}
	return err
}

// clusterID derives the ID of a cluster from its certificate authority, its initial placement and
// its conflict resolution policies.
func clusterID(authority uint64, p *ring.Placement, policies uint64) uint64 {
	b := binary.LittleEndian.AppendUint64(nil, authority)
	b = binary.LittleEndian.AppendUint64(b, p.Digest())
	if policies != 0 {
		b = binary.LittleEndian.AppendUint64(b, policies)
	}
	return ring.KeyHash(b)
}
