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

// An inquiry about a new key needs a ticket from after the purged tombstones, or from after the purge. A sender must
// get the latter although the partition has had no request since.
func TestWriteOfANewKeySurvivesAFailoverAfterAPurge(t *testing.T) {
	testform.Slow(t)
	for _, c := range []struct{ hasOldTicket, hasRestarted bool }{{false, false}, {true, false}, {true, true}} {
		s := sim.AtomicCluster(t, 3, 3)
		leader, sender := s.Nodes[0], s.Nodes[1]
		var tags []string // of two partitions of that leader
		for i := 0; len(tags) < 2; i++ {
			tag := fmt.Sprintf("atomic/{%d}", i)
			if leader.Core.Env.Place.Owners(ring.PartitionOf([]byte(tag)))[0] == leader.ID {
				tags = append(tags, tag)
			}
		}
		write := func(n *sim.Node, key string, isDelete bool) (version uint64) {
			t.Helper()
			response, err := s.Call(n, &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Tombstone: isDelete})
			if err != nil {
				t.Errorf("%s (%+v): %v", key, c, err)
			}
			version, _ = wire.VersionOf(response.Context)
			return version
		}
		deleter := sender
		if c.hasOldTicket {
			deleter = s.Nodes[2]
		}
		deleted := write(sender, tags[0], false)
		write(deleter, tags[0], true)
		for slices.ContainsFunc(s.Nodes, func(n *sim.Node) bool { return n.Has(tags[0]) }) {
			if s.RunFor(10 * time.Second); s.Net.Now() > time.Hour {
				t.Fatal("the tombstone was not purged")
			}
		}
		// Otherwise a write that was applied, deleted and purged would be taken for lost.
		for _, n := range s.Nodes {
			if gen := n.Core.Env.Replica.PurgeGeneration(ring.PartitionOf([]byte(tags[0]))); gen <= deleted {
				t.Errorf("%s has the generation %d after the purge of version %d", n.ID, gen, deleted)
			}
		}

		if c.hasRestarted {
			leader.Crash()
			leader.Start()
			s.RunFor(30 * time.Second)
		}
		for i := 0; c.hasOldTicket && i < 4; i++ { // every two seconds, a request asks for all tickets
			write(sender, tags[1], false)
			s.RunFor(time.Second)
		}
		isolate(s, leader)
		write(sender, tags[0]+"new", false)
	}
}
