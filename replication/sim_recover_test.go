package replication

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/topology"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/simnet"
)

// recover has a node recover the cluster and lets time pass until it has answered.
func (s *simulation) recover(n *simNode, change ring.Change) (topology.RecoveryResult, error) {
	change.Do = ring.Recover
	var r topology.RecoveryResult
	err := errNoAnswer
	n.do(func(c *Core) {
		c.topology.Manager.Recover(change, false, c.env.Now.Since+9*time.Second,
			func(got topology.RecoveryResult, e error) { r, err = got, e })
	})
	for end := s.net.Now() + 10*time.Second; err == errNoAnswer && s.net.Now() < end; {
		s.net.Run(s.net.Now() + time.Millisecond)
	}
	return r, err
}

// loseVoters ends so many voters, with their disks if they will not come back, and returns the others.
func (s *simulation) loseVoters(lost int, comeBack bool) (dead []ring.NodeID, left []*simNode) {
	voters := s.nodes[0].core.env.Known.Voters
	for _, n := range s.nodes {
		isVoter := slices.ContainsFunc(voters, func(v register.Voter) bool { return v.Node == n.id })
		if isVoter && len(dead) < lost {
			dead = append(dead, n.id)
			n.lost = true
			if n.crash(); !comeBack {
				n.disk = s.newDisk()
			}
		} else {
			left = append(left, n)
		}
	}
	return dead, left
}

// Three of five voters are lost: reads and writes go on, and no member can be changed. After the
// recovery the others take over what they held, and nodes join and leave again.
func TestRecoverCluster(t *testing.T) {
	oneGoroutine(t)
	s := changingCluster(7, 5)
	for i := range 100 {
		if _, err := s.put(s.nodes[i%7], fmt.Sprintf("k%d", i), "v", ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	dead, left := s.loseVoters(3, false)
	s.net.Run(s.net.Now() + 15*time.Second)
	if _, err := s.get(left[0], "k1", ring.One); err != nil {
		t.Errorf("a read: %v", err)
	}
	err := s.changeMembers(left[0], ring.Change{Do: ring.Remove, Node: dead[0], Dead: true})
	if err != register.ErrNoMajority {
		t.Errorf("a change: %v", err)
	}
	change := ring.Change{Lost: dead, AcceptLoss: true}
	r, err := s.recover(left[1], change)
	if err != nil {
		t.Fatal(err)
	}
	if len(r.Voters) != 3 {
		t.Errorf("voters: %v", r.Voters)
	}
	took, err := s.settled(time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("settled after %v", took)
	s.hasAll(t, left, 100)
	if again, err := s.recover(left[2], change); err != nil || again.Before != again.After {
		t.Errorf("the same command again: %v", err)
	}
	n := s.spare("n8")
	for _, n := range []*simNode{n, s.spare("n9")} {
		if err := s.join(n, left[0]); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := s.settled(time.Minute); err != nil {
		t.Fatal(err)
	}
	if err := s.changeMembers(n, ring.Change{Do: ring.Remove, Node: left[3].id}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.settled(time.Minute); err != nil || !left[3].isSpare() {
		t.Errorf("%s is removed: %v, %v", left[3].id, left[3].isSpare(), err)
	}
	s.hasAll(t, append(left[:3], n), 100)
}

// hasAll checks that nodes answer with the first keys.
func (s *simulation) hasAll(t *testing.T, nodes []*simNode, keys int) {
	t.Helper()
	for i := range keys {
		a, err := s.get(nodes[i%len(nodes)], fmt.Sprintf("k%d", i), ring.Quorum)
		if err != nil || len(a.Values) != 1 {
			t.Fatalf("k%d: %q, %v", i, a.Values, err)
		}
	}
}

// All nodes are put back from copies, which have new disks: nobody votes. At epoch 1 they serve all the
// same, later they wait for the recovery.
func TestRecoverCopies(t *testing.T) {
	oneGoroutine(t)
	for _, grown := range []bool{false, true} {
		s := changingCluster(3, 3)
		if grown {
			if err := s.join(s.spare("n4"), s.nodes[0]); err != nil {
				t.Fatal(err)
			}
			if _, err := s.settled(time.Minute); err != nil {
				t.Fatal(err)
			}
		}
		for i := range 30 {
			if _, err := s.put(s.nodes[i%3], fmt.Sprintf("k%d", i), "v", ring.All, true); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range s.nodes {
			n.crash()
			s.disks++
			n.disk.number = s.disks
		}
		for _, n := range s.nodes {
			n.start()
		}
		s.net.Run(s.net.Now() + 3*time.Second)
		if _, err := s.get(s.nodes[0], "k1", ring.Quorum); (err != nil) != grown {
			t.Errorf("a read in a cluster that has grown (%v): %v", grown, err)
		}
		if err := s.changeMembers(s.nodes[0], ring.Change{Do: ring.Replicas, Replicas: 1}); err == nil {
			t.Error("a change without voters")
		}
		if _, err := s.recover(s.nodes[1], ring.Change{}); err != nil {
			t.Fatalf("grown %v: %v", grown, err)
		}
		s.net.Run(s.net.Now() + time.Second)
		s.hasAll(t, s.nodes, 30)
		if err := s.changeMembers(s.nodes[0], ring.Change{Do: ring.Replicas, Replicas: 1}); err != nil {
			t.Errorf("a change after the recovery: %v", err)
		}
	}
}

// One node alone is put back from a copy, which knows the members as they are: it learns from the
// others that its disk was replaced.
func TestCopyBesideOthers(t *testing.T) {
	s := changingCluster(3, 3)
	if err := s.changeMembers(s.nodes[0], ring.Change{Do: ring.Set, Node: "n1", Weight: 2}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.settled(time.Minute); err != nil {
		t.Fatal(err)
	}
	n := s.nodes[2]
	n.crash()
	s.disks++
	n.disk.number = s.disks
	n.start()
	s.net.Run(s.net.Now() + 3*time.Second)
	if n.up || !s.nodes[0].up || !s.nodes[1].up {
		t.Errorf("the copy runs: %v, the others: %v, %v", n.up, s.nodes[0].up, s.nodes[1].up)
	}
}

// A cluster of a list has never had all its nodes, and one of them will not come: nobody can vote.
func TestRecoverFounding(t *testing.T) {
	oneGoroutine(t)
	for missing, want := range map[int]bool{2: true, 3: false} {
		s := newSimulation(1, func(c *simSetup) {
			*c = simSetup{nodes: 5, replicas: 3, founds: true, moves: true, length: time.Second,
				faults: simnet.Faults{Delay: 200 * time.Microsecond}}
		})
		var dead []ring.NodeID
		for _, n := range s.nodes[:missing] {
			dead = append(dead, n.id)
			n.crash()
		}
		s.net.Run(20 * time.Second)
		_, err := s.recover(s.nodes[4], ring.Change{Lost: dead, AcceptLoss: true})
		if (err == nil) != want {
			t.Errorf("%d of 5 nodes are missing: %v", missing, err)
		}
		if err := s.changeMembers(s.nodes[3], ring.Change{Do: ring.Pause}); (err == nil) != want {
			t.Errorf("%d of 5 nodes are missing, and a change: %v", missing, err)
		}
	}
}

// Three of five voters are cut off and taken for dead, and the others are recovered. When the cut is
// over, whoever knows nothing that the others do not know learns that it was given up. Those that went
// on by themselves cannot follow: they see that the others refuse them.
func TestRecoveryLeavesBehind(t *testing.T) {
	oneGoroutine(t)
	for _, wentOn := range []bool{false, true} {
		s := changingCluster(7, 3)
		var dead []ring.NodeID
		var cut, left []*simNode
		for _, n := range s.nodes {
			isVoter := slices.ContainsFunc(n.core.env.Known.Voters,
				func(v register.Voter) bool { return v.Node == n.id })
			if isVoter && len(cut) < 3 {
				cut, dead = append(cut, n), append(dead, n.id)
			} else {
				left = append(left, n)
			}
		}
		for _, a := range cut {
			for _, b := range left {
				s.net.Cut(a.name, b.name)
			}
		}
		s.net.Run(s.net.Now() + 15*time.Second)
		if wentOn {
			if err := s.changeMembers(cut[0], ring.Change{Do: ring.Set, Node: cut[1].id, Weight: 2}); err != nil {
				t.Fatal(err)
			}
			s.net.Run(s.net.Now() + 2*time.Second) // all of them know it
		}
		if _, err := s.recover(left[0], ring.Change{Lost: dead, AcceptLoss: true}); err != nil {
			t.Fatal(err)
		}
		s.healNetwork()
		s.net.Run(s.net.Now() + 5*time.Second)
		for _, n := range cut {
			if wentOn != n.up || n.up && !n.core.env.IsRejected() {
				t.Errorf("went on %v: %s runs %v", wentOn, n.id, n.up)
			}
			if n.up {
				n.leave()
			}
		}
		if _, err := s.settled(time.Minute); err != nil {
			t.Fatal(err)
		}
		if err := s.join(cut[0], left[1]); err != nil {
			t.Errorf("it comes back with an empty disk: %v", err)
		}
		if _, err := s.settled(time.Minute); err != nil || len(cut[0].core.env.Place.Owned(cut[0].id)) == 0 {
			t.Errorf("it holds nothing: %v", err)
		}
	}
}

// A node that is pledged to another line takes in nothing more of its own, over a restart too. When
// nothing comes of the other line, it goes on with its own.
func TestPledge(t *testing.T) {
	oneGoroutine(t)
	s := changingCluster(3, 3)
	n, from := s.nodes[0], s.nodes[1]
	late := from.core.env.Known
	next, err := from.core.env.Topology.With(ring.Change{Do: ring.Pause})
	if err != nil {
		t.Fatal(err)
	}
	late.Turn, late.Data = late.Turn+1, next.AppendTo(nil)
	tell := func(kind env.Kind, body []byte) {
		m := env.Message{Kind: kind, Cluster: simCluster, Epoch: 1, Body: body}
		n.step(Event{Kind: EventMessage, From: from.id, Message: m.AppendTo(nil)})
		s.net.Run(s.net.Now() + 100*time.Millisecond)
	}
	ask := topology.RecoveryMessage{Step: topology.RecoveryQuery, Fence: 9, Version: late.Turn - 1}
	tell(env.MsgRecovery, ask.AppendTo(nil))
	for _, isAgain := range []bool{false, true} {
		if tell(env.MsgTopology, late.AppendTo(nil)); topology.Inspect(&n.core.topology).Fence != 9 ||
			n.core.env.Topology.Paused {
			t.Fatalf("after a restart (%v): pledged to %d, paused %v", isAgain,
				topology.Inspect(&n.core.topology).Fence, n.core.env.Topology.Paused)
		}
		if !isAgain {
			n.crash()
			n.start()
		}
	}
	s.net.Run(s.net.Now() + topology.FenceTimeout)
	if tell(env.MsgTopology, late.AppendTo(nil)); topology.Inspect(&n.core.topology).Fence != 0 ||
		!n.core.env.Topology.Paused {
		t.Errorf("a minute later: pledged to %d, paused %v", topology.Inspect(&n.core.topology).Fence,
			n.core.env.Topology.Paused)
	}
	if n.start(); topology.Inspect(&n.core.topology).Fence != 0 {
		t.Error("the next start finds the pledge again")
	}
}

// oneLine checks that some nodes are in one line, and that any of them can have the topology changed.
func (s *simulation) oneLine(nodes []*simNode) {
	at := nodes[0]
	for i, n := range nodes {
		switch {
		case n.core.env.Generation() != at.core.env.Generation() || topology.Inspect(&n.core.topology).Fence != 0:
			s.failf("%s is in line %x, pledged to %x, %s in line %x", n.id, n.core.env.Generation(),
				topology.Inspect(&n.core.topology).Fence, at.id, at.core.env.Generation())
		default:
			change := ring.Change{Do: []ring.Verb{ring.Pause, ring.Resume}[i%2]}
			if err := s.changeMembers(n, change); err != nil {
				s.failf("a change by %s: %v", n.id, err)
			}
		}
	}
}

// recoverySim is a cluster that has lost most voters, and is recovered by one node or several at once
// while nodes crash and the network is bad. In the end somebody gives the command once more. Or the
// voters come back amid that and go on, and nobody does: the others go with them, or all of them go
// over to the other line.
type recoverySim struct {
	*simulation
	draw *rand.Rand
	dead []ring.NodeID
	left []*simNode
}

func (s *recoverySim) soon(most time.Duration, do func()) {
	s.net.After(time.Duration(s.draw.Int64N(int64(most))), do)
}

// command has a node begin to recover the cluster.
func (s *recoverySim) command(n *simNode) {
	if n.up {
		s.figures["recoveries begun"]++
		n.do(func(c *Core) {
			change := ring.Change{Do: ring.Recover, Lost: s.dead, AcceptLoss: true}
			c.topology.Manager.Recover(change, false, c.env.Now.Since+3*time.Second,
				func(_ topology.RecoveryResult, err error) {
					if err == nil {
						s.figures["recoveries made"]++
					}
				})
		})
	}
}

func (s *recoverySim) crashSoon(n *simNode, most time.Duration) {
	s.soon(most, func() {
		if !n.up {
			return
		}
		s.figures["crashes"]++
		if topology.Inspect(&n.core.topology).Fence != 0 {
			s.figures["crashes while pledged"]++
		}
		n.crash()
		s.soon(3*time.Second, n.start)
	})
}

func (s *recoverySim) run() {
	comeBack := s.draw.IntN(2) == 0
	s.dead, s.left = s.loseVoters(2, comeBack)
	s.net.Faults.Loss = []float64{0, 0.1, 0.3}[s.draw.IntN(3)]
	most := []time.Duration{5 * time.Millisecond, 50 * time.Millisecond, time.Second}[s.draw.IntN(3)]
	for range 1 + s.draw.IntN(3) {
		n := s.left[s.draw.IntN(len(s.left))]
		s.soon(most, func() { s.command(n) })
		s.crashSoon(s.left[s.draw.IntN(len(s.left))], 2*most)
	}
	if s.draw.IntN(3) == 0 {
		a, b := s.left[0], s.left[1+s.draw.IntN(len(s.left)-1)]
		s.soon(most, func() { s.net.Cut(a.name, b.name) })
	}
	if comeBack {
		for _, id := range s.dead {
			s.soon(3*most, s.byID[id].start)
		}
		s.goOn(3 * most)
	}
	s.net.Run(s.net.Now() + 5*time.Second)
	s.net.Faults.Loss = 0
	s.healNetwork()
	if comeBack {
		s.net.Run(s.net.Now() + topology.FenceTimeout + 5*time.Second)
	} else {
		n := s.left[s.draw.IntN(len(s.left))]
		if _, err := s.recover(n, ring.Change{Lost: s.dead, AcceptLoss: true}); err != nil {
			s.failf("the last command: %v", err)
		}
	}
	for _, n := range s.left {
		if n.core.env.Generation() != 0 {
			s.figures["nodes that went over"]++
		} else {
			s.figures["nodes that went on"]++
		}
	}
	s.oneLine(s.left)
}

// advance has nodes change the topology, if there are voters for that.
func (s *recoverySim) goOn(most time.Duration) {
	for range 20 {
		n := s.nodes[s.draw.IntN(len(s.nodes))]
		s.soon(most, func() {
			if !n.up || n.isSpare() {
				return
			}
			n.do(func(c *Core) {
				c.topology.Manager.ChangeMembers(ring.Change{Do: []ring.Verb{ring.Pause, ring.Resume}[s.draw.IntN(2)]},
					c.env.Now.Since+time.Second, func(_, _ *ring.Topology, err error) {
						if err == nil {
							s.figures["changes made"]++
						}
					})
			})
		})
	}
}

func TestRecoveries(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	first, seeds := uint64(1), byForm[uint64](2, 6, 16)
	began := time.Now()
	if *simBudget > 0 {
		first, seeds = uint64(began.UnixNano()), 1<<62
	}
	if *simSeed != 0 {
		first, seeds = *simSeed, 1
	}
	total := map[string]int64{}
	for seed := first; seed < first+seeds && (*simBudget == 0 || time.Since(began) < *simBudget); seed++ {
		s := &recoverySim{simulation: changingCluster(5, 3), draw: rand.New(rand.NewPCG(seed, 4))}
		s.run()
		if s.failure != "" {
			t.Fatalf("%s\nrepeat: go test ./replication -run 'TestRecoveries$' -sim.seed=%d", s.failure, seed)
		}
		for name, n := range s.figures {
			total[name] += n
		}
	}
	t.Log(total)
}

// loseMost loses most voters with their disks, once, and from then on has any node recover the cluster.
// It reports whether that is done.
func (s *simulation) loseMost() bool {
	var dead []ring.NodeID
	var up []*simNode
	for _, n := range s.nodes {
		if n.lost {
			dead = append(dead, n.id)
		}
		if n.up && !n.paused {
			up = append(up, n)
		}
	}
	if len(up) == 0 {
		return false
	}
	at := up[s.rng.IntN(len(up))]
	switch {
	case len(dead) > 0 && at.core.env.Generation() != 0:
		return true
	case len(dead) > 0:
		at.do(func(c *Core) {
			c.topology.Manager.Recover(ring.Change{Do: ring.Recover, Lost: dead, AcceptLoss: true}, false,
				c.env.Now.Since+3*time.Second,
				func(_ topology.RecoveryResult, err error) { s.figures[fmt.Sprintf("recoveries: %v", err == nil)]++ })
		})
	case s.allUp() && at.core.env.Known.Turn > 1:
		s.loseVoters(3, false)
	}
	return false
}

// TestRecoveriesUnderLoad lives through seeds in which most voters are lost while clients write, and
// whatever else goes wrong. Writes at ALL are on five nodes, and three are lost.
func TestRecoveriesUnderLoad(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	seeds := byForm[uint64](1, 1, 6)
	runSeeds(t, "recovered", seeds, 6, func(s *simSetup) {
		s.founds, s.moves, s.recovers, s.wipes = true, true, true, false
		s.nodes, s.replicas, s.writeLevel = 7, 5, ring.All
		s.length += 15 * time.Second
	})
}
