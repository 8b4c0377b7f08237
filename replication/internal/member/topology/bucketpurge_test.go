package topology_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

func mustSet(t *testing.T, s *sim.Cluster, rules ...version.Policy) {
	t.Helper()
	for _, rule := range rules {
		if err := s.SetBucket(s.Nodes[0], rule); err != nil {
			t.Fatalf("to %v: %v", rule, err)
		}
		s.RunFor(time.Second)
	}
}

func mustCall(t *testing.T, s *sim.Cluster, n *sim.Node, op *wire.Op) {
	t.Helper()
	if _, err := s.Call(n, op); err != nil {
		t.Fatal(err)
	}
}

func putOf(key string) *wire.Op {
	return &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("v")}
}

func deleteOf(key string) *wire.Op {
	return &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Tombstone: true}
}

func wantNowhere(t *testing.T, s *sim.Cluster, keys ...string) {
	t.Helper()
	for _, n := range s.Nodes {
		for _, key := range keys {
			if n.Has(key) {
				t.Errorf("%s stores %s", n.ID, key)
			}
		}
	}
	if s.Failure != "" {
		t.Error(s.Failure)
	}
}

func TestEmptiedBucketChangesItsRuleAtOnce(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 4, 3)
	s.RunFor(s.Nodes[0].Core.Env.Config.ClockGrace)
	var last cas.At
	for _, rule := range []version.Policy{version.Linearizable, version.LastWriterWins, version.Linearizable,
		version.KeepSiblings, version.Linearizable, version.KeepSiblings} {
		mustCall(t, s, s.Nodes[1], putOf("b/deleted"))
		s.RunFor(100 * time.Millisecond)
		owners, _ := s.Owners("b/deleted")
		key := []byte("b/deleted")
		if rec, ok := cas.RecordOf(owners[0].Disk.Live.Object(ring.PartitionOf(key), key)); ok {
			if rec.Version <= last {
				t.Errorf("the version %v follows %v", rec.Version, last)
			}
			last = rec.Version
		}
		mustCall(t, s, s.Nodes[2], deleteOf("b/deleted"))
		if err := s.PutFor(s.Nodes[1], "b/expired", time.Second); err != nil {
			t.Fatal(err)
		}
		if s.SetBucket(s.Nodes[0], rule) == nil {
			t.Fatalf("to %v: a value that has yet to expire is no obstacle", rule)
		}
		s.RunFor(2 * time.Second)
		mustSet(t, s, rule)
		wantNowhere(t, s, "b/deleted", "b/expired")
	}
}

// The tombstones of the other replicas must stay until the repair.
func TestMissedDeletePreventsPurge(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 3, 3)
	for _, n := range s.Nodes {
		n.Core.Env.Off.Hints, n.Core.Env.Off.Trees = true, true
	}
	mustCall(t, s, s.Nodes[0], putOf("b/k"))
	s.RunFor(time.Second)
	s.Net.Cut(s.Nodes[0].Name, s.Nodes[2].Name)
	mustCall(t, s, s.Nodes[0], deleteOf("b/k"))
	s.Net.Heal()
	err := s.SetBucket(s.Nodes[0], version.Linearizable)
	if err == nil || !strings.Contains(err.Error(), s.Nodes[2].Name+" has keys") {
		t.Errorf("the change: %v", err)
	}
	if got, err := s.Get(s.Nodes[2], "b/k", ring.All); err != nil || len(got.Values) > 0 {
		t.Errorf("the deleted key has %q, %v", got.Values, err)
	}
	mustSet(t, s, version.Linearizable) // the read has repaired the replica
}

// The last message of a put arrives when the bucket has its first rule again. Its coordinator still waits for it.
func TestDelayedWriteDoesNotOutlivePurge(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 3, 3)
	from, to := s.Nodes[0], s.Nodes[2]
	var delayed []byte
	s.OnSend = func(n *sim.Node, message []byte) {
		if n == to && bytes.Contains(message, []byte("delayed value")) {
			delayed = bytes.Clone(message)
		}
	}
	s.Net.Cut(from.Name, to.Name)
	put := putOf("b/key")
	put.Level, put.Value = ring.All, []byte("delayed value")
	s.Send(from, put, 20*time.Second, func([]byte) {})
	s.RunFor(10 * time.Millisecond)
	s.Net.Heal()

	mustCall(t, s, s.Nodes[1], deleteOf("b/key"))
	for _, rule := range []version.Policy{version.Linearizable, version.KeepSiblings} {
		if err := s.SetBucket(from, rule); err != nil { // both before the coordinator checks its put again
			t.Fatal(err)
		}
	}
	s.RunFor(time.Second) // until the bucket is open on every node
	to.Deliver(env.Event{Kind: env.EventMessage, From: from.ID, Message: delayed})
	s.RunFor(time.Minute)
	wantNowhere(t, s, "b/key")
}

func TestCrashDuringPurgeBringsNoKeyBack(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for step := 0; step < 60; step += testform.Size(7, 5, 1) {
		s := sim.ChangingCluster(t, 4, 3)
		from, to := version.KeepSiblings, version.Linearizable
		if step%2 == 1 {
			from, to = to, from
			mustSet(t, s, from)
		}
		var keys []string
		for i := range 6 {
			keys = append(keys, fmt.Sprint("b/", i))
			mustCall(t, s, s.Nodes[1], putOf(keys[i]))
			mustCall(t, s, s.Nodes[1], deleteOf(keys[i]))
		}
		s.RunFor(time.Second)

		victim := s.Nodes[step%4]
		s.Net.After(time.Duration(step)*2*time.Millisecond, func() {
			victim.Crash()
			s.Net.After(time.Duration(1+step%3*10)*time.Second, victim.Start)
		})
		_ = s.SetBucket(s.Nodes[(step+1)%4], to) // the crash may prevent it
		s.RunFor(time.Minute)
		for _, key := range keys {
			if got, err := s.Get(s.Nodes[0], key, ring.Quorum); err != nil || len(got.Values) > 0 {
				t.Errorf("step %d: %s has %q, %v", step, key, got.Values, err)
			}
		}
		mustSet(t, s, to)
		wantNowhere(t, s, keys...)
	}
}

func TestPausedClusterKeepsItsTombstones(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 3, 3)
	mustCall(t, s, s.Nodes[0], deleteOf("b/k"))
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Pause}); err != nil {
		t.Fatal(err)
	}
	err := s.SetBucket(s.Nodes[0], version.Linearizable)
	if err == nil || !strings.Contains(err.Error(), "kvd node resume") {
		t.Errorf("the change: %v", err)
	}
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Resume}); err != nil {
		t.Fatal(err)
	}
	mustSet(t, s, version.Linearizable)
}

// The purge takes several steps, and the value lies behind more tombstones than a count reports.
func TestValueBehindManyTombstonesPreventsPurge(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 2, 2)
	var keys []string
	last := ""
	for i := range 9000 {
		keys = append(keys, fmt.Sprint("b/", i))
		s.Send(s.Nodes[0], deleteOf(keys[i]), time.Second, func([]byte) {})
		if i%500 == 499 { // so quickly that no grace period ends
			s.RunFor(50 * time.Millisecond)
		}
		if ring.PartitionOf([]byte(keys[i])) == ring.Partitions-1 {
			last = keys[i]
		}
	}
	mustCall(t, s, s.Nodes[0], putOf(last))
	if err := s.SetBucket(s.Nodes[0], version.Linearizable); err == nil || !strings.Contains(err.Error(), last) {
		t.Errorf("the change: %v", err)
	}
	if !s.Nodes[0].Has(keys[0]) {
		t.Error("a tombstone was purged, although the bucket has a value")
	}
	mustCall(t, s, s.Nodes[0], deleteOf(last))
	mustSet(t, s, version.Linearizable)
	wantNowhere(t, s, keys...)
}

// The only replica of a value has a clock by which the value has expired.
func TestWrongClockPurgesNoValue(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 3, 1)
	if err := s.PutFor(s.Nodes[0], "b/k", time.Hour); err != nil {
		t.Fatal(err)
	}
	owners, _ := s.Owners("b/k")
	owners[0].Clock = 2 * time.Hour
	s.RunFor(5 * time.Second)
	if err := s.SetBucket(s.Nodes[0], version.Linearizable); err == nil {
		t.Error("the bucket has changed its rule")
	}
	if got, err := s.Get(s.Nodes[0], "b/k", ring.All); err != nil || len(got.Values) != 1 {
		t.Errorf("the key has %q, %v", got.Values, err)
	}
}

// All clocks jump ahead, and are corrected after the attempt. It comes at once, or when they have been steady again.
func TestClocksThatAreAllAheadPurgeNoValue(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for _, wait := range []time.Duration{2 * time.Second, time.Minute} {
		s := sim.ChangingCluster(t, 3, 3)
		if err := s.PutFor(s.Nodes[0], "b/k", time.Hour); err != nil {
			t.Fatal(err)
		}
		s.RunFor(time.Minute)
		setClocks := func(ahead time.Duration) {
			for _, n := range s.Nodes {
				n.Clock = ahead
			}
			s.RunFor(wait)
		}
		setClocks(2 * time.Hour)
		err := s.SetBucket(s.Nodes[0], version.Linearizable)
		if err == nil || !strings.Contains(err.Error(), "1 expired") {
			t.Errorf("the change after %v: %v", wait, err)
		}
		setClocks(0)
		if got, err := s.Get(s.Nodes[0], "b/k", ring.All); err != nil || len(got.Values) != 1 {
			t.Errorf("after %v, the key has %q, %v", wait, got.Values, err)
		}
	}
}

// A client whose request has timed out follows the change through the member list.
func TestRuleChangeReportsItsProgressAndRefusal(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 3, 3)
	mustCall(t, s, s.Nodes[0], deleteOf("b/deleted"))
	mustCall(t, s, s.Nodes[0], putOf("b/k"))
	s.RunFor(time.Second)
	coordinator := s.ByID[s.Nodes[0].Core.Topology.Rebalancer.Coordinator()]
	progress := func() wire.RuleChange {
		var m wire.ClusterMembers
		body, err := s.CallRaw(coordinator, &wire.Op{Kind: wire.KindMembers})
		if err != nil || json.Unmarshal(body, &m) != nil {
			t.Fatalf("%q, %v", body, err)
		}
		return m.RuleChange
	}

	slow := s.Nodes[slices.IndexFunc(s.Nodes, func(n *sim.Node) bool { return n != coordinator })]
	slow.Slow = 300 * time.Millisecond
	change := []byte(`{"do":"bucket","bucket":"b","rule":"linearizable"}`)
	s.Send(coordinator, &wire.Op{Kind: wire.KindMembers, Change: change}, 5*time.Second, func([]byte) {})
	s.Until(t, "the count is reported", func() bool { p := progress(); return p.IsRunning && p.Deleted > 0 })
	s.RunFor(5 * time.Second)
	if p := progress(); p.IsRunning || !strings.Contains(p.Refusal, "b/k") {
		t.Errorf("the change has ended with %+v", p)
	}
}

// The nodes have just started, so they keep expired values. The operator vouches for the clocks.
func TestExpiredBucketChangesItsRuleOnRequest(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 3, 3)
	if err := s.PutFor(s.Nodes[0], "b/k", time.Second); err != nil {
		t.Fatal(err)
	}
	change := ring.Change{Do: ring.Bucket, Bucket: "b", Rule: "linearizable", PurgeExpired: true}
	if err := s.ChangeMembers(s.Nodes[0], change); err == nil || !strings.Contains(err.Error(), "b/k") {
		t.Fatalf("before the expiry: %v", err)
	}

	s.RunFor(1100 * time.Millisecond)
	err := s.SetBucket(s.Nodes[0], version.Linearizable)
	if err == nil || !strings.Contains(err.Error(), "--purge-expired") {
		t.Fatalf("without the option: %v", err)
	}
	if err := s.ChangeMembers(s.Nodes[0], change); err != nil {
		t.Fatal(err)
	}
	mustCall(t, s, s.Nodes[0], putOf("b/k"))
}
