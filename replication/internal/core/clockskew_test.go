package core_test

import (
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestWritesWithTTLWorkWithinASecondOfARestart(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	if err := s.PutFor(s.Nodes[0], "first", time.Minute); err != nil {
		t.Fatal(err)
	}
	for _, n := range s.Nodes {
		n.Crash()
		s.RunFor(3 * time.Second)
		n.Start()
		s.Until(t, "a plain write works", func() bool {
			_, err := s.Put(n, "plain", "v", ring.Quorum, true)
			return err == nil
		})
		began := s.Net.Now()
		if err := s.PutFor(n, "k", time.Minute); err != nil || s.Net.Now()-began > 500*time.Millisecond {
			t.Errorf("%s, after %v: %v", n.ID, s.Net.Now()-began, err)
		}
	}
}

// withStandby returns a cluster of one data node and one standby node.
func withStandby(t *testing.T) (s *sim.Cluster, dataNode, standby *sim.Node) {
	t.Helper()
	s = sim.ChangingCluster(t, 1, 1)
	dataNode, standby = s.Nodes[0], s.AddSpare("n2")
	first := ring.Bootstrap(s.Place, sim.ClusterID, "")
	first.Replicas = 3 // as in a cluster that was started with one node
	dataNode.Crash()
	s.Known, dataNode.Disk = topology.BootstrapValue(first), s.NewDisk()
	dataNode.Start()
	s.RunFor(5 * time.Second)
	err := s.Join(standby, dataNode)
	s.RunFor(10 * time.Second)
	if m, _ := dataNode.Core.Env.Place.Member(standby.ID); err != nil || m.State != ring.Full ||
		dataNode.Core.Env.Place.HoldsData(standby.ID) {
		t.Fatalf("%s is no standby node: %v", standby.ID, err)
	}
	return s, dataNode, standby
}

func TestValuesExpireWhileAStandbyNodeIsDown(t *testing.T) {
	s, dataNode, standby := withStandby(t)
	standby.Crash()
	for _, key := range []string{"first", "after a restart"} {
		dataNode.Crash()
		dataNode.Start()
		s.RunFor(time.Second)
		if err := s.PutFor(dataNode, key, time.Minute); err != nil {
			t.Fatalf("%s: %v", key, err)
		}
	}
	s.RunFor(4 * time.Minute)
	if _, full, _ := s.CountStored(); full != 0 {
		t.Errorf("%d expired values are not purged", full)
	}
}

func TestClockOfAStandbyNodeIsIgnored(t *testing.T) {
	s, dataNode, standby := withStandby(t)
	standby.Clock = time.Hour
	if err := s.PutFor(dataNode, "k", time.Minute); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	if err := s.PutFor(dataNode, "k2", time.Minute); err != nil {
		t.Error(err)
	}
	if a, err := s.Get(standby, "k", ring.One); err != nil || len(a.Values) != 1 {
		t.Errorf("the standby node reads %q, %v", a.Values, err)
	}
}

func TestNodeWithAWrongClockReadsByTheTimeOfItsPeers(t *testing.T) {
	testform.Slow(t)
	for _, skew := range []time.Duration{time.Hour, -time.Hour} {
		s := sim.ChangingCluster(t, 3, 3)
		if err := s.PutFor(s.Nodes[0], "k", time.Minute); err != nil {
			t.Fatal(err)
		}
		off := s.Nodes[1]
		s.RunFor(time.Second)
		off.Clock = skew
		for _, want := range []int{1, 0} {
			a, err := s.Get(off, "k", ring.Quorum)
			page, scanErr := s.Scan(off, "k", ring.Quorum, 10, true)
			if err := errors.Join(err, scanErr); err != nil || len(a.Values) != want || len(page) != want {
				t.Errorf("clock %v off: get finds %d, scan %d, want %d: %v", skew, len(a.Values), len(page), want, err)
			}
			s.RunFor(time.Minute)
		}
	}
}

func TestLeaderWithAFastClockServesUnexpiredValues(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	op := &wire.Op{Kind: wire.KindChange, Key: []byte("atomic/k"), Make: wire.Change{Value: []byte("7")}, TTL: 60_000}
	if _, err := s.CallRaw(s.Nodes[0], op); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	for _, off := range s.Nodes { // one of them is the leader
		off.Clock = time.Hour
		if a, err := s.Get(off, "atomic/k", ring.Quorum); err != nil || len(a.Values) != 1 {
			t.Errorf("the clock of %s is ahead: %q, %v", off.ID, a.Values, err)
		}
		off.Clock = 0
		s.RunFor(env.ClockEvery + time.Second)
	}
}

func TestLeaderWithASlowClockServesNoExpiredValue(t *testing.T) {
	testform.Slow(t)
	for i := range 3 { // one of them is the leader
		s := sim.AtomicCluster(t, 3, 3)
		op := &wire.Op{Kind: wire.KindChange, Key: []byte("atomic/k"), Make: wire.Change{Value: []byte("7")}, TTL: 5000}
		if _, err := s.CallRaw(s.Nodes[0], op); err != nil {
			t.Fatal(err)
		}
		s.RunFor(time.Second)
		s.Nodes[i].Clock = -time.Hour
		s.RunFor(10 * time.Second)
		a, err := s.Get(s.Nodes[(i+1)%3], "atomic/k", ring.Quorum)
		if len(a.Values) > 0 || err != nil {
			t.Errorf("the clock of %s is behind: %q, %v", s.Nodes[i].ID, a.Values, err)
		}
	}
}

// A node with a wrong clock refused every write with a TTL, but remained the leader of its partitions.
func TestOneWrongClockFailsNoWriteWithATTL(t *testing.T) {
	testform.Slow(t)
	for _, skew := range []time.Duration{2 * time.Second, -2 * time.Second, time.Hour, -time.Hour} {
		s := sim.AtomicCluster(t, 3, 3)
		if err := s.PutFor(s.Nodes[0], "first", time.Minute); err != nil {
			t.Fatal(err)
		}
		owners, _ := s.Owners("atomic/{t}")
		off := owners[0]
		off.Clock = skew
		keys := []string{"{t}siblings", "atomic/{t}ttl", "atomic/{t}absolute", "atomic/{t}txn"}
		txn := fixture.CommitWrites("v", keys[3], "atomic/{t}other")
		txn.Txn.Writes[0].TTL = 3000
		ends := s.Net.Now() + 3*time.Second
		for _, op := range []*wire.Op{txn,
			{Kind: wire.KindWrite, Key: []byte(keys[0]), Value: []byte("v"), TTL: 3000},
			{Kind: wire.KindWrite, Key: []byte(keys[1]), Value: []byte("v"), TTL: 3000},
			{Kind: wire.KindWrite, Key: []byte(keys[2]), Value: []byte("v"),
				Expires: uint64(fixture.WallMillis + ends.Milliseconds())},
		} {
			if _, err := s.CallRaw(off, op); err != nil {
				t.Errorf("clock %v off: write of %s: %v", skew, op.Key, err)
			}
		}
		for _, want := range []int{1, 0} {
			s.RunFor(ends + time.Duration(1-2*want)*700*time.Millisecond - s.Net.Now())
			for _, key := range keys {
				for _, n := range owners {
					if a, err := s.Get(n, key, ring.Quorum); err != nil || len(a.Values) != want {
						t.Errorf("clock %v off: %s reads %q of %s: %v", skew, n.ID, a.Values, key, err)
					}
				}
			}
		}
	}
}

// expectValueAfterJump sets the given clocks ahead, far beyond the TTL of a value, and corrects them
// long after the grace period.
func expectValueAfterJump(t *testing.T, s *sim.Cluster, ahead []*sim.Node, restarts bool) {
	t.Helper()
	if err := s.PutFor(s.Nodes[0], "k", time.Hour); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	for _, n := range ahead {
		n.Clock = 48 * time.Hour
		if restarts {
			n.Crash()
			n.Start()
		}
	}
	s.RunFor(3 * time.Minute)
	for _, n := range ahead {
		n.Clock = 0
	}
	s.RunFor(2 * env.ClockEvery)
	if a, err := s.Get(s.Nodes[0], "k", ring.All); err != nil || len(a.Values) != 1 {
		t.Errorf("after the clocks are corrected: %q, %v", a.Values, err)
	}
}

func TestJumpOfAllClocksPurgesNothing(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 3, 3)
	expectValueAfterJump(t, s, s.Nodes, false)
}

// The data node restarts, so it cannot notice the jump by itself.
func TestStandbyNodeWithACorrectClockPreventsAPurge(t *testing.T) {
	s, dataNode, _ := withStandby(t)
	expectValueAfterJump(t, s, []*sim.Node{dataNode}, true)
}

// To a machine that resumes, all clocks have jumped. It took its old readings for the majority's time.
func TestValueWrittenAfterASuspensionDoesNotExpireEarly(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	if err := s.PutFor(s.Nodes[0], "first", time.Minute); err != nil {
		t.Fatal(err)
	}
	s.RunFor(2 * time.Second)
	for _, n := range s.Nodes {
		n.Clock = 5 * time.Minute
	}
	owners, _ := s.Owners("k")
	if err := s.PutFor(owners[0], "k", time.Minute); err != nil {
		t.Fatal(err)
	}
	s.RunFor(2 * time.Second)
	if a, err := s.Get(s.Nodes[1], "k", ring.Quorum); err != nil || len(a.Values) != 1 {
		t.Errorf("got %q, %v", a.Values, err)
	}
}

// The node cannot judge its own clock, but a majority agrees with the median. It panicked.
func TestTTLIsAcceptedWhileOnlyTheOwnClockIsUndecided(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	if err := s.PutFor(s.Nodes[0], "first", time.Minute); err != nil {
		t.Fatal(err)
	}
	s.Nodes[0].Clock, s.Nodes[1].Clock = -1400*time.Millisecond, -600*time.Millisecond
	s.Nodes[4].Crash()
	s.Nodes[0].Crash()
	s.RunFor(time.Second)
	s.Nodes[0].Start()
	s.RunFor(12 * time.Second)
	if err := s.PutFor(s.Nodes[0], "k", time.Minute); err != nil {
		t.Error(err)
	}
}
