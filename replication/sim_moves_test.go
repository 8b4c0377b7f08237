package replication

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/internal/topology"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/simnet"
	"kvd/replication/wire"
)

// changingCluster is a quiet cluster whose members can change.
func changingCluster(nodes, replicas int) *simulation {
	s := newSimulation(1, func(c *simSetup) {
		*c = simSetup{nodes: nodes, replicas: replicas, founds: true, moves: true, length: time.Second,
			faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
	})
	s.net.Run(5 * time.Second)
	return s
}

// ChangeMembers has a node make a change and lets time pass until that is chosen or refused.
func (s *simulation) changeMembers(n *simNode, change ring.Change) error {
	done := false
	var failed error
	n.do(func(c *Core) {
		c.topology.Manager.ChangeMembers(change, c.env.Now.Since+10*time.Second,
			func(_, _ *ring.Topology, err error) { done, failed = true, err })
	})
	for end := s.net.Now() + 20*time.Second; !done && s.net.Now() < end; {
		s.net.Run(s.net.Now() + time.Millisecond)
	}
	if !done {
		return errNoAnswer
	}
	return failed
}

// spare makes a node that is no member yet, with an empty disk.
func (s *simulation) spare(name string) *simNode {
	n := &simNode{sim: s, id: ring.NodeID(name), name: name, disk: s.newDisk(), spare: true}
	s.nodes = append(s.nodes, n)
	s.byID[n.id] = n
	return n
}

func (n *simNode) isSpare() bool { return n.spare }

// leave ends a node that is a member no more. Its disk is emptied, so that it can join again.
func (n *simNode) leave() {
	n.sim.figures["nodes left"]++
	n.crash()
	n.disk, n.spare, n.lost = n.sim.newDisk(), true, false
}

func (s *simulation) anyMember() *simNode {
	var all []*simNode
	for _, n := range s.nodes {
		if !n.isSpare() {
			all = append(all, n)
		}
	}
	return all[s.rng.IntN(len(all))]
}

// join has a node ask another one to become a member, and starts it.
func (s *simulation) join(n, at *simNode) error {
	if err := s.changeMembers(at, n.joining()); err != nil {
		return err
	}
	n.joined(at.core.env.Known)
	return nil
}

func (n *simNode) joining() ring.Change {
	return ring.Change{Do: ring.Join, Node: n.id, Addr: n.name + ":1",
		Disk: n.disk.number, Empty: true, Level: ring.Features}
}

func (n *simNode) joined(v register.Value) {
	n.spare = false
	n.first = v
	n.start()
}

// settled lets time pass until no partition moves, and says how long that took.
func (s *simulation) settled(most time.Duration) (time.Duration, error) {
	began := s.net.Now()
	for s.net.Now() < began+most {
		s.net.Run(s.net.Now() + 50*time.Millisecond)
		isMoving := false
		var last uint64
		for _, n := range s.nodes {
			if n.up {
				last = max(last, n.core.env.Known.Turn)
			}
		}
		for _, n := range s.nodes {
			if !n.up {
				continue
			}
			isMoving = isMoving || (n.core.env.Place.IsMoving() || n.core.env.Known.Turn != last ||
				topology.Inspect(&n.core.topology).IsStepping || topology.Inspect(&n.core.topology).WaitFor != "")
			for _, m := range n.core.env.Place.Members {
				isMoving = isMoving || m.State == ring.Joining || m.State == ring.Leaving
			}
		}
		if !isMoving {
			return s.net.Now() - began, nil
		}
	}
	n := s.byID[s.anyUp().core.topology.Rebalancer.Coordinator()]
	return 0, fmt.Errorf("partitions still move after %v: %s", most, topology.Inspect(&n.core.topology).WaitFor)
}

func (s *simulation) anyUp() *simNode {
	return s.nodes[slices.IndexFunc(s.nodes, func(n *simNode) bool { return n.up })]
}

func TestNodeJoins(t *testing.T) {
	oneGoroutine(t)
	s := changingCluster(3, 3)
	for i := range 300 {
		if _, err := s.put(s.nodes[i%3], fmt.Sprintf("k%d", i), "v", ring.Quorum, true); err != nil {
			t.Fatal(err)
		}
	}
	n := s.spare("n4")
	if err := s.join(n, s.nodes[1]); err != nil {
		t.Fatal(err)
	}
	took, err := s.settled(time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%v until %s owns %d partitions", took, n.id, len(n.core.env.Place.Owned(n.id)))
	for i := range 300 {
		a, err := s.get(s.nodes[i%4], fmt.Sprintf("k%d", i), ring.Quorum)
		if err != nil || len(a.Values) != 1 {
			t.Fatalf("k%d: %q, %v", i, a.Values, err)
		}
	}
}

// drawChange has a node ask for any change of the members.
func (s *simulation) drawChange() {
	at, n := s.anyMember(), s.anyMember()
	if !at.up || at.paused {
		return
	}
	change := ring.Change{Node: n.id}
	var spares []*simNode
	for _, o := range s.nodes {
		if o.isSpare() && !o.asks {
			spares = append(spares, o)
		}
	}
	k := s.rng.IntN(25)
	if k >= 20 {
		s.giveUp(n, at, spares)
		return
	}
	if len(spares) > 0 && k < 9 {
		s.joinSoon(spares[s.rng.IntN(len(spares))])
		return
	}
	switch {
	case k < 11:
		change.Do = ring.Drain
	case k < 13:
		change.Do = ring.Remove
	case k < 15:
		change.Do, change.Weight = ring.Set, 1+s.rng.IntN(3)
	case k < 17:
		change.Do, change.Replicas = ring.Replicas, 1+s.rng.IntN(5)
	case k < 18:
		change.Do = ring.Pause
	case k < 19:
		change.Do = ring.Resume
	default:
		change.Do = ring.Abort
	}
	at.do(func(c *Core) {
		c.topology.Manager.ChangeMembers(change, c.env.Now.Since+3*time.Second,
			func(_, _ *ring.Topology, err error) { s.changed(change, err) })
	})
}

// failPending loses a node for good and has its share restored, or somebody else take its place. Its
// disk may come back.
func (s *simulation) giveUp(n, at *simNode, spares []*simNode) {
	if n == at || !n.up || s.anyWiped() || !s.allUp() || !s.bearsLoss() {
		return
	}
	s.figures["nodes given up"]++
	n.wiped, n.wipedAt, n.lost = true, s.net.Now(), true
	n.crash()
	change := ring.Change{Do: ring.Remove, Node: n.id, Dead: true}
	if len(spares) > 0 && s.rng.IntN(2) == 0 {
		change = spares[0].joining()
		change.Do, change.By, change.Node, change.Dead = ring.Replace, spares[0].id, n.id, true
	}
	s.insist(change)
	if s.rng.IntN(2) == 0 {
		s.net.After(time.Duration(s.rng.IntN(20000))*time.Millisecond, func() {
			s.figures["nodes that come back"]++
			if !n.up && !n.spare {
				n.start()
			}
		})
	}
}

// bearsLoss reports whether nothing that was acknowledged is lost with a disk, nor the register.
func (s *simulation) bearsLoss() bool {
	if !s.setup.moves {
		return true
	}
	for _, n := range s.nodes {
		if !n.up {
			continue
		}
		c := n.core
		if c.env.Known.Turn == 1 || len(c.env.Known.Voters) < 3 || c.env.Place.IsMoving() ||
			s.setup.writeLevel == ring.One {
			return false
		}
		// One that is about to be the only voter must not lose its disk.
		votes, err := replica.LoadVotes(n.disk, n.disk.number)
		if err != nil || topology.Inspect(&c.topology).IsProposing ||
			votes.Accepted.Round > 0 && len(votes.Value.Voters) < 3 {
			return false
		}
		for part := range ring.Partition(ring.Partitions) {
			if len(c.env.Place.Owners(part)) < 3 {
				return false
			}
			if s.setup.cas && c.env.Place.Owns(n.id, part) && !n.replica.CanVote(part) {
				return false
			}
		}
	}
	return true
}

// insist has a change asked for until it is made or refused.
func (s *simulation) insist(change ring.Change) {
	at := s.anyMember()
	again := func() { s.net.After(500*time.Millisecond, func() { s.insist(change) }) }
	if !at.up || at.paused || at.lost {
		again()
		return
	}
	answered := false
	at.do(func(c *Core) {
		c.topology.Manager.ChangeMembers(change, c.env.Now.Since+3*time.Second,
			func(_, after *ring.Topology, err error) {
				answered = true
				s.changed(change, err)
				_, joined := c.env.Place.Member(change.By)
				if old, isMember := c.env.Place.Member(change.Node); joined && (!isMember || old.State == ring.Lost) {
					err = nil // an earlier try was made, whose answer was lost
				}
				_, isRefused := errors.AsType[*ring.ChangeError](err)
				switch {
				case isRefused && after == nil:
					again() // by a node alone, because others are down: an earlier try may have been made
				case isRefused:
					s.figures["changes refused"]++
					n := s.byID[change.Node]
					n.lost = false
					if !n.up && !n.spare {
						s.net.After(0, n.start)
					}
				case err != nil:
					again()
				case change.By != "":
					known := c.env.Known
					s.net.After(time.Millisecond, func() { s.byID[change.By].joined(known) })
				}
			})
	})
	s.orElse(at, &answered, again)
}

func (s *simulation) changed(change ring.Change, err error) {
	s.figures["changes asked for"]++
	if err == nil {
		s.figures["changes: "+string(change.Do)]++
	}
}

// joinSoon has a node ask any member to join until one has answered.
func (s *simulation) joinSoon(n *simNode) {
	n.asks = true
	at := s.anyMember()
	again := func() { s.net.After(500*time.Millisecond, func() { s.joinSoon(n) }) }
	if !at.up || at.paused {
		again()
		return
	}
	answered := false
	at.do(func(c *Core) {
		c.topology.Manager.ChangeMembers(n.joining(), c.env.Now.Since+3*time.Second,
			func(_, _ *ring.Topology, err error) {
				answered = true
				s.changed(n.joining(), err)
				if err != nil {
					again()
					return
				}
				known := c.env.Known
				s.net.After(time.Millisecond, func() {
					n.asks = false
					n.joined(known)
				})
			})
	})
	s.orElse(at, &answered, again)
}

// orElse does something when a node ends before it has answered.
func (s *simulation) orElse(at *simNode, answered *bool, do func()) {
	var look func()
	life := at.life
	look = func() {
		switch {
		case *answered:
		case at.life != life:
			do()
		default:
			s.net.After(5*time.Second, look)
		}
	}
	look()
}

// unsettled says what moves, or is about to, "" if nothing is; else s.place is what has come of it.
func (s *simulation) unsettled() string {
	if !s.setup.moves {
		return ""
	}
	if s.setup.recovers && !s.loseMost() {
		return "E5: the cluster is not recovered"
	}
	var last *Core
	for _, n := range s.nodes {
		if n.up && (last == nil || n.core.env.Known.Turn > last.env.Known.Turn) {
			last = n.core
		}
	}
	t := last.env.Topology
	if t.Paused {
		s.byID[last.env.Self].do(func(c *Core) {
			c.topology.Manager.ChangeMembers(ring.Change{Do: ring.Resume}, c.env.Now.Since+3*time.Second,
				func(*ring.Topology, *ring.Topology, error) {})
		})
		return "E5: moves are paused"
	}
	for _, n := range s.nodes {
		if n.asks {
			return fmt.Sprintf("E5: %s still asks to join", n.id)
		}
		if n.up && n.core.env.Known.Turn != last.env.Known.Turn {
			return fmt.Sprintf("E1: %s knows turn %d, not %d", n.id, n.core.env.Known.Turn, last.env.Known.Turn)
		}
	}
	steward := s.byID[last.topology.Rebalancer.Coordinator()].core
	if topology.Inspect(&steward.topology).IsStepping || topology.Inspect(&steward.topology).WaitFor != "" ||
		last.env.Place.IsMoving() {
		return "E5: " + topology.Inspect(&steward.topology).WaitFor
	}
	s.place = last.env.Place
	return ""
}

// holdsEverywhere checks E2: what was acknowledged is durable on enough nodes of each list that
// some node goes by.
func (k *checker) holdsEverywhere(key string, op *wire.Op, x *simWritten) {
	part := ring.PartitionOf([]byte(key))
	var holds []ring.Held
	for _, n := range k.sim.nodes {
		mayHaveHad := n.lost && k.sim.setup.recovers || n.wiped && n.wipedAt > x.made
		if !mayHaveHad && !n.disk.durable.object(part, []byte(key)).Clock.Covers(x.dot) {
			continue
		}
		holds = append(holds, ring.Held{Node: n.id, Owner: n.id})
	}
	if !op.Strict && len(holds) > 0 {
		return // others may stand in
	}
	places := []*ring.Placement{x.place} // the answer may have been under way while another was chosen
	for _, n := range k.sim.nodes {
		if n.up {
			places = append(places, n.core.env.Place)
		}
	}
	for _, place := range places {
		if _, enough := place.Enough(part, op.Level, holds); enough {
			return
		}
	}
	k.sim.failf("E2: %v of %s is durable on %v only", x.dot, key, holds)
}

func drawMoves(s *simSetup) {
	s.founds, s.moves, s.spares = true, true, 1+s.nodes%3
	s.nodes = 1 + s.nodes%5
	s.replicas = min(s.replicas, s.nodes)
	s.wipes = s.writeLevel != ring.One && s.replicas >= 3
	s.length += 20 * time.Second
}

// TestMoves lives through seeds in which the members change. With the build tag fewpartitions it
// has time for many, each twice.
func TestMoves(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	seeds, twice := byForm[uint64](1, 2, 8), uint64(4)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds, twice = 500, 1
	}
	runSeeds(t, "moved", seeds, twice, drawMoves)
}
