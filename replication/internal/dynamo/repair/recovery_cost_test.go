package repair_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// fill writes keys of size bytes each into the partitions of some hash tags.
func fill(t *testing.T, s *sim.Cluster, prefix string, tags, count, size int) (keys []string) {
	t.Helper()
	for i := range count {
		key := fmt.Sprintf("%s{%d}%d", prefix, i%tags, i)
		if _, err := s.Put(s.Nodes[i%2], key, key+strings.Repeat("v", size), ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
		keys = append(keys, key)
	}
	return keys
}

// awaitComplete runs the cluster until n reports that it lacks nothing, and checks that claim.
func awaitComplete(t *testing.T, s *sim.Cluster, n *sim.Node, limit time.Duration, keys []string) {
	t.Helper()
	began := s.Net.Now()
	s.RunFor(time.Second)
	for h := n.Core.Health().CatchUp; h.Missing+h.Unverified > 0; h = n.Core.Health().CatchUp {
		if s.RunFor(200 * time.Millisecond); s.Net.Now() > began+limit {
			t.Fatalf("after %v, %d partitions are missing and %d unverified", limit, h.Missing, h.Unverified)
		}
	}
	t.Logf("complete after %v", s.Net.Now()-began)
	for _, key := range keys {
		if !n.Has(key) {
			t.Fatalf("%s is missing", key)
		}
	}
}

// streamed returns the bytes that the streams of all nodes have read or received.
func streamed(s *sim.Cluster) (n int64) {
	for _, node := range s.Nodes {
		if !node.Up {
			continue
		}
		transfers := node.Core.Env.Throttle.Transfers()
		n += transfers.Bytes + transfers.Scanned
	}
	return n
}

func TestRestartDoesNotReadThePartitionsOfMissedWrites(t *testing.T) {
	testform.Slow(t)
	for _, bucket := range []string{"atomic/", "plain/"} {
		s := sim.AtomicCluster(t, 3, 3)
		unreachable := s.Nodes[2]
		fill(t, s, "old/", 20, 200, 2000)
		unreachable.Crash()
		s.RunFor(time.Second)
		missed := fill(t, s, bucket, 20, 300, 20)
		s.RunFor(15 * time.Second)
		s.SetLinks(60*time.Millisecond, 0)
		unreachable.Start()
		before := streamed(s)
		awaitComplete(t, s, unreachable, 10*time.Second, missed)
		s.RunFor(10 * time.Second)
		if n := streamed(s) - before; n > 0 {
			t.Errorf("%s: streams have read %d bytes", bucket, n)
		}
		for _, n := range s.Nodes {
			if left := replica.PendingHints(n.Replica, unreachable.ID.Number()); left > 0 {
				t.Errorf("%s: %s still has %d hints", bucket, n.ID, left)
			}
		}
	}
}

// The node returns before its peers have noticed that it was killed.
func TestQuickRestartDoesNotReadThePartitionsOfMissedWrites(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	unreachable := s.Nodes[2]
	unreachable.Paused = true
	var missed []string
	for i := range 50 {
		key := fmt.Sprint("k", i)
		s.Send(s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte(key)}, time.Minute,
			func([]byte) { missed = append(missed, key) })
	}
	s.RunFor(500 * time.Millisecond)
	unreachable.Crash()
	unreachable.Start()
	before := streamed(s)
	awaitComplete(t, s, unreachable, 10*time.Second, missed)
	if n := streamed(s) - before; n > 0 || len(missed) < 50 {
		t.Errorf("streams have read %d bytes for %d writes", n, len(missed))
	}
}

// The trees of a partition that is written all the time are never equal, but each leaf soon is.
func TestWritesInFlightDoNotCauseAScan(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{})
	keys := fill(t, s, "old/", 1, 100, 2000)
	s.SetLinks(20*time.Millisecond, 0)
	s.Nodes[2].Crash()
	s.Nodes[2].Start()
	s.RunFor(300 * time.Millisecond)
	before := streamed(s)
	for i := range 1000 {
		op := &wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "{0}new", i), Value: fmt.Append(nil, i)}
		s.Net.After(time.Duration(i)*5*time.Millisecond,
			func() { s.Send(s.Nodes[i%3], op, sim.Timeout, func([]byte) {}) })
	}
	awaitComplete(t, s, s.Nodes[2], 4*time.Second, keys)
	if n := streamed(s) - before; n > 0 {
		t.Errorf("streams have read %d bytes", n)
	}
}

// The pages wait on the link for longer than a request's timeout, and the connections break once.
func TestEmptyDiskReceivesOneCopyOverASlowLink(t *testing.T) {
	testform.Slow(t)
	const count, size, bandwidth = 600, 20_000, 1_300_000
	for _, bucket := range []string{"atomic/", "plain/"} {
		s := sim.AtomicCluster(t, 3, 3)
		empty := s.Nodes[2]
		keys := fill(t, s, bucket, 6, count, size)
		s.RunFor(time.Second)
		s.SetLinks(60*time.Millisecond, bandwidth)
		s.ReplaceDisk(empty)
		received := func() uint64 { return empty.Core.Counts.PulledBytes }
		s.Until(t, "half has arrived", func() bool { return received() > count*size/2 })
		for _, n := range s.Nodes[:2] {
			n.Crash()
		}
		s.RunFor(10 * time.Second)
		for _, n := range s.Nodes[:2] {
			n.Start()
		}
		awaitComplete(t, s, empty, 15*time.Second, keys)
		if copies := float64(received()) / (count * size); copies > 1.05 {
			t.Errorf("%s: received %.2f copies", bucket, copies)
		}
	}
}

func TestRepairSendsOnlyWhatDiffers(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
	unreachable := s.Nodes[2]
	fill(t, s, "old/", 1, 2000, 100)
	s.RunFor(time.Second)
	unreachable.Crash()
	missed := fill(t, s, "recent/", 1, 3, 100)
	s.RunFor(time.Second)
	before := s.SentByKind
	unreachable.Start()
	awaitComplete(t, s, unreachable, 5*time.Second, missed)
	if n := unreachable.Core.Counts.RepairsReceived; n != 3 {
		t.Errorf("%d objects were repaired", n)
	}
	// The hashes of all keys would take 16,000 bytes.
	if n := s.SentByKind[env.MsgPull] - before[env.MsgPull]; n > 2000 {
		t.Errorf("the requests took %d bytes", n)
	}
}

// Two replicas have values of one key that are too large to be merged.
func TestRefusedObjectDoesNotBlockRepair(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
	unreachable, key := s.Nodes[2], []byte("a{0}")
	unreachable.Crash()
	missed := fill(t, s, "z", 1, 1, 100)
	unreachable.Start()
	for i, n := range s.Nodes {
		value := version.Sibling{Dot: version.Dot{Actor: version.MakeActor(uint32(1+i/2), 1), Seq: 1},
			Value: make([]byte, version.MaxBytes/2)}
		n.Do(func(c *sim.Core) {
			c.Env.Do(&replica.Work{Kind: replica.WorkMerge, Part: ring.PartitionOf(key), Key: key,
				Object: version.Object{}.Update(nil, value, version.KeepSiblings)})
		})
	}
	s.RunFor(5 * time.Second)
	if !unreachable.Has(missed[0]) || unreachable.Core.Health().CatchUp.Unverified != 1 {
		t.Errorf("has the later key: %v; %+v", unreachable.Has(missed[0]), unreachable.Core.Health().CatchUp)
	}
}

// With one member down, an empty disk cannot recover its acceptor, so its trees lack the records for good.
func TestPartitionThatCannotConvergeIsNotScannedInEveryRound(t *testing.T) {
	testform.Slow(t)
	const count, size = 100, 5000
	s := sim.AtomicCluster(t, 3, 3)
	keys := fill(t, s, "plain/", 1, count, size)
	fill(t, s, "atomic/", 1, 50, 10)
	s.RunFor(time.Second)
	down := s.Nodes[2]
	s.ReplaceDisk(s.Nodes[1])
	down.Crash()
	s.RunFor(30 * time.Second)
	before := streamed(s)
	s.RunFor(30 * time.Second)
	if n := streamed(s) - before; n > 0 || s.Nodes[1].Replica.CanVote(ring.PartitionOf([]byte("{0}"))) {
		t.Errorf("streams have read %d bytes, or the acceptor has recovered", n)
	}
	down.Start()
	awaitComplete(t, s, s.Nodes[1], 15*time.Second, keys)
}
