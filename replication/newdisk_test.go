package replication

import (
	"testing"
	"time"

	"kvd/replication/internal/topology"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node with a new disk had the members changed to say so, and was the only one who heard that it
// was done. The others refused it for its unknown disk, and with it the topology in which it was.
func TestNewDiskThatOnlyItsNodeKnowsOf(t *testing.T) {
	s := changingCluster(3, 3)
	if err := s.changeMembers(s.nodes[1], ring.Change{Do: ring.Pause}); err != nil {
		t.Fatal(err)
	}
	s.net.Run(s.net.Now() + time.Second)
	for _, n := range s.nodes[1:] { // a report came first
		n.do(func(c *Core) {
			c.env.Link("n1").Replaced = true
			topology.Inspect(&c.topology).SetDisk("n1", 99)
		})
	}
	s.nodes[0].do(func(c *Core) {
		c.env.Config.Disk = 99
		t, v := *c.env.Topology, c.env.Known
		t.Turn, t.Epoch = v.Turn+1, v.Turn+1
		t.Members = append([]ring.Member{}, t.Members...)
		t.Members[0].Disk = c.env.Config.Disk
		c.topology.Manager.Learn(register.Value{Turn: t.Turn, Voters: v.Voters, Data: t.AppendTo(nil)})
	})
	s.net.Run(s.net.Now() + 5*time.Second)
	for _, n := range s.nodes {
		if m, _ := n.core.env.Place.Member("n1"); m.Disk != 99 {
			t.Errorf("%s knows n1 with disk %d", n.id, m.Disk)
		}
		if n.core.env.Link("n1").Replaced { // then it ignored n1 until the next connection
			t.Errorf("%s takes the disk of n1 for one that was replaced", n.id)
		}
	}
}

// A node whose disk was lost had to be equal with each other owner before its reads counted. When
// one of these left, it was no longer asked for what only that one had had.
func TestLostDiskBesideAMoveIsNoWitness(t *testing.T) {
	e := newExchange(t, 3, 10)
	lost, other := e.stays[0], e.stays[1]
	e.net.Cut(lost.name, other.name)
	e.net.Cut(e.goes.name, other.name)
	e.net.Cut(other.name, e.goes.name)
	if _, err := e.put(lost, e.key(1), "new", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	lost.crash()
	lost.disk = e.newDisk()
	e.net.Heal()
	e.net.Cut(e.goes.name, other.name)
	e.net.Cut(other.name, e.goes.name)
	lost.start()
	e.copies()
	e.until(20*time.Second, "the newcomer has what others have", e.isCovered)
	e.phase(func(o *ring.Ownership) { o.Phase = ring.Switching })
	for _, n := range []*simNode{lost, other} { // the newcomer is cut off before it gives others anything
		e.net.Cut(n.name, e.comes.name)
		e.net.Cut(e.comes.name, n.name)
	}
	for range 100 {
		a, err := e.ask(other, &wire.Op{Kind: wire.KindRead, Key: []byte(e.key(1)), Level: ring.Quorum, Strict: true})
		if err == nil && (len(a.Values) != 1 || string(a.Values[0]) != "new") {
			t.Fatalf("a strict read misses what was acknowledged: %q", a.Values)
		}
		e.net.Run(e.net.Now() + 100*time.Millisecond)
	}
}

// A node with a new disk goes by the list that the cluster was founded with until it hears of a later
// topology. It took writes meanwhile for what it holds no more, and kept its copies for nobody.
func TestNewDiskWaitsForTheTopology(t *testing.T) {
	oneGoroutine(t)
	for seed := range 2 {
		s := changingCluster(4, 4)
		s.net.Run(s.net.Now() + time.Duration(seed)*37*time.Millisecond)
		if err := s.changeMembers(s.nodes[0], ring.Change{Do: ring.Replicas, Replicas: 3}); err != nil {
			t.Fatal(err)
		}
		s.net.Run(s.net.Now() + 20*time.Second)
		n := s.nodes[3]
		n.crash()
		n.disk = s.newDisk()
		n.start()
		for range 500 {
			if n.core.env.Ready && n.core.env.Place.Epoch == 1 {
				t.Fatal("it gives out dots by the list of the founding")
			}
			s.net.Run(s.net.Now() + 100*time.Microsecond)
		}
		s.net.Run(s.net.Now() + 10*time.Second)
		if !n.core.env.Ready || n.core.env.Place.Epoch == 1 {
			t.Fatal("it never begins")
		}
	}
}

// Before the first change of the members a node that became the steward put the number of a disk back
// that had been lost meanwhile, by what it had heard before. The node with the new disk was then taken
// for one that was replaced, and ended.
func TestDiskOfAnEarlierConnectionIsNotPutBack(t *testing.T) {
	s := changingCluster(3, 3)
	old := s.nodes[2].disk.number
	s.replaceDisk(s.nodes[2])
	s.net.Run(s.net.Now() + 10*time.Second)
	s.nodes[2].paused = true
	for _, n := range s.nodes[:2] {
		n.do(func(c *Core) {
			topology.Inspect(&c.topology).SetReport("n3", old, 0) // as if nothing had come since
			c.linkChanged("n3", false)
			topology.Inspect(&c.topology).Evaluate()
		})
	}
	s.net.Run(s.net.Now() + 2*time.Second)
	for _, n := range s.nodes[:2] {
		if m, _ := n.core.env.Place.Member("n3"); m.Disk != s.nodes[2].disk.number {
			t.Errorf("%s knows n3 with disk %d, not %d", n.id, m.Disk, s.nodes[2].disk.number)
		}
	}
}

// A member of a listed cluster that came back with --join was refused for being down itself.
func TestMemberRejoinsBeforeTheFirstChange(t *testing.T) {
	s := changingCluster(3, 3)
	n := s.nodes[1]
	n.crash()
	n.disk = s.newDisk()
	s.net.Run(s.net.Now() + 2*time.Second)
	rejoin := n.joining()
	m, _ := s.nodes[0].core.env.Place.Member(n.id)
	rejoin.Addr = m.Addr
	s.nodes[0].do(func(c *Core) { c.linkChanged(n.id, false) })
	if err := s.nodes[0].core.topology.Manager.MayChange(rejoin); err != nil {
		t.Error(err)
	}
}
