package quorum_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A member that cannot read batches must not be sent one. While it is down, groups are written
// without raising the feature level, and it later receives their keys one by one.
func TestIndependentBatchWithOldMember(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	old, keys := s.Nodes[2], []string{sim.BulkTags()[0], sim.BulkTags()[1]}
	for _, n := range s.Nodes[:2] {
		n.Core.Env.Link(old.ID).Level = ring.Expiry
	}
	s.RunFor(time.Second)
	op := batchOf("v", ring.Quorum, keys...)
	op.Independent = true
	if _, err := s.Call(s.Nodes[0], op); !errors.Is(err, wire.ErrBadRequest) || s.Nodes[0].Has(keys[0]) {
		t.Errorf("while the member is up: %v", err)
	}
	old.Crash()
	s.RunFor(10 * time.Second)
	if _, err := s.Call(s.Nodes[0], op); err != nil || s.Nodes[0].Core.Env.Level() != 0 {
		t.Errorf("while the member is down: %v, feature level %d", err, s.Nodes[0].Core.Env.Level())
	}
	old.Start()
	s.RunFor(10 * time.Second)
	if !old.Has(keys[0]) || !old.Has(keys[1]) {
		t.Error("the member has not received the keys")
	}
}

// A member that has reconnected may run an older release, even if it does so during a write.
func TestIndependentBatchIsNotSentToAReconnectedMember(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	keys := []string{sim.BulkTags()[0], sim.BulkTags()[1]}
	first, other := s.Nodes[0], s.Nodes[2]
	op := batchOf("v", ring.Quorum, keys...)
	op.Independent = true
	// Gossip clears the mark, so it is set again in each millisecond.
	runWhileStale := func(d time.Duration) {
		for end := s.Net.Now() + d; s.Net.Now() < end; {
			first.Do(func(c *sim.Core) { c.Env.Link(other.ID).ReleaseStale = true })
			s.RunFor(time.Millisecond)
		}
	}
	var err error
	done := func(resp []byte) { _, err = wire.DecodeAnswer(resp) }
	runWhileStale(time.Millisecond)
	s.Send(first, op, sim.Timeout, done)
	if runWhileStale(20 * time.Millisecond); !errors.Is(err, wire.ErrBadRequest) {
		t.Fatalf("a batch that starts after the reconnection: %v", err)
	}
	s.RunFor(5 * time.Second)
	first.Slow = 20 * time.Millisecond
	s.Send(first, op, sim.Timeout, done)
	s.RunFor(5 * time.Millisecond)
	if runWhileStale(150 * time.Millisecond); err != nil || other.Has(keys[0]) {
		t.Errorf("a batch in progress: %v; the member has received it: %v", err, other.Has(keys[0]))
	}
	s.RunFor(20 * time.Second)
	if !other.Has(keys[0]) || !other.Has(keys[1]) {
		t.Error("the member has not received the keys")
	}
}

func TestAwaitingWriteUsesFallbackReplicasUntilItHasAQuorum(t *testing.T) {
	for slow, wantsFallback := range map[int]bool{1: false, 2: true} {
		s := sim.ChangingCluster(t, 5, 3)
		part := ring.PartitionOf([]byte("k"))
		owners := s.Nodes[0].Core.Env.Place.Owners(part)
		for _, id := range owners[1 : 1+slow] {
			s.ByID[id].Slow = time.Duration(slow) * 100 * time.Millisecond // two count as silent
		}
		_, err := s.Call(s.ByID[owners[0]], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Level: ring.Quorum,
			Durability: lsm.Sync, AwaitReplicas: true})
		hasFallback := slices.ContainsFunc(s.Nodes, func(n *sim.Node) bool {
			return !slices.Contains(owners, n.ID) && n.Has("k")
		})
		if err != nil || hasFallback != wantsFallback {
			t.Errorf("%d slow replicas: %v; a fallback replica was used: %v", slow, err, hasFallback)
		}
	}
}
