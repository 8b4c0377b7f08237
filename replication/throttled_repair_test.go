package replication

import (
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// slowDown makes all storage work of a simulated cluster take as long as throttled work may.
func (s *simulation) slowDown(by time.Duration) {
	for _, n := range s.nodes {
		n.slow = by
	}
}

func TestAntiEntropyRepairsAlthoughScansOutlastItsTimeout(t *testing.T) {
	s := quietCluster(3, switches{Hints: true})
	away, key := s.nodes[2], []byte("k")
	if _, err := s.put(s.nodes[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	away.crash()
	s.net.Run(s.net.Now() + 20*time.Second)
	if _, err := s.ask(s.nodes[0], &wire.Op{Kind: wire.KindWrite, Key: key, Tombstone: true}); err != nil {
		t.Fatal(err)
	}
	away.start()
	s.slowDown(25 * time.Second)
	s.net.Run(s.net.Now() + 10*time.Minute)
	if o := away.disk.live.object(ring.PartitionOf(key), key); !o.Deleted() {
		t.Errorf("the node still has %s", describeObject(o))
	}
}

func TestReadingThePageDoesNotUseUpTheTimeOfTombstoneCollection(t *testing.T) {
	s := quietCluster(3, switches{})
	if _, err := s.put(s.nodes[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true, Level: ring.All}
	if _, err := s.ask(s.nodes[0], op); err != nil {
		t.Fatal(err)
	}
	s.slowDown(2 * time.Second) // the read, the check and its sync take 6 s together
	s.net.Run(s.net.Now() + 10*time.Minute)
	collected := uint64(0)
	for _, n := range s.nodes {
		collected += n.core.Counts.Collected
	}
	if collected == 0 {
		t.Error("the tombstone was not purged")
	}
}
