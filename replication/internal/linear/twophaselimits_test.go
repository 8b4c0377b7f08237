package linear_test

import (
	"cmp"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/twophase"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file tests what a transaction across partitions refuses, and its limits.

func TestClientCannotSendAStep(t *testing.T) {
	p := newPair(t)
	for _, kind := range []wire.StepKind{wire.Decide, wire.Prepare, wire.Commit, wire.Abort, wire.Settle} {
		step := twophase.NewStep(kind, 1, partitionOf(p.b))
		want := wire.ErrOnlyForMembers.Error()
		switch kind {
		case wire.Decide:
			want = "unknown step"
		case wire.Prepare:
			step.Home, step.Writes = nil, fixture.CommitWrites("new", p.b).Txn.Writes
		}
		for _, n := range p.Nodes {
			_, err := p.CallRaw(n, wire.NewTransact(step))
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("step %d at %s: %v", kind, n.ID, err)
			}
		}
	}
	wantFinished(t, p.Cluster)
}

func TestClusterAtTheBaseLevelRefusesATransactionAcrossPartitions(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	s.Known = topology.BootstrapValue(ring.Bootstrap(s.Place, sim.ClusterID, "atomic=linearizable"))
	for _, n := range s.Nodes {
		n.Crash()
		n.Disk, n.HoldsLevel = s.NewDisk(), true
	}
	s.Heal()
	s.RunFor(5 * time.Second)
	keys := fixture.AtomicKeys(2)
	elsewhere := fixture.CommitWrites("v", keys[0])
	elsewhere.Txn.Home = []byte(keys[1])
	for _, n := range s.Nodes {
		for _, op := range []*wire.Op{fixture.CommitWrites("v", keys...), wire.NewTransact(elsewhere.Txn)} {
			if _, err := s.CallRaw(n, op); !errors.Is(err, wire.ErrCrossTag) {
				t.Errorf("%s at level %d: %v", n.ID, n.Core.Env.Level(), err)
			}
		}
	}
	if _, _, stored := s.CountStored(); stored > 0 {
		t.Errorf("%d objects are stored", stored)
	}
	s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("v", sim.CommitA, sim.CommitB))
}

func TestFailedCheckIsTheFirstOfAllPartitions(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	keys := fixture.AtomicKeys(4)
	s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("old", keys...))
	for failing := 1; failing < 1<<len(keys); failing++ {
		for _, anyCheck := range []bool{false, true} {
			txn := fixture.CommitWrites("new", keys...).Txn
			txn.Reads, txn.Home, txn.AnyCheck = readsOf(keys...).Txn.Reads, []byte(keys[failing%4]), anyCheck
			for i, key := range keys {
				have := []string{"old", "other"}[failing>>i&1]
				txn.Checks = append(txn.Checks, wire.Check{Key: []byte(key), If: wire.IfValue, Have: []byte(have)})
			}
			_, err := s.CallRaw(s.AnyMember(), wire.NewTransact(txn))
			failed, ok := errors.AsType[*wire.CheckError](err)
			if !ok || failing>>failed.Index&1 == 0 {
				t.Fatalf("the checks %04b fail with %v", failing, err)
			}
			isComplete := slices.Equal(valuesOf(failed.Reads), slices.Repeat([]string{"old"}, 4))
			if !anyCheck && (failed.Index != bits.TrailingZeros(uint(failing)) || !isComplete) {
				t.Errorf("the checks %04b fail with %+v", failing, failed)
			}
		}
	}
	wantFinished(t, s)
}

func TestAllTTLsOfATransactionCountFromOneTime(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	cache := ring.Settings{ring.CacheSetting(ring.Atomic): ring.Cache{TTL: time.Hour}.String()}
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Configure, Settings: cache}); err != nil {
		t.Fatal(err)
	}
	s.SetLinks(20*time.Millisecond, 0)
	s.Nodes[1].Clock = 300 * time.Millisecond
	s.RunFor(3 * time.Second)
	keys := fixture.AtomicKeys(12)
	for _, n := range s.Nodes {
		for _, ttl := range []time.Duration{time.Minute, 0} {
			op := fixture.CommitWrites("v", keys...)
			for i := range op.Txn.Writes {
				op.Txn.Writes[i].TTL = uint64(ttl.Milliseconds())
			}
			c := send(s, n, op, sim.Timeout).await(t, s)
			wantFinished(t, s)
			want := uint64(c.result.Now + cmp.Or(ttl, time.Hour).Milliseconds())
			for _, key := range keys {
				rec, _ := cas.RecordOf(n.Disk.Live.Object(partitionOf(key), []byte(key)))
				if c.err != nil || rec.Expires != want || rec.HidesExpiry != (ttl == 0) {
					t.Errorf("TTL %v through %s: %s has %+v, want %d; %v", ttl, n.ID, key, rec, want, c.err)
				}
			}
		}
	}
}

// largeWrites returns a transaction with about size bytes for each of the hash tags.
func largeWrites(fill string, size int, tags ...string) (op *wire.Op, keys []string) {
	const valueBytes = 128 << 10
	for _, tag := range tags {
		for i := range size / valueBytes {
			keys = append(keys, fmt.Sprint(tag, fill, i))
		}
	}
	return fixture.CommitWrites(strings.Repeat(fill, valueBytes-64), keys...), keys
}

// The intents of one partition would together exceed a message.
func TestLargestSharesOfOnePartitionTakeTurns(t *testing.T) {
	testform.Slow(t)
	p := newPair(t)
	longest := 0
	p.OnSend = func(_ *sim.Node, message []byte) { longest = max(longest, len(message)) }
	var calls []*call
	for i, size := range []int{1 << 20, wire.MaxTxnBytes, 256 << 10, wire.MaxTxnBytes, wire.MaxTxnBytes} {
		op, _ := largeWrites(fmt.Sprint(i), size, p.b)
		op.Txn.Home = []byte(p.a)
		calls = append(calls, send(p.Cluster, p.home, wire.NewTransact(op.Txn), 10*time.Second))
	}
	local, _ := largeWrites("l", wire.MaxTxnBytes, p.b)
	for i, c := range append(calls, send(p.Cluster, p.participant, local, 10*time.Second)) {
		if c.await(t, p.Cluster); c.err != nil {
			t.Errorf("transaction %d: %v", i, c.err)
		}
	}
	if longest > wire.MaxTxnBytes+1<<20 {
		t.Errorf("a message has %d bytes", longest)
	}
	wantFinished(t, p.Cluster)

	op, keys := largeWrites("x", wire.MaxTxnBytes+128<<10, p.b)
	op.Txn.Writes = append(p.writes("new").Txn.Writes, op.Txn.Writes...)
	if _, err := p.CallRaw(p.home, wire.NewTransact(op.Txn)); !errors.Is(err, wire.ErrTxnTooLarge) {
		t.Errorf("beyond the limit: %v", err)
	}
	if p.want("old"); p.other.Has(keys[0]) {
		t.Error("a refused write is stored")
	}
}

func TestLargestTransactionCommitsThroughANodeThatDoesNotLeadItsFirstKey(t *testing.T) {
	testform.Slow(t)
	p := newPair(t)
	longest := 0
	p.OnSend = func(_ *sim.Node, message []byte) { longest = max(longest, len(message)) }
	tags := p.KeysLedBy(p.home, 8)
	op, keys := largeWrites("v", wire.MaxSpanningTxnBytes/8, tags...)
	if c := send(p.Cluster, p.other, op, 10*time.Second).await(t, p.Cluster); c.err != nil {
		t.Fatal(c.err)
	}
	if got := read(t, p.Cluster, p.home, keys[0], keys[len(keys)-1]); got == "" || longest > wire.MaxMessageBytes {
		t.Errorf("a value has %d bytes, and a message %d", len(got), longest)
	}

	op.Txn.Writes = append(op.Txn.Writes, fixture.CommitWrites(strings.Repeat("v", 64<<10), p.b).Txn.Writes...)
	if _, err := p.CallRaw(p.other, op); !errors.Is(err, wire.ErrTxnTooLarge) {
		t.Errorf("beyond the limit: %v", err)
	}
	p.want("old")
}

// The participant stores its intent, and then loses its quorum.
func TestMarkWaitsForAParticipantThatIsDown(t *testing.T) {
	p := newPair(t)
	p.Loses = losing(func(_, _ *sim.Node, m *env.Message) bool {
		return isPaxos(m, cas.Accept, p.b) || isStep(m, wire.Commit)
	})
	p.MustCommit(t, p.home, p.writes("new"))
	p.participant.Paused = true
	p.Loses = losing(func(_, _ *sim.Node, m *env.Message) bool {
		return m.Kind == env.MsgPaxos && m.Part == partitionOf(p.b)
	})
	p.RunFor(20 * time.Second)

	// The home remains usable, also for a flush, which waits until nothing else is in progress.
	p.MustCommit(t, p.other, fixture.CommitWrites("v", p.a+"+", p.KeyLedBy(p.other)))
	p.MustCommit(t, p.other, sim.Flush(p.a+"+"))
	p.RunFor(time.Second)
	if marks := p.other.CommitRecord(partitionOf(p.a)).Marks; len(marks) != 1 {
		t.Fatalf("the home has the marks %v", marks)
	}
	p.Loses = nil
	p.Heal()
	p.want("new")
	p.RunFor(15 * time.Second)
	wantFinished(t, p.Cluster)
}
