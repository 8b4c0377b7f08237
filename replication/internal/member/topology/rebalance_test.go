package topology_test

import (
	"slices"
	"strings"
	"testing"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// Nodes that have stored a later topology must keep serving the partitions that have not moved.
func TestUnmovedPartitionsAreServed(t *testing.T) {
	m := sim.NewScriptedCluster(t, 4, env.Switches{})
	moved := ring.PartitionOf([]byte("moved"))
	m.Change(t, func(part ring.Partition, o *ring.Ownership) {
		if part == moved {
			o.From = slices.Clone(o.From)
			slices.Reverse(o.From)
		}
	})
	for _, key := range []string{"moved", "stayed"} {
		if _, err := m.Put(m.Nodes[0], key, "v", ring.All, true); err != nil {
			t.Errorf("a write of %s: %v", key, err)
		}
		if _, err := m.Get(m.Nodes[3], key, ring.All); err != nil {
			t.Errorf("a read of %s: %v", key, err)
		}
	}
}

// A node that has lost its topology must not start from a member list on data whose owners have
// changed, because it would assume the original ownership.
func TestStaticMemberListIsRejectedAfterOwnershipChange(t *testing.T) {
	m := sim.NewScriptedCluster(t, 3, env.Switches{})
	list := m.Place
	n := m.Nodes[0]
	if err := replica.ClaimPlacement(n.Disk, list); err != nil {
		t.Fatal(err)
	}
	m.Change(t, func(part ring.Partition, o *ring.Ownership) {
		if part == 0 {
			o.From = slices.Clone(o.From)
			slices.Reverse(o.From)
		}
	})
	err := replica.ClaimPlacement(n.Disk, list)
	if err == nil || !strings.Contains(err.Error(), "that a later version has changed") {
		t.Errorf("the static member list is accepted after a change of the owners: %v", err)
	}
}

// A voter of a recovered cluster that stores a topology late, because its disk was full, must keep
// its promises. They do not belong to the previous generation.
func TestVotesSurviveFullDisk(t *testing.T) {
	m := sim.NewScriptedCluster(t, 3, env.Switches{})
	reverse := func(_ ring.Partition, o *ring.Ownership) {
		o.From = slices.Clone(o.From)
		slices.Reverse(o.From)
	}
	m.Topology.Generation = 7
	for _, n := range m.Nodes {
		n.Core.Env.Topology.Generation = 7
	}
	m.Change(t, reverse)
	n := m.Nodes[0]
	if err := replica.SaveVotes(n.Disk, n.Disk.Number, &register.Record{}); err != nil {
		t.Fatal(err)
	}
	n.Disk.Full = true
	m.Change(t, reverse)
	n.Disk.Full = false
	m.RunFor(2 * topology.StorePause)
	if n.Core.Env.Stored != m.Topology.Epoch {
		t.Fatalf("epoch %d is stored, %d is in force", n.Core.Env.Stored, m.Topology.Epoch)
	}
	if _, err := n.Disk.Get(nil, replica.VoteKey); err != nil {
		t.Errorf("the votes are gone: %v", err)
	}
}

// If the store handles the second of two topology changes first, it must also fence the partitions
// of the first before the node reports the second as stored.
func TestSecondChangeIsStoredFirst(t *testing.T) {
	e := sim.NewPartitionMove(t, 1, 10)
	n := e.OtherOwners[0]
	before := e.Place.EpochOf(e.Part)
	var adopt []*replica.Work
	for range 2 {
		e.Decide(t, func(part ring.Partition, o *ring.Ownership) {
			if len(adopt) == 0 && part == e.Part || len(adopt) == 1 && part == e.Part+1 {
				o.From = slices.Clone(o.From)
				slices.Reverse(o.From)
			}
		})
		n.Core.Env.Now = n.Instant()
		if err := n.Core.Topology.Manager.ApplyTopology(e.Value()); err != nil {
			t.Fatal(err)
		}
		for _, f := range n.Core.Env.Effects {
			if f.Kind == env.EffectWork && f.Work.Job == replica.JobApplyTopology {
				adopt = append(adopt, f.Work)
			}
		}
		n.Core.Env.Effects = n.Core.Env.Effects[:0]
	}
	n.Replica.Do(adopt[1])
	late := &replica.Work{Kind: replica.WorkUpdate, Part: e.Part, Epoch: before, Key: []byte(e.Key(1)),
		Value: []byte("late")}
	if n.Replica.Do(late); late.Result.Err != replica.ErrStale {
		t.Errorf("epoch %d is stored, but a write for the owners of epoch %d is accepted: %v",
			n.Core.Env.Place.Epoch, before, late.Result.Err)
	}
}
