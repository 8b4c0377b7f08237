package quorum_test

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The move of a partition ends during the first round of a write, whose coordinator lacks the previous value.
func TestSecondRoundOfAFormerOwnerSucceeds(t *testing.T) {
	testform.Slow(t)
	for name, c := range map[string]struct {
		needsNewDot, isForwarded, isBatch bool
		isDelete                          bool
		ttl                               uint64
		witnessDelay                      time.Duration
	}{
		"same dot":           {witnessDelay: 30 * time.Millisecond},
		"same dot, late":     {witnessDelay: 400 * time.Millisecond},
		"same dot, batch":    {isBatch: true, witnessDelay: 30 * time.Millisecond},
		"new dot":            {needsNewDot: true, witnessDelay: 30 * time.Millisecond},
		"same dot, delete":   {isDelete: true, witnessDelay: 30 * time.Millisecond},
		"new dot, delete":    {needsNewDot: true, isDelete: true, witnessDelay: 30 * time.Millisecond},
		"new dot, expiring":  {needsNewDot: true, ttl: 60_000, witnessDelay: 30 * time.Millisecond},
		"new dot, batch":     {needsNewDot: true, isBatch: true, witnessDelay: 30 * time.Millisecond},
		"new dot, forwarded": {needsNewDot: true, isForwarded: true, witnessDelay: 30 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			e := sim.NewPartitionMove(t, 0, 0)
			key, otherKey, entry := e.Key(1), e.Key(2), e.OldOwner
			e.StartCopying()
			if c.needsNewDot {
				e.OtherOwners[0].Clock = 50 * time.Millisecond
			}
			e.OldOwner.Stalled = time.Minute
			old := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("old")}
			mustCall(t, e.Cluster, e.OtherOwners[0], old)
			e.OldOwner.Stalled = 0
			for _, n := range append(e.OtherOwners[:2:2], e.NewOwner) {
				n.BeforeWork = func(w *replica.Work) time.Duration {
					if w.Kind == replica.WorkMerge && w.Blind {
						return c.witnessDelay
					}
					return 0
				}
			}

			op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("new"), TTL: c.ttl}
			if c.isDelete {
				op.Value, op.Tombstone = nil, true
			}
			if c.isBatch {
				op.Kind, op.Others = wire.KindBatch, []wire.Write{{Key: []byte(otherKey), Value: []byte("other")}}
			}
			if c.isForwarded {
				entry = e.NewOwner
				for i := range 200 { // pending requests make the other owners the worse choice
					shard, peer := entry.ShardOf(key).Env, e.OtherOwners[i%2].ID
					shard.RequestSent(peer)
					e.Net.After(time.Millisecond, func() { shard.RequestDone(peer, -1) })
				}
			}
			result := sim.ErrNoResponse
			e.Send(entry, op, 10*time.Second, func(b []byte) { _, result = wire.DecodeResponse(b) })
			e.RunFor(10 * time.Millisecond)
			e.Decide(t, func(part ring.Partition, o *ring.Ownership) {
				if part == e.Part {
					*o = ring.Ownership{From: o.To, Left: []ring.NodeID{e.OldOwner.ID}}
				}
			})
			for _, n := range e.Nodes {
				e.Tell(n)
			}

			e.RunFor(2 * time.Second)
			if rounds := e.OldOwner.Core.Counts.Looked; result != nil || rounds != 1 {
				t.Fatalf("after %d second rounds of the former owner: %v", rounds, result)
			}
			for _, n := range append(e.OtherOwners[:2:2], e.NewOwner) {
				o := e.Holds(n)[key]
				isWritten := func(s version.Sibling) bool {
					hasExpiry := s.Expires != 0
					return bytes.Equal(s.Value, op.Value) && s.Tombstone == c.isDelete && hasExpiry == (c.ttl != 0)
				}
				if len(o.Siblings) != 1 || !isWritten(o.Siblings[0]) {
					t.Errorf("%s stores %s", n.ID, sim.DescribeObject(o))
				}
			}
			if c.isBatch {
				e.WantValue(t, e.NewOwner, otherKey, "other")
			}
		})
	}
}

// Reads switch to the new owners between the two rounds. The write still needs a majority of the old ones, of which
// one is down.
func TestLeavingOwnerCountsInTheSecondRound(t *testing.T) {
	e := sim.NewPartitionMove(t, 0, 0)
	write := func(value string) *wire.Op {
		return &wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(1)), Value: []byte(value)}
	}
	e.StartCopying()
	e.OldOwner.Stalled = time.Minute
	mustCall(t, e.Cluster, e.OtherOwners[0], write("old"))
	e.OldOwner.Stalled = 0
	e.OtherOwners[1].Stalled = time.Minute
	e.OtherOwners[0].BeforeWork = func(w *replica.Work) time.Duration {
		if w.Kind == replica.WorkMerge && w.Blind {
			return 30 * time.Millisecond
		}
		return 0
	}

	result := sim.ErrNoResponse
	e.Send(e.OldOwner, write("new"), 10*time.Second, func(b []byte) { _, result = wire.DecodeResponse(b) })
	e.RunFor(10 * time.Millisecond)
	e.Decide(t, func(part ring.Partition, o *ring.Ownership) {
		if part == e.Part {
			o.Phase = ring.Switching
		}
	})
	for _, n := range e.Nodes {
		e.Tell(n)
	}
	if e.RunFor(2 * time.Second); result != nil || e.OldOwner.Core.Counts.Looked != 1 {
		t.Errorf("after %d second rounds: %v", e.OldOwner.Core.Counts.Looked, result)
	}
}

// Clients of all five nodes overwrite eight keys without contexts, while the weights change. The replicas are slow,
// so that a write can outlast several steps of a move.
func TestHotKeysFailNoWriteWhileTheyMove(t *testing.T) {
	testform.Slow(t)
	for _, roundTrip := range []time.Duration{400 * time.Microsecond, 20 * time.Millisecond} {
		s := sim.ChangingCluster(t, 5, 3)
		s.SetLinks(roundTrip, 0)
		for _, n := range s.Nodes {
			n.BeforeWork = func(w *replica.Work) time.Duration {
				if w.Kind == replica.WorkMerge && w.Blind {
					return time.Duration(s.Rand.IntN(100)) * time.Millisecond
				}
				return 0
			}
		}
		writes, isOver := 0, false
		var write func(n *sim.Node)
		write = func(n *sim.Node) {
			// The simulator's checks take time with the square of a key's writes.
			key := fmt.Appendf(nil, "{tag%d}%d", s.Rand.IntN(8), s.Net.Now()/time.Second)
			writes++
			op := &wire.Op{Kind: wire.KindWrite, Key: key, Value: fmt.Append(nil, writes), Durability: lsm.Sync}
			began := s.Net.Now()
			s.Send(n, op, 10*time.Second, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Errorf("round trip %v: %s fails after %v: %v", roundTrip, n.ID, s.Net.Now()-began, err)
				}
				if !isOver {
					s.Net.After(5*time.Millisecond, func() { write(n) })
				}
			})
		}
		for client := range 30 {
			write(s.Nodes[client%5])
		}

		for i := range 10 {
			change := ring.Change{Do: ring.Set, Node: s.Nodes[i/2].ID, Weight: 4 - 3*(i%2)}
			if err := s.ChangeMembers(s.Nodes[0], change); err != nil {
				t.Fatal(err)
			}
			if _, err := s.Settle(time.Minute); err != nil {
				t.Fatal(err)
			}
		}
		isOver = true
		s.RunFor(time.Second)
		t.Logf("round trip %v: %d writes in %v", roundTrip, writes, s.Net.Now())
	}
}
