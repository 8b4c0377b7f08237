package core_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// lossScene has a key of each kind in one partition. Their last writes are only on holders.
type lossScene struct {
	*sim.Cluster
	t               *testing.T
	tag             string
	holders, missed []*sim.Node
	version         uint64 // of the linearizable key
}

func (s *lossScene) plain() string  { return "plain/" + s.tag }
func (s *lossScene) atomic() string { return "atomic/" + s.tag }

func isVoter(n *sim.Node) bool {
	return slices.ContainsFunc(n.Core.Env.Known.Voters, func(v register.Voter) bool { return v.Node == n.ID })
}

// newLossScene writes the keys while all but a majority of their owners are down, and leaves those down. It chooses a
// partition in which that majority includes a majority of the voters only if losesVoters is set.
func newLossScene(t *testing.T, nodes, replicas int, losesVoters bool) *lossScene {
	s := &lossScene{Cluster: sim.AtomicCluster(t, nodes, replicas), t: t}
	for i := 0; ; i++ {
		s.tag = fmt.Sprintf("{%d}", i)
		owners, _ := s.Owners(s.plain())
		s.holders, s.missed = owners[:replicas/2+1], owners[replicas/2+1:]
		voters := 0
		for _, n := range s.holders {
			if isVoter(n) {
				voters++
			}
		}
		if (2*voters > len(s.Nodes[0].Core.Env.Known.Voters)) == losesVoters {
			break
		}
		if i > 1000 {
			t.Fatal("no partition has such owners")
		}
	}

	s.write("old")
	s.RunFor(time.Second)
	for _, n := range s.missed {
		n.Crash()
	}
	s.RunFor(time.Second)
	s.holders[0].Crash() // the next write is in a round that only the holders know
	s.holders[0].Start()
	s.RunFor(2 * time.Second)
	s.write("new")
	return s
}

func (s *lossScene) write(value string) {
	s.t.Helper()
	if _, err := s.Put(s.holders[0], s.plain(), value, ring.Quorum, true); err != nil {
		s.t.Fatal(err)
	}
	o, err := s.Change(s.holders[0], s.atomic(), wire.Change{Value: []byte(value)})
	if err != nil || o.Version <= s.version {
		s.t.Fatalf("version %d after %d: %v", o.Version, s.version, err)
	}
	s.version = o.Version
}

// lose replaces the disks of some nodes, and starts all that are down.
func (s *lossScene) lose(nodes ...*sim.Node) {
	for _, n := range nodes {
		n.Crash()
		n.Disk = s.NewDisk()
	}
	for _, n := range s.Nodes {
		if !n.Up && !n.Lost {
			n.Start()
		}
	}
}

// neverOutdated reads both keys through every node for a while.
func (s *lossScene) neverOutdated(d time.Duration) {
	s.t.Helper()
	for end := s.Net.Now() + d; s.Net.Now() < end; s.RunFor(50 * time.Millisecond) {
		for _, n := range s.Nodes {
			for _, key := range []string{s.plain(), s.atomic()} {
				if !n.Up {
					continue
				}
				a, err := s.Get(n, key, ring.Quorum)
				if err == nil && (len(a.Values) != 1 || string(a.Values[0]) != "new") {
					s.t.Fatalf("%s returns %q for %s", n.ID, a.Values, key)
				}
			}
		}
	}
}

func (s *lossScene) wantRefusals() {
	s.t.Helper()
	for _, n := range s.Nodes {
		if !n.Up {
			continue
		}
		_, scanErr := s.Scan(n, s.plain(), ring.Quorum, 10, false)
		errs := []error{scanErr}
		for _, key := range []string{s.plain(), s.atomic()} {
			_, readErr := s.Get(n, key, ring.Quorum)
			_, writeErr := s.Put(n, key, "refused", ring.Quorum, false)
			errs = append(errs, readErr, writeErr)
		}
		for i, err := range errs {
			if !errors.Is(err, wire.ErrLossNotAccepted) || n.Core.Health().Losses == 0 {
				s.t.Fatalf("request %d at %s: %v; health has %d losses", i, n.ID, err, n.Core.Health().Losses)
			}
		}
	}
}

func (s *lossScene) wantNoLoss() {
	s.t.Helper()
	for _, n := range s.Nodes {
		if n.Up && n.Core.Health().Losses > 0 {
			s.t.Fatalf("%s reports %d losses", n.ID, n.Core.Health().Losses)
		}
	}
}

func (s *lossScene) awaitHealth() {
	s.t.Helper()
	s.Until(s.t, "the nodes are healthy", func() bool {
		s.RunFor(10 * time.Millisecond)
		return !slices.ContainsFunc(s.Nodes, func(n *sim.Node) bool {
			h := n.Core.Health()
			return h.Starting || h.CatchUp.Missing > 0 || h.VoteLost || h.VotersChanging
		})
	})
}

func testLossOfMajority(t *testing.T, nodes, replicas int, losesVoters bool) {
	s := newLossScene(t, nodes, replicas, losesVoters)
	s.lose(s.holders...)
	s.neverOutdated(4 * time.Second)
	s.wantRefusals()
	sloppy := &wire.Op{Kind: wire.KindRead, Key: []byte(s.plain()), Level: ring.Quorum, Sloppy: true}
	s.Until(t, "a sloppy read succeeds", func() bool {
		_, err := s.Call(s.holders[0], sloppy)
		s.RunFor(100 * time.Millisecond)
		return err == nil
	})

	for _, n := range s.Nodes {
		n.Crash()
	}
	s.lose()
	s.neverOutdated(3 * time.Second)
	s.wantRefusals()

	if err := s.AcceptLoss(); err != nil {
		t.Fatal(err)
	}
	s.awaitHealth()
	s.wantNoLoss()
	s.write("accepted")
	s.WantValue(t, s.Nodes[0], s.plain(), "accepted")
}

func TestLostMajorityFailsUntilAccepted(t *testing.T) { testLossOfMajority(t, 5, 3, false) }

func TestLostMajorityOfVotersFailsUntilRecovered(t *testing.T) {
	testform.Slow(t)
	testLossOfMajority(t, 3, 3, true)
}

func TestLostMajorityAtEachReplicationFactor(t *testing.T) {
	testform.Slow(t)
	for _, x := range []struct {
		nodes, replicas int
		losesVoters     bool
	}{{3, 1, false}, {3, 2, true}, {5, 2, false}, {5, 3, true}, {5, 5, false}, {9, 3, false}, {9, 5, true}} {
		t.Run(fmt.Sprint(x), func(t *testing.T) { testLossOfMajority(t, x.nodes, x.replicas, x.losesVoters) })
	}
}

func TestLossSparesOtherPartitionsAndCaches(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 5, 3, false)
	s.lose()
	s.RunFor(3 * time.Second)
	for _, c := range []ring.Change{{Do: ring.Bucket, Bucket: "cache", Rule: "linearizable"},
		{Do: ring.Configure, Settings: ring.Settings{ring.CacheSetting("cache"): ring.Cache{}.String()}}} {
		if err := s.ChangeMembers(s.holders[0], c); err != nil {
			t.Fatal(err)
		}
	}
	s.lose(s.holders...)
	s.RunFor(10 * time.Second)
	s.wantRefusals()
	keys := []string{"cache/" + s.tag}
	for i := range 50 {
		owners, _ := s.Owners(fmt.Sprintf("{%d}", i))
		if !slices.Contains(owners, s.holders[0]) || !slices.Contains(owners, s.holders[1]) {
			keys = append(keys, fmt.Sprintf("plain/{%d}", i), fmt.Sprintf("atomic/{%d}", i))
		}
	}
	for _, key := range keys {
		if _, err := s.Put(s.holders[0], key, "v", ring.Quorum, false); err != nil {
			t.Fatal(key, err)
		}
		s.WantValue(t, s.holders[1], key, "v")
	}
}

// The first new disk is recorded, but the other holder is down, and returns empty.
func TestSecondDiskIsLostBeforeTheFirstHasCaughtUp(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 5, 3, false)
	s.holders[1].Crash()
	s.holders[1].Lost = true
	s.lose(s.holders[0])
	s.RunFor(5 * time.Second)
	s.wantNoLoss()
	s.holders[1].Lost = false
	s.lose(s.holders[1])
	s.neverOutdated(3 * time.Second)
	s.wantRefusals()
}

func TestDeathBesideNewDiskNeedsAcceptance(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 5, 3, false)
	s.holders[1].Crash()
	s.holders[1].Lost = true
	s.lose(s.holders[0])
	s.RunFor(5 * time.Second)
	remove := ring.Change{Do: ring.Remove, Node: s.holders[1].ID, Dead: true}
	if err := s.ChangeMembers(s.missed[0], remove); !errors.Is(wire.Cause(err), wire.ErrDataLoss) {
		t.Fatalf("without the acceptance: %v", err)
	}
	remove.AcceptLoss = true
	if err := s.ChangeMembers(s.missed[0], remove); err != nil {
		t.Fatal(err)
	}
	s.RunFor(10 * time.Second)
	s.wantNoLoss()
	s.write("accepted")
}

func TestNewDiskBesideDeadMemberIsALoss(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 5, 3, false)
	s.holders[1].Crash()
	s.holders[1].Lost = true
	s.holders[0].Crash()
	s.missed[0].Start()
	s.RunFor(3 * time.Second)
	remove := ring.Change{Do: ring.Remove, Node: s.holders[1].ID, Dead: true}
	if err := s.ChangeMembers(s.missed[0], remove); err != nil {
		t.Fatal(err)
	}
	s.lose(s.holders[0])
	s.neverOutdated(5 * time.Second)
	s.wantRefusals()
}

// Two of five replicas are lost, and the third that has the write is down.
func TestNewDisksDoNotVouchForEachOther(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 5, 5, false)
	s.holders[2].Crash()
	s.holders[2].Lost = true
	s.lose(s.holders[:2]...)
	s.RunFor(11 * time.Second)
	for _, n := range s.holders[:2] {
		if n.Core.Repair.CatchUp.ReadsCount(ring.PartitionOf([]byte(s.plain()))) {
			t.Fatalf("%s counts toward a quorum", n.ID)
		}
	}
	s.holders[2].Lost = false
	s.lose()
	s.awaitHealth()
	s.wantNoLoss()
	s.WantValue(t, s.missed[0], s.plain(), "new")
}

// The outgoing owner has a new disk, and cannot reach the only other one with the write. Its successor would copy from
// it and from the owner that has missed the write.
func TestNewDiskHandsOverNoPartitionThatItLacks(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 5, 3, false)
	outgoing, part := s.holders[1], ring.PartitionOf([]byte(s.plain()))
	s.lose(outgoing)
	s.Until(t, "its acceptor votes, without which it streams nothing", func() bool {
		return outgoing.Replica.CanVote(part)
	})
	s.Net.Cut(outgoing.Name, s.holders[0].Name)
	s.Net.Cut(s.holders[0].Name, outgoing.Name)
	if outgoing.Core.Repair.CatchUp.ReadsCount(part) {
		t.Fatal("the new disk has caught up already")
	}
	s.RunFor(12 * time.Second)
	if err := s.ChangeMembers(s.missed[0], ring.Change{Do: ring.Drain, Node: outgoing.ID}); err != nil {
		t.Fatal(err)
	}
	hasMoved := func() bool { return !s.missed[0].Core.Env.Place.Owns(outgoing.ID, part) }
	if s.RunAtMost(15*time.Second, hasMoved) {
		t.Fatal("the partition has moved")
	}
	s.HealNetwork()
	s.Until(t, "the partition moves", hasMoved)
	s.wantNoLoss()
	s.WantValue(t, s.missed[0], s.plain(), "new")
}

// A staying owner has a new disk. If it counted as a source, and the outgoing owner were declared dead after it has
// caught up, the successor would go on with what it has from the empty disk and from the owner that missed the write.
func TestNewDiskIsNoSourceOfAMove(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 4, 3, false)
	outgoing, emptied, part := s.holders[0], s.holders[1], ring.PartitionOf([]byte(s.plain()))
	_, others := s.Owners(s.plain())
	s.lose(emptied)
	s.Until(t, "its acceptor votes, without which it streams nothing", func() bool {
		return emptied.Replica.CanVote(part)
	})
	s.Net.Cut(emptied.Name, outgoing.Name)
	s.Net.Cut(outgoing.Name, emptied.Name)
	s.RunFor(12 * time.Second)
	if emptied.Core.Repair.CatchUp.ReadsCount(part) {
		t.Fatal("the new disk has caught up already")
	}
	if err := s.ChangeMembers(others[0], ring.Change{Do: ring.Drain, Node: outgoing.ID}); err != nil {
		t.Fatal(err)
	}
	s.Until(t, "the partition moves, with the other owner as a source", func() bool {
		s.RunFor(10 * time.Millisecond)
		for p := range ring.Partition(ring.Partitions) {
			move := others[0].Core.Env.Place.Move(p)
			isCopying := move != nil && move.Phase == ring.Copying && move.Stays(emptied.ID)
			if isCopying && others[0].Core.Topology.Reports.HasStreamed(p, emptied.ID) &&
				!emptied.Core.Repair.CatchUp.ReadsCount(p) {
				t.Fatalf("the successor has copied partition %d from the new disk", p)
			}
		}
		return !others[0].Core.Env.Place.Owns(outgoing.ID, part)
	})
}

// The owner that leaves may have had an empty disk when it was copied, so that only its successor has a write.
func TestNewDiskAwaitsTheSuccessorOfAnOwner(t *testing.T) {
	testform.Slow(t)
	s := newLossScene(t, 5, 3, false)
	outgoing, emptied, part := s.holders[0], s.holders[1], ring.PartitionOf([]byte(s.plain()))
	_, others := s.Owners(s.plain())
	far := others[0]
	if far.ID == far.Core.Topology.Rebalancer.Coordinator() {
		far = others[1]
	}
	s.lose(emptied)
	s.Net.Cut(emptied.Name, far.Name) // so that it keeps catching up on other partitions
	s.Net.Cut(far.Name, emptied.Name)
	s.Until(t, "the new disk is recorded", emptied.Core.Env.OnRecordedDisk)
	counts := func() bool { return emptied.Core.Repair.CatchUp.ReadsCount(part) }
	s.Until(t, "it has copied the partition", counts)
	if err := s.ChangeMembers(s.missed[0], ring.Change{Do: ring.Drain, Node: outgoing.ID}); err != nil {
		t.Fatal(err)
	}
	s.Until(t, "the partition moves", func() bool { return !emptied.Core.Env.Place.Owns(outgoing.ID, part) })
	if !emptied.Core.Env.StartedEmpty || counts() {
		t.Errorf("the new disk counts without the successor's data; catching up: %v", emptied.Core.Env.StartedEmpty)
	}
	s.HealNetwork()
	s.Until(t, "it counts", counts)
}

func TestLostMajorityBelowTheFeatureLevelServesAsBefore(t *testing.T) {
	s := sim.New(t, 1, func(c *sim.Setup) { *c = sim.Setup{Nodes: 3, Replicas: 1, Moves: true} })
	s.Known = topology.BootstrapValue(ring.Bootstrap(s.Place, sim.ClusterID, ""))
	for _, n := range s.Nodes {
		n.Crash()
		n.Disk = s.NewDisk()
		n.HoldsLevel = true
	}
	for _, n := range s.Nodes {
		n.Start()
	}
	s.RunFor(5 * time.Second)
	owners, _ := s.Owners("k")
	s.ReplaceDisk(owners[0])
	s.RunFor(5 * time.Second)
	s.WantValue(t, s.Nodes[0], "k", "")
	if h := owners[0].Core.Health(); h.Losses > 0 || h.LostPartitions == 0 {
		t.Errorf("%d losses, and %d lost partitions", h.Losses, h.LostPartitions)
	}
}

func TestDisksLostOneAfterAnotherNeedNoOperator(t *testing.T) {
	testform.Slow(t)
	for _, x := range [][2]int{{3, 3}, {3, 2}, {5, 3}} {
		s := newLossScene(t, x[0], x[1], x[0] == 3)
		s.lose()
		for _, n := range s.Nodes {
			s.lose(n)
			s.awaitHealth()
			s.wantNoLoss()
		}
		s.WantValue(t, s.Nodes[0], s.plain(), "new")
		s.WantValue(t, s.Nodes[0], s.atomic(), "new")
	}
}
