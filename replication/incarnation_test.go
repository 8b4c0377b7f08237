package replication

import (
	"fmt"
	"testing"
	"time"

	"kvd/replication/ring"
)

// clockAt sets the clock of a node that is down: it shows that many seconds since 1970.
func (n *simNode) clockAt(second uint32) {
	n.clock = time.Duration(int64(second)*1000-simWall)*time.Millisecond - n.sim.net.Now()
}

// rewritten writes a key at all nodes and tells whether both others have it, whatever the node that
// coordinated the write has forgotten.
func (s *simulation) rewritten(owners []*simNode) error {
	if _, err := s.put(owners[0], "k", "new", ring.All, true); err != nil {
		return err
	}
	s.net.Run(s.net.Now() + 60*time.Second)
	for _, n := range owners {
		o := n.disk.live.object(ring.PartitionOf([]byte("k")), []byte("k"))
		if v := o.Values(); len(v) != 1 || string(v[0].Value) != "new" {
			return fmt.Errorf("a write acknowledged at ALL is not at %s, which has %s", n.id,
				describeObject(o))
		}
	}
	return nil
}

// A node on an empty disk that was started again before it had heard from anybody took itself for
// one that knows its lives: with its clock behind, it gave out dots of a life before once more.
func TestEmptyDiskIsRememberedAcrossARestart(t *testing.T) {
	oneGoroutine(t)
	s := quietCluster(3, switches{})
	owners, _ := s.owners("k")
	a := owners[0]
	if _, err := s.put(a, "k", "old", ring.All, true); err != nil {
		t.Fatal(err)
	}
	first := a.replica.Incarnation()
	a.crash()
	a.disk = new(simDisk)
	a.clockAt(first - 1)
	a.start()
	a.crash()
	a.clockAt(first - 1)
	a.start()
	if a.core.env.Ready {
		t.Error("it is ready before it has asked")
	}
	s.net.Run(s.net.Now() + 30*time.Second)
	if err := s.rewritten(owners); err != nil {
		t.Error(err)
	}
}

// What others know of lives counts whichever of them answers first, and also when the disk refuses
// to note it at first.
func TestLastLifeIsTheLatestThatAnybodyKnows(t *testing.T) {
	s := quietCluster(3, switches{})
	a := s.nodes[0]
	a.crash()
	a.disk = new(simDisk)
	first := s.nodes[1].core.env.Members.Incarnation(a.id)
	s.nodes[2].core.env.Members.Lived(a.id, first+5)
	s.net.Cut(s.nodes[1].name, s.nodes[2].name)
	s.net.Cut(s.nodes[2].name, s.nodes[1].name)
	a.clockAt(first)
	a.start()
	a.disk.full = true
	s.net.Run(s.net.Now() + 5*time.Second)
	if a.core.env.Ready {
		t.Error("ready although the disk is full")
	}
	a.disk.full = false
	s.net.Run(s.net.Now() + 5*time.Second)
	if n := a.replica.Incarnation(); !a.core.env.Ready || n <= first+5 {
		t.Errorf("life %d after one that is known as %d, ready: %v", n, first+5, a.core.env.Ready)
	}
}

// Where all nodes were started anew, nobody has heard of the life whose disk is gone. What it has
// written tells of it.
func TestLivesAreKnownAfterARestartOfAll(t *testing.T) {
	oneGoroutine(t)
	s := quietCluster(3, switches{})
	owners, _ := s.owners("k")
	a := owners[0]
	if _, err := s.put(a, "k", "old", ring.All, true); err != nil {
		t.Fatal(err)
	}
	first := a.replica.Incarnation()
	for _, n := range owners {
		n.crash()
	}
	a.disk = new(simDisk)
	a.clockAt(first)
	for _, n := range owners {
		n.start()
	}
	s.net.Run(s.net.Now() + 30*time.Second)
	if n := a.replica.Incarnation(); n <= first {
		t.Errorf("life %d after %d", n, first)
	}
	if err := s.rewritten(owners); err != nil {
		t.Error(err)
	}
}
