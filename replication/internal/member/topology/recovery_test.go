package topology_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// With three of five voters lost, reads and writes continue, but the membership cannot change.
// After the recovery, the remaining nodes take over the partitions, and nodes can join and leave
// again.
func TestRecoverCluster(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 7, 5)
	for i := range 100 {
		if _, err := s.Put(s.Nodes[i%7], fmt.Sprintf("k%d", i), "v", ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	dead, left := s.LoseVoters(3, false)
	s.RunFor(15 * time.Second)
	if _, err := s.Get(left[0], "k1", ring.One); err != nil {
		t.Errorf("a read: %v", err)
	}
	err := s.ChangeMembers(left[0], ring.Change{Do: ring.Remove, Node: dead[0], Dead: true})
	if err != ring.ErrNoMajority {
		t.Errorf("a change: %v", err)
	}
	change := ring.Change{Lost: dead, AcceptLoss: true}
	r, err := s.Recover(left[1], change)
	if err != nil {
		t.Fatal(err)
	}
	if len(r.Voters) != 3 {
		t.Errorf("voters: %v", r.Voters)
	}
	took, err := s.Settle(time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("settled after %v", took)
	hasAll(t, s, left, 100)
	if again, err := s.Recover(left[2], change); err != nil || again.Before != again.After {
		t.Errorf("the same command again: %v", err)
	}
	n := s.AddSpare("n8")
	for _, n := range []*sim.Node{n, s.AddSpare("n9")} {
		if err := s.Join(n, left[0]); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := s.Settle(time.Minute); err != nil {
		t.Fatal(err)
	}
	if err := s.ChangeMembers(n, ring.Change{Do: ring.Remove, Node: left[3].ID}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Settle(time.Minute); err != nil || !left[3].IsSpare() {
		t.Errorf("%s is removed: %v, %v", left[3].ID, left[3].IsSpare(), err)
	}
	hasAll(t, s, append(left[:3], n), 100)
}

// hasAll checks that the keys k0, k1, ... can be read through nodes.
func hasAll(t *testing.T, s *sim.Cluster, nodes []*sim.Node, keys int) {
	t.Helper()
	for i := range keys {
		a, err := s.Get(nodes[i%len(nodes)], fmt.Sprintf("k%d", i), ring.Quorum)
		if err != nil || len(a.Values) != 1 {
			t.Fatalf("k%d: %q, %v", i, a.Values, err)
		}
	}
}

// All nodes are restored from backups, so their disk IDs are new and none can vote. At epoch 1 they
// still serve requests; at a later epoch they wait for a recovery.
func TestRecoverClusterRestoredFromBackups(t *testing.T) {
	testform.Slow(t)
	for _, grown := range []bool{false, true} {
		s := sim.ChangingCluster(t, 3, 3)
		if grown {
			if err := s.Join(s.AddSpare("n4"), s.Nodes[0]); err != nil {
				t.Fatal(err)
			}
			if _, err := s.Settle(time.Minute); err != nil {
				t.Fatal(err)
			}
			s.RunFor(time.Second) // until the new node is ready
		}
		for i := range 30 {
			if _, err := s.Put(s.Nodes[i%3], fmt.Sprintf("k%d", i), "v", ring.All, true); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range s.Nodes {
			n.Crash()
			s.Disks++
			n.Disk.Number = s.Disks
		}
		s.RunFor(time.Second) // no message of an original node reaches a copy
		for _, n := range s.Nodes {
			n.Start()
		}
		s.RunFor(3 * time.Second)
		if _, err := s.Get(s.Nodes[0], "k1", ring.Quorum); (err != nil) != grown {
			t.Errorf("a read in a cluster that has grown (%v): %v", grown, err)
		}
		if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Replicas, Replicas: 1}); err == nil {
			t.Error("a change was committed without voters")
		}
		if _, err := s.Recover(s.Nodes[1], ring.Change{}); err != nil {
			t.Fatalf("grown %v: %v", grown, err)
		}
		s.RunFor(time.Second)
		hasAll(t, s, s.Nodes, 30)
		if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Replicas, Replicas: 1}); err != nil {
			t.Errorf("a change after the recovery: %v", err)
		}
	}
}

// A single node is restored from a backup that has the current membership. It learns from its peers
// that its disk was replaced, and stops.
func TestRestoredNodeStopsInLiveCluster(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Set, Node: "n1", Weight: 2}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Settle(time.Minute); err != nil {
		t.Fatal(err)
	}
	n := s.Nodes[2]
	n.Crash()
	s.Disks++
	n.Disk.Number = s.Disks
	n.Start()
	s.RunFor(3 * time.Second)
	if n.Up || !s.Nodes[0].Up || !s.Nodes[1].Up {
		t.Errorf("the copy runs: %v, the others: %v, %v", n.Up, s.Nodes[0].Up, s.Nodes[1].Up)
	}
}

// Some nodes of a static member list never start, so the bootstrap cannot complete and no node can
// vote. Recovery requires a majority of the nodes.
func TestRecoverIncompleteBootstrap(t *testing.T) {
	for missing, want := range map[int]bool{2: true, 3: false} {
		s := sim.New(t, 1, func(c *sim.Setup) {
			*c = sim.Setup{Nodes: 5, Replicas: 3, Moves: true, Length: time.Second,
				Faults: simnet.Faults{Delay: 200 * time.Microsecond}}
		})
		var dead []ring.NodeID
		for _, n := range s.Nodes[:missing] {
			dead = append(dead, n.ID)
			n.Crash()
		}
		s.Net.Run(20 * time.Second)
		_, err := s.Recover(s.Nodes[4], ring.Change{Lost: dead, AcceptLoss: true})
		if (err == nil) != want {
			t.Errorf("%d of 5 nodes are missing: %v", missing, err)
		}
		if err := s.ChangeMembers(s.Nodes[3], ring.Change{Do: ring.Pause}); (err == nil) != want {
			t.Errorf("%d of 5 nodes are missing, and a change: %v", missing, err)
		}
	}
}

// Three of five voters are partitioned away and declared dead, and the others are recovered. When
// the partition heals, the three learn that they were removed, provided that they have committed no
// change of their own. Otherwise they cannot follow, and see that the others reject them.
func TestRecoveryExcludesPartitionedVoters(t *testing.T) {
	testform.Slow(t)
	for _, diverged := range []bool{false, true} {
		s := sim.ChangingCluster(t, 7, 3)
		var dead []ring.NodeID
		var cut, left []*sim.Node
		for _, n := range s.Nodes {
			isVoter := slices.ContainsFunc(n.Core.Env.Known.Voters,
				func(v register.Voter) bool { return v.Node == n.ID })
			if isVoter && len(cut) < 3 {
				cut, dead = append(cut, n), append(dead, n.ID)
			} else {
				left = append(left, n)
			}
		}
		for _, a := range cut {
			for _, b := range left {
				s.Net.Cut(a.Name, b.Name)
			}
		}
		s.RunFor(15 * time.Second)
		if diverged {
			if err := s.ChangeMembers(cut[0], ring.Change{Do: ring.Set, Node: cut[1].ID, Weight: 2}); err != nil {
				t.Fatal(err)
			}
			s.RunFor(2 * time.Second) // until all three have the change
		}
		if _, err := s.Recover(left[0], ring.Change{Lost: dead, AcceptLoss: true}); err != nil {
			t.Fatal(err)
		}
		s.HealNetwork()
		s.RunFor(5 * time.Second)
		for _, n := range cut {
			if diverged != n.Up || n.Up && !n.Core.Env.IsRejected() {
				t.Errorf("diverged %v: %s is running: %v", diverged, n.ID, n.Up)
			}
			if n.Up {
				n.Leave()
			}
		}
		if _, err := s.Settle(time.Minute); err != nil {
			t.Fatal(err)
		}
		if err := s.Join(cut[0], left[1]); err != nil {
			t.Errorf("rejoining with an empty disk: %v", err)
		}
		if _, err := s.Settle(time.Minute); err != nil || len(cut[0].Core.Env.Place.Owned(cut[0].ID)) == 0 {
			t.Errorf("the rejoined node owns no partitions: %v", err)
		}
	}
}

// A node that is fenced for a new generation accepts no further topology of its current one, even
// after a restart. If the recovery does not complete, the fence expires.
func TestRecoveryFenceSurvivesRestartAndExpires(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n, from := s.Nodes[0], s.Nodes[1]
	late := from.Core.Env.Known
	next, err := from.Core.Env.Topology.With(ring.Change{Do: ring.Pause})
	if err != nil {
		t.Fatal(err)
	}
	late.Version, late.Data = late.Version+1, next.AppendTo(nil)
	tell := func(kind env.Kind, body []byte) {
		m := env.Message{Kind: kind, Cluster: sim.ClusterID, Epoch: 1, Body: body}
		n.Step(env.Event{Kind: env.EventMessage, From: from.ID, Message: m.AppendTo(nil)})
		s.RunFor(100 * time.Millisecond)
	}
	query := topology.RecoveryMessage{Step: topology.RecoveryQuery, Fence: 9, Version: late.Version - 1}
	tell(env.MsgRecovery, query.AppendTo(nil))
	for _, isAgain := range []bool{false, true} {
		if tell(env.MsgTopology, late.AppendTo(nil)); topology.Fence(n.Core.Topology) != 9 ||
			n.Core.Env.Topology.Paused {
			t.Fatalf("after a restart (%v): fence %d, paused %v", isAgain,
				topology.Fence(n.Core.Topology), n.Core.Env.Topology.Paused)
		}
		if !isAgain {
			n.Crash()
			n.Start()
		}
	}
	s.RunFor(topology.FenceTimeout)
	if tell(env.MsgTopology, late.AppendTo(nil)); topology.Fence(n.Core.Topology) != 0 ||
		!n.Core.Env.Topology.Paused {
		t.Errorf("after the fence timeout: fence %d, paused %v", topology.Fence(n.Core.Topology),
			n.Core.Env.Topology.Paused)
	}
	if n.Start(); topology.Fence(n.Core.Topology) != 0 {
		t.Error("the expired fence is back after a restart")
	}
}

// checkSameGeneration checks that nodes are in the same generation, and that each of them can
// change the topology.
func checkSameGeneration(s *sim.Cluster, nodes []*sim.Node) {
	at := nodes[0]
	for i, n := range nodes {
		switch {
		case n.Core.Env.Generation() != at.Core.Env.Generation() || topology.Fence(n.Core.Topology) != 0:
			s.Failf("%s is in generation %x with fence %x, %s in generation %x", n.ID, n.Core.Env.Generation(),
				topology.Fence(n.Core.Topology), at.ID, at.Core.Env.Generation())
		default:
			change := ring.Change{Do: []ring.Verb{ring.Pause, ring.Resume}[i%2]}
			if err := s.ChangeMembers(n, change); err != nil {
				s.Failf("a change by %s: %v", n.ID, err)
			}
		}
	}
}

// recoverySim is a cluster that has lost a majority of its voters. One or several nodes start a
// recovery concurrently, while nodes crash and the network loses messages. At the end, either the
// operator repeats the command, or the lost voters have returned and continued. In the second case,
// all nodes must end up in one generation, old or new.
type recoverySim struct {
	*sim.Cluster
	draw *rand.Rand
	dead []ring.NodeID
	left []*sim.Node
}

func (s *recoverySim) soon(maximum time.Duration, do func()) {
	s.Net.After(time.Duration(s.draw.Int64N(int64(maximum))), do)
}

// command starts a recovery at n.
func (s *recoverySim) command(n *sim.Node) {
	if n.Up {
		s.Counters["recoveries begun"]++
		n.Do(func(c *sim.Core) {
			change := ring.Change{Do: ring.Recover, Lost: s.dead, AcceptLoss: true}
			c.Topology.Manager.Recover(change, false, c.Env.Now.Since+3*time.Second,
				func(_ topology.RecoveryResult, err error) {
					if err == nil {
						s.Counters["recoveries made"]++
					}
				})
		})
	}
}

func (s *recoverySim) crashSoon(n *sim.Node, maximum time.Duration) {
	s.soon(maximum, func() {
		if !n.Up {
			return
		}
		s.Counters["crashes"]++
		if topology.Fence(n.Core.Topology) != 0 {
			s.Counters["crashes while pledged"]++
		}
		n.Crash()
		s.soon(3*time.Second, n.Start)
	})
}

func (s *recoverySim) run() {
	comeBack := s.draw.IntN(2) == 0
	s.dead, s.left = s.LoseVoters(2, comeBack)
	s.Net.Faults.Loss = []float64{0, 0.1, 0.3}[s.draw.IntN(3)]
	maximum := []time.Duration{5 * time.Millisecond, 50 * time.Millisecond, time.Second}[s.draw.IntN(3)]
	for range 1 + s.draw.IntN(3) {
		n := s.left[s.draw.IntN(len(s.left))]
		s.soon(maximum, func() { s.command(n) })
		s.crashSoon(s.left[s.draw.IntN(len(s.left))], 2*maximum)
	}
	if s.draw.IntN(3) == 0 {
		a, b := s.left[0], s.left[1+s.draw.IntN(len(s.left)-1)]
		s.soon(maximum, func() { s.Net.Cut(a.Name, b.Name) })
	}
	if comeBack {
		for _, id := range s.dead {
			s.soon(3*maximum, s.ByID[id].Start)
		}
		s.changeTopology(3 * maximum)
	}
	s.RunFor(5 * time.Second)
	s.Net.Faults.Loss = 0
	s.HealNetwork()
	if comeBack {
		s.RunFor(topology.FenceTimeout + 5*time.Second)
	} else {
		n := s.left[s.draw.IntN(len(s.left))]
		if _, err := s.Recover(n, ring.Change{Lost: s.dead, AcceptLoss: true}); err != nil {
			s.Failf("the last command: %v", err)
		}
	}
	for _, n := range s.left {
		if n.Core.Env.Generation() != 0 {
			s.Counters["nodes that went over"]++
		} else {
			s.Counters["nodes that went on"]++
		}
	}
	checkSameGeneration(s.Cluster, s.left)
}

// changeTopology proposes topology changes at random nodes. They succeed if a majority of the
// voters is available.
func (s *recoverySim) changeTopology(maximum time.Duration) {
	for range 20 {
		n := s.Nodes[s.draw.IntN(len(s.Nodes))]
		s.soon(maximum, func() {
			if !n.Up || n.IsSpare() {
				return
			}
			n.Do(func(c *sim.Core) {
				c.Topology.Manager.ChangeMembers(ring.Change{Do: []ring.Verb{ring.Pause, ring.Resume}[s.draw.IntN(2)]},
					c.Env.Now.Since+time.Second, func(_, _ *ring.Topology, err error) {
						if err == nil {
							s.Counters["changes made"]++
						}
					})
			})
		})
	}
}

func TestRecoveries(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	first, seeds := uint64(1), testform.Size[uint64](2, 6, 16)
	began := time.Now()
	if *sim.Budget > 0 {
		first, seeds = uint64(began.UnixNano()), 1<<62
	}
	if *sim.Seed != 0 {
		first, seeds = *sim.Seed, 1
	}
	total := map[string]int64{}
	for seed := first; seed < first+seeds && (*sim.Budget == 0 || time.Since(began) < *sim.Budget); seed++ {
		s := &recoverySim{Cluster: sim.ChangingCluster(t, 5, 3), draw: rand.New(rand.NewPCG(seed, 4))}
		s.run()
		if s.Failure != "" {
			t.Fatalf("%s\nrepeat: %s", s.Failure, sim.RepeatCommand(t, seed))
		}
		for name, n := range s.Counters {
			total[name] += n
		}
	}
	t.Log(total)
}

// TestRecoveriesUnderLoad runs the simulator with the loss of a majority of the voters, in addition
// to client writes and the usual faults. Writes at ALL reach five nodes, of which at most three are
// lost.
func TestRecoveriesUnderLoad(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	seeds := testform.Size[uint64](1, 1, 6)
	sim.RunSeeds(t, "recovered", seeds, 6, func(s *sim.Setup) {
		s.Moves, s.Recovers, s.Wipes = true, true, false
		s.Nodes, s.Replicas, s.WriteLevel = 7, 5, ring.All
		s.Length += 15 * time.Second
	})
}

// A recovery of restored copies continues the topology of the original cluster. An original node
// must not adopt it, or the node would stop because its disk appears to be replaced.
func TestOriginalsIgnoreRecoveryOfCopies(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n := s.Nodes[0]
	drill, err := n.Core.Env.Topology.Recover(ring.Recovery{Generation: 9,
		Disk: func(id ring.NodeID) uint64 { return 100 + uint64(id.Number()) }})
	if err != nil {
		t.Fatal(err)
	}
	v, err := register.Recovery(drill.Version, []register.Voter{{Node: "n2", Disk: 99}}, drill.AppendTo(nil))
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Core.Topology.Manager.ApplyEncoded(v.AppendTo(nil)); err != nil || n.Core.Env.Generation() != 0 {
		t.Errorf("the original is in generation %d, %v", n.Core.Env.Generation(), err)
	}
}
