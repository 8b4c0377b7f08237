package quorum_test

import (
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

func mustCall(t *testing.T, s *sim.Cluster, n *sim.Node, op *wire.Op) wire.Response {
	t.Helper()
	a, err := s.Call(n, op)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func readExpiry(t *testing.T, s *sim.Cluster, n *sim.Node) wire.Response {
	t.Helper()
	return mustCall(t, s, n, &wire.Op{Kind: wire.KindRead, Key: []byte("k"), TellExpiry: true})
}

func expiryChange(read wire.Response, ttl time.Duration) *wire.Op {
	return &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), OnlyExpiry: true, HasContext: true,
		Context: read.Context, TTL: uint64(ttl.Milliseconds()), Durability: lsm.Sync}
}

func storedAt(n *sim.Node) version.Object {
	return n.Disk.Live.Object(ring.PartitionOf([]byte("k")), []byte("k"))
}

func TestExpiryChangeUndoesNoWrite(t *testing.T) {
	testform.Slow(t)
	for variant := range 16 {
		isLWW, isDelete, hasContext, isChangeFirst := variant&1 != 0, variant&2 != 0, variant&4 != 0, variant&8 != 0
		s := sim.QuietCluster(t, 3, env.Switches{})
		s.Setup.LWW = isLWW
		a, b := s.Nodes[0], s.Nodes[1]
		if err := s.PutFor(a, "k", time.Hour); err != nil {
			t.Fatal(err)
		}

		read := readExpiry(t, s, a)
		write := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: isDelete, HasContext: hasContext,
			Context: read.Context}
		if !isDelete {
			write.Value = []byte("new")
		}
		ops := []*wire.Op{write, expiryChange(read, 2*time.Hour)}
		if isChangeFirst {
			ops[0], ops[1] = ops[1], ops[0]
		}
		mustCall(t, s, a, ops[0])
		mustCall(t, s, b, ops[1])
		s.WantValue(t, s.Nodes[2], "k", string(write.Value))
		if after := readExpiry(t, s, a); !isDelete && after.Expires[0] != 0 {
			t.Errorf("variant %d: the new value has the expiry that was meant for the old one", variant)
		}
	}
}

// The coordinator has missed an earlier change, whose timestamp is ahead of its clock.
func TestLaterExpiryChangeWinsWhateverTheClocks(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	owners, _ := s.Owners("k")
	lagging := owners[2]
	lagging.Clock = -500 * time.Millisecond
	if _, err := s.Put(owners[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}

	first := expiryChange(readExpiry(t, s, owners[0]), time.Hour)
	s.RunFor(10 * time.Millisecond)
	s.Net.Cut(owners[0].Name, lagging.Name)
	mustCall(t, s, owners[0], first)
	read := mustCall(t, s, owners[0], &wire.Op{Kind: wire.KindRead, Key: []byte("k"), Level: ring.One})
	if storedAt(lagging).LastExpiryChange() != 0 {
		t.Fatal("the replica does not lag")
	}

	mustCall(t, s, lagging, expiryChange(read, 0))
	s.Heal()
	s.RunFor(time.Minute)
	for _, n := range owners {
		if o := storedAt(n); len(o.Siblings) != 1 || o.Siblings[0].Expires != 0 {
			t.Errorf("%s has %+v", n.ID, o)
		}
	}
}

func TestExpiryChangeRevivesNoValue(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := s.Nodes[0]
	if err := s.PutFor(n, "k", time.Second); err != nil {
		t.Fatal(err)
	}
	read := readExpiry(t, s, n)
	s.RunFor(2 * time.Second)
	if _, err := s.Call(n, expiryChange(read, time.Hour)); !errors.Is(err, lsm.ErrNotFound) {
		t.Errorf("the change returns %v", err)
	}
	s.WantValue(t, n, "k", "")
}

// The replica that has missed the extension purges the value at its old expiry time.
func TestExtensionReachesAReplicaThatHasPurgedTheValue(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{})
	a, b, cutOff := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	if err := s.PutFor(a, "k", time.Minute); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	separate(s, a, cutOff)
	separate(s, b, cutOff)
	mustCall(t, s, a, expiryChange(readExpiry(t, s, a), 30*time.Minute))
	s.RunAtMost(15*time.Minute, func() bool { return storedAt(cutOff).Deleted() })
	if !storedAt(cutOff).Deleted() {
		t.Fatal("the replica has not purged the value")
	}

	s.Heal()
	s.RunFor(time.Minute)
	if v := storedAt(cutOff).Values(); len(v) != 1 || string(v[0].Value) != "value of k" {
		t.Fatalf("the replica has %+v", storedAt(cutOff))
	}
	if indexed, _, _ := s.CountStored(); indexed != 3 {
		t.Errorf("the expiry indexes have %d entries", indexed)
	}
}

// The owner that has returned lacks the value, and the two others are down.
func TestSloppyExpiryChangeFindsAValueOnFallbackReplicas(t *testing.T) {
	s := sim.QuietCluster(t, 5, withoutBackgroundRepair)
	owners, others := s.Owners("k")
	for _, n := range owners {
		n.Crash()
	}
	s.RunFor(20 * time.Second)
	mustCall(t, s, others[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), Sloppy: true})
	owners[0].Start()
	s.RunFor(20 * time.Second)

	// The read through a fallback replica has not yet repaired the owner.
	clock := storedAt(others[0]).Clock
	cluster := owners[0].Core.Env.Config.Cluster
	context := version.EncodeContext(clock, storedAt(others[0]).MaxStamp(), cluster, []byte("k"))
	if len(clock) == 0 || len(storedAt(owners[0]).Clock) > 0 {
		t.Fatal("the value is not only on the fallback replicas")
	}
	change := expiryChange(wire.Response{Context: context}, time.Hour)
	change.Sloppy = true
	mustCall(t, s, owners[0], change)
	if v := storedAt(owners[0]).Values(); len(v) != 1 || v[0].Expires == 0 {
		t.Errorf("the owner has %+v", v)
	}
}
