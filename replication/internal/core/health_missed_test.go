package core_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// outage makes a node miss writes until the returned function is called.
type outage func(s *sim.Cluster, n *sim.Node) (end func())

var outages = map[string]outage{
	"restart": func(_ *sim.Cluster, n *sim.Node) func() {
		n.Crash()
		return n.Start
	},
	"network partition": isolate,
	"pause": func(s *sim.Cluster, n *sim.Node) func() {
		n.Paused = true
		heal := isolate(s, n) // as if the send queues of its peers had overflowed
		return func() {
			heal()
			n.Resume()
		}
	},
	// The node rejects the records of its peers until they have adopted its purge generation.
	"later purge generation": func(s *sim.Cluster, n *sim.Node) func() {
		heal := isolate(s, n)
		return func() {
			n.Do(func(c *sim.Core) {
				c.Env.Do(replica.RepairRecords(ring.PartitionOf([]byte("{t}")), nil, 7, func(uint64, error) {}))
			})
			heal()
		}
	},
	"full disk": func(_ *sim.Cluster, n *sim.Node) func() {
		n.Disk.LimitFreeSpace(0)
		return func() { n.Disk.LimitFreeSpace(1 << 30) }
	},
}

func isolate(s *sim.Cluster, n *sim.Node) (heal func()) {
	for _, other := range s.Nodes {
		if other != n {
			s.Net.Cut(n.Name, other.Name)
			s.Net.Cut(other.Name, n.Name)
		}
	}
	return s.HealNetwork
}

// keepWriting writes a key so often that anti-entropy postpones its partition.
func keepWriting(s *sim.Cluster, n *sim.Node, key string) {
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("v")}
	s.Send(n, op, sim.Timeout, func([]byte) {
		s.Net.After(300*time.Millisecond, func() { keepWriting(s, n, key) })
	})
}

// claimsAllData reports whether a node reaches all its peers and reports no missing data.
func claimsAllData(s *sim.Cluster, n *sim.Node) bool {
	for _, other := range s.Nodes {
		if !n.Core.Env.Reachable(other.ID) {
			return false
		}
	}
	h := n.Core.Health()
	return !h.LowDiskSpace && h.CatchUp.Missing+h.CatchUp.Unverified == 0
}

// Hints can be lost, so the node that has missed linearizable writes must report it itself.
func TestHealthWaitsForMissedLinearizableWrites(t *testing.T) {
	testform.Slow(t)
	const keys = 40
	key := func(i int) string { return fmt.Sprint("atomic/{t}", i) }
	value := make([]byte, 20<<10) // the records fill several pages
	for name, begin := range outages {
		t.Run(name, func(t *testing.T) {
			s := sim.AtomicCluster(t, 3, 3)
			owners, _ := s.Owners(key(0))
			writer, absent := owners[0], owners[2]
			writer.Core.Shards[env.ShardOf(ring.PartitionOf([]byte(key(0))))].Env.Off.Hints = true
			runUntil(t, s, "the cluster has formed", func() bool { return claimsAllData(s, absent) })
			end := begin(s, absent)
			s.RunFor(15 * time.Second)
			for i := range keys {
				if _, err := s.Change(writer, key(i), wire.Change{Value: value}); err != nil {
					t.Fatal(err)
				}
			}
			keepWriting(s, writer, "busy{t}")
			s.RunFor(time.Second)
			if absent.Has(key(keys - 1)) {
				t.Fatal("the node has missed nothing")
			}
			end()
			s.RunFor(500 * time.Millisecond)
			began := s.Net.Now()
			runUntil(t, s, "the node has caught up", func() bool { return claimsAllData(s, absent) })
			if took := s.Net.Now() - began; took > 15*time.Second {
				t.Errorf("catching up took %v", took)
			}
			for i := range keys {
				if !absent.Has(key(i)) {
					t.Fatalf("the node reports no missing data, but lacks %s", key(i))
				}
			}
		})
	}
}

// A node that was down has accepted no writes, so its return must not make its peers verify theirs.
func TestRestartOfPeerLeavesPartitionsVerified(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	stays, restarts := s.Nodes[0], s.Nodes[1]
	runUntil(t, s, "the cluster has formed", func() bool { return claimsAllData(s, stays) })
	before := stays.Core.Env.Members.Incarnation(restarts.ID)
	restarts.Crash()
	s.RunFor(15 * time.Second)
	restarts.Start()
	runUntil(t, s, "the restart is known", func() bool {
		e := stays.Core.Env
		return e.Members.Incarnation(restarts.ID) > before && e.Reachable(restarts.ID)
	})
	for range 50 {
		if n := stays.Core.Health().CatchUp.Unverified; n > 0 {
			t.Fatalf("%d partitions are unverified", n)
		}
		s.RunFor(100 * time.Millisecond)
	}
}
