package linear_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// An inquiry about a new key needs a ticket from after the last purge. A sender must get that ticket
// although the partition has had no request since the purge.
func TestWriteOfANewKeySurvivesAFailoverAfterAPurge(t *testing.T) {
	testform.Slow(t)
	for _, hasRestarted := range []bool{false, true} {
		s := sim.AtomicCluster(t, 3, 3)
		leader, sender := s.Nodes[0], s.Nodes[1]
		var tags []string // of two partitions of that leader
		for i := 0; len(tags) < 2; i++ {
			tag := fmt.Sprintf("atomic/{%d}", i)
			if leader.Core.Env.Place.Owners(ring.PartitionOf([]byte(tag)))[0] == leader.ID {
				tags = append(tags, tag)
			}
		}
		write := func(key string, isDelete bool) {
			t.Helper()
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Tombstone: isDelete}
			if _, err := s.Call(sender, op); err != nil {
				t.Errorf("%s (restart: %v): %v", key, hasRestarted, err)
			}
		}
		write(tags[0], false)
		write(tags[0], true)
		for slices.ContainsFunc(s.Nodes, func(n *sim.Node) bool { return n.Has(tags[0]) }) {
			if s.RunFor(10 * time.Second); s.Net.Now() > time.Hour {
				t.Fatal("the tombstone was not purged")
			}
		}
		if hasRestarted {
			leader.Crash()
			leader.Start()
			s.RunFor(30 * time.Second)
		}
		for range 4 { // every two seconds, a request asks for the tickets of all partitions
			write(tags[1], false)
			s.RunFor(time.Second)
		}
		isolate(s, leader)
		write(tags[0]+"new", false)
	}
}
