package topology_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node has committed its new disk ID, and is the only one that knows the result. The others must
// accept that topology from it, although they do not know its disk yet.
func TestTopologyWithNewDiskIsAcceptedFromItsNode(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	if err := s.ChangeMembers(s.Nodes[1], ring.Change{Do: ring.Pause}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	for _, n := range s.Nodes[1:] { // a report arrived first
		n.Do(func(c *sim.Core) {
			c.Env.Link("n1").Replaced = true
			topology.Inspect(c.Topology).SetDisk("n1", 99)
		})
	}
	s.Nodes[0].Do(func(c *sim.Core) {
		c.Env.Config.Disk = 99
		t, v := *c.Env.Topology, c.Env.Known
		t.Version, t.Epoch = v.Version+1, v.Version+1
		t.Members = append([]ring.Member{}, t.Members...)
		t.Members[0].Disk = c.Env.Config.Disk
		c.Topology.Manager.Learn(register.Value{Version: t.Version, Voters: v.Voters, Data: t.AppendTo(nil)})
	})
	s.RunFor(5 * time.Second)
	for _, n := range s.Nodes {
		if m, _ := n.Core.Env.Place.Member("n1"); m.Disk != 99 {
			t.Errorf("%s knows n1 with disk %d", n.ID, m.Disk)
		}
		if n.Core.Env.Link("n1").Replaced { // the node would ignore n1 until the next connection
			t.Errorf("%s treats the disk of n1 as replaced", n.ID)
		}
	}
}

// A node that lost its disk must sync with every other owner before its reads count. If one of
// those owners leaves, the node must still obtain the data that only that owner had.
func TestEmptyDiskDoesNotCountInQuorumDuringMove(t *testing.T) {
	e := sim.NewPartitionMove(t, 3, 10)
	lost, other := e.OtherOwners[0], e.OtherOwners[1]
	e.Net.Cut(lost.Name, other.Name)
	e.Net.Cut(e.OldOwner.Name, other.Name)
	e.Net.Cut(other.Name, e.OldOwner.Name)
	if _, err := e.Put(lost, e.Key(1), "new", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	lost.Crash()
	lost.Disk = e.NewDisk()
	e.Net.Heal()
	e.Net.Cut(e.OldOwner.Name, other.Name)
	e.Net.Cut(other.Name, e.OldOwner.Name)
	lost.Start()
	e.StartCopying()
	e.Until(20*time.Second, "the new owner has the data", e.IsStreamed)
	e.Phase(func(o *ring.Ownership) { o.Phase = ring.Switching })
	for _, n := range []*sim.Node{lost, other} { // disconnects the new owner before it repairs the others
		e.Net.Cut(n.Name, e.NewOwner.Name)
		e.Net.Cut(e.NewOwner.Name, n.Name)
	}
	for range 100 {
		a, err := e.Call(other, &wire.Op{Kind: wire.KindRead, Key: []byte(e.Key(1)), Level: ring.Quorum, Strict: true})
		if err == nil && (len(a.Values) != 1 || string(a.Values[0]) != "new") {
			t.Fatalf("a strict read misses what was acknowledged: %q", a.Values)
		}
		e.RunFor(100 * time.Millisecond)
	}
}

// A node with a new disk has only the initial member list until it receives a later topology. It
// must not accept writes meanwhile, because it may no longer own their partitions and would never
// hand them off.
func TestNewDiskWaitsForTheTopology(t *testing.T) {
	testform.Slow(t)
	for seed := range 2 {
		s := sim.ChangingCluster(t, 4, 4)
		s.RunFor(time.Duration(seed) * 37 * time.Millisecond)
		if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Replicas, Replicas: 3}); err != nil {
			t.Fatal(err)
		}
		s.RunFor(20 * time.Second)
		n := s.Nodes[3]
		n.Crash()
		n.Disk = s.NewDisk()
		n.Start()
		for range 500 {
			if n.Core.Env.Ready && n.Core.Env.Place.Epoch == 1 {
				t.Fatal("the node issues dots under the initial member list")
			}
			s.RunFor(100 * time.Microsecond)
		}
		s.RunFor(10 * time.Second)
		if !n.Core.Env.Ready || n.Core.Env.Place.Epoch == 1 {
			t.Fatal("the node never becomes ready")
		}
	}
}

// Before the first membership change, a new rebalance coordinator must not restore a lost disk ID
// from an outdated report. The node with the new disk would be treated as replaced, and stop.
func TestStaleReportDoesNotRestoreOldDiskID(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	old := s.Nodes[2].Disk.Number
	s.ReplaceDisk(s.Nodes[2])
	s.RunFor(10 * time.Second)
	s.Nodes[2].Paused = true
	for _, n := range s.Nodes[:2] {
		n.Do(func(c *sim.Core) {
			topology.Inspect(c.Topology).SetReport("n3", old) // as if no later report had arrived
			c.LinkChanged("n3", false)
			topology.Inspect(c.Topology).Evaluate()
		})
	}
	s.RunFor(2 * time.Second)
	for _, n := range s.Nodes[:2] {
		if m, _ := n.Core.Env.Place.Member("n3"); m.Disk != s.Nodes[2].Disk.Number {
			t.Errorf("%s knows n3 with disk %d, not %d", n.ID, m.Disk, s.Nodes[2].Disk.Number)
		}
	}
}

// A member of a static cluster that returns with --join must not be rejected because it is itself
// down.
func TestMemberRejoinsBeforeTheFirstChange(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n := s.Nodes[1]
	n.Crash()
	n.Disk = s.NewDisk()
	s.RunFor(2 * time.Second)
	rejoin := n.Joining()
	m, _ := s.Nodes[0].Core.Env.Place.Member(n.ID)
	rejoin.Addr = m.Addr
	s.Nodes[0].Do(func(c *sim.Core) { c.LinkChanged(n.ID, false) })
	if err := s.Nodes[0].Core.Topology.Manager.MayChange(rejoin); err != nil {
		t.Error(err)
	}
}

// Replicas acquire votes for linearizable keys even without a linearizable bucket. Other requests do
// not need them, so kvd health must not report a lost quorum.
func TestReplicaWithoutVotesStaysInItsQuorum(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n := s.Nodes[0]
	n.BeforeWork = func(w *replica.Work) time.Duration {
		if w.Job == replica.JobCompleteRecovery {
			return time.Hour
		}
		return 0
	}
	s.ReplaceDisk(n)
	s.RunFor(30 * time.Second)
	if n.Replica.CanVote(0) {
		t.Fatal("the replica has its vote")
	}
	if p := n.Core.Health().CatchUp; len(p.NoQuorum) > 0 {
		t.Errorf("it does not count in the quorum of %d partitions", len(p.NoQuorum))
	}
}
