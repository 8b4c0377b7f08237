package sim

import (
	"fmt"
	"testing"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// PartitionMove is a scenario in which one partition moves from one node to another. The test
// commits each phase of the move (see ring.Ownership) itself, so it can inject a fault between any
// two.
type PartitionMove struct {
	*ScriptedCluster
	T                  *testing.T
	Part               ring.Partition
	OtherOwners        []*Node // owners before and after
	NewOwner, OldOwner *Node
}

// NewPartitionMove returns a four-node cluster in which three nodes store a partition with the
// given number of keys.
func NewPartitionMove(t *testing.T, keys, valueBytes int) *PartitionMove {
	m := NewScriptedCluster(t, 4, env.Switches{})
	e := &PartitionMove{ScriptedCluster: m, T: t, Part: ring.PartitionOf([]byte("{hot}"))}
	owners, others := m.Owners("{hot}")
	e.OtherOwners = owners[:2]
	e.OldOwner = owners[2]
	e.NewOwner = others[0]

	for i := range keys {
		value := make([]byte, valueBytes)
		for at := range value {
			value[at] = byte(i * at)
		}
		if _, err := m.Put(e.OtherOwners[0], e.Key(i), string(value), ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	return e
}

// Key returns the key number i of the partition.
func (e *PartitionMove) Key(i int) string { return fmt.Sprint("{hot}", i) }

// Phase commits a change to the ownership of the partition.
func (e *PartitionMove) Phase(change func(o *ring.Ownership)) {
	e.T.Helper()
	e.Change(e.T, func(part ring.Partition, o *ring.Ownership) {
		if part == e.Part {
			change(o)
		}
	})
}

// StartCopying commits the first phase of the move.
func (e *PartitionMove) StartCopying() {
	e.T.Helper()
	e.Phase(e.Copying)
}

// Copying is the change of ownership that StartCopying commits.
func (e *PartitionMove) Copying(o *ring.Ownership) {
	o.Phase = ring.Copying
	o.To = []ring.NodeID{e.OtherOwners[0].ID, e.OtherOwners[1].ID, e.NewOwner.ID}
}

// IsStreamed reports whether the new owner has received enough data to serve reads. That takes a
// quorum of the previous owners: here OldOwner and one of the others.
func (e *PartitionMove) IsStreamed() bool {
	c := e.NewOwner.Core
	hasStreamed := func(from *Node) bool { return c.Topology.Reports.HasStreamed(e.Part, from.ID) }
	if !e.NewOwner.Up || !hasStreamed(e.OldOwner) {
		return false
	}
	return hasStreamed(e.OtherOwners[0]) || hasStreamed(e.OtherOwners[1])
}

// Until runs the simulation until a condition holds.
func (e *PartitionMove) Until(limit time.Duration, what string, holds func() bool) {
	e.T.Helper()
	for end := e.Net.Now() + limit; !holds(); e.RunFor(time.Millisecond) {
		if e.Net.Now() > end {
			e.T.Fatalf("timed out after %v waiting until %s", limit, what)
		}
	}
}

// Holds returns the objects that n stores in the partition.
func (e *PartitionMove) Holds(n *Node) map[string]version.Object {
	all := map[string]version.Object{}
	it := n.Disk.Iter(replica.DataRange(e.Part))
	for it.Next() {
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			e.T.Fatal(err)
		}
		all[string(it.Key()[replica.DataHeadBytes:])] = o
	}
	return all
}
