package repair_test

import (
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

func TestTreesAreBuiltSoonAfterObjectStoreReturns(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	s.PutAll(t, s.Nodes[0], 20, ring.All)
	n := s.Nodes[2]
	n.Crash()
	var b lsm.Batch
	b.Delete(replica.TreeStateKey)
	if err := n.Disk.Apply(&b); err != nil {
		t.Fatal(err)
	}
	s.Setup.Cold = true
	n.Start()
	n.Disk.Cold.Unavailable = true
	unbuilt := func() (count int) {
		for part := range ring.Partition(ring.Partitions) {
			if n.Replica.Root(part) == replica.UnknownRoot {
				count++
			}
		}
		return count
	}
	s.RunFor(5 * time.Second)
	before := unbuilt()
	n.Disk.Cold.Restore()
	s.RunFor(15 * time.Second)
	if before == 0 || unbuilt() > 0 {
		t.Errorf("%d trees were missing during the outage, and %d after it", before, unbuilt())
	}
}
