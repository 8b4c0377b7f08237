package settled_test

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/wire"
)

// All replicas have the same intent and the same old record, so their stamps agree.
func TestKeyOfAnIntentIsNotSettled(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	a, b := s.KeyLedBy(s.Nodes[0]), s.KeyLedBy(s.Nodes[1])
	s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("old", a, b))
	s.RunFor(time.Second)
	if _, isSettled := read(t, s, s.Nodes[2], b); !isSettled {
		t.Fatal("the key is not settled before the transaction")
	}

	s.Loses = func(_, _ *sim.Node, message []byte) bool {
		m, _ := env.DecodeMessage(message)
		step := sim.StepOf(&m)
		return step != nil && step.Kind == wire.Commit
	}
	s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("new", a, b))
	s.RunFor(20 * time.Millisecond)
	if value, _ := read(t, s, s.Nodes[2], b); value != "new" {
		t.Errorf("the key has the value %q after the transaction", value)
	}
}

// Five clients each keep incrementing two of the hundred keys together.
func TestSnapshotBesideTransactionsAcrossPartitionsNeverFails(t *testing.T) {
	testform.Slow(t)
	const pairs = 5
	for _, c := range []struct {
		nodes     int
		roundTrip time.Duration
	}{{3, 400 * time.Microsecond}, {5, 400 * time.Microsecond}, {5, 80 * time.Millisecond}} {
		s := sim.AtomicCluster(t, c.nodes, 3)
		names := fixture.AtomicKeys(100)
		s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("0", names...))
		s.SetLinks(c.roundTrip, 0)
		s.Net.Faults.Jitter = c.roundTrip / 4
		s.RunFor(3 * time.Second)

		acknowledged := make([]int, pairs)
		var write func(i int)
		write = func(i int) {
			op := fixture.CommitWrites(strconv.Itoa(acknowledged[i]+1), names[i], names[pairs+i])
			s.Send(s.AnyMember(), op, 10*time.Second, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Fatalf("%+v: %v", c, err)
				}
				acknowledged[i]++
				write(i)
			})
		}
		for i := range pairs {
			write(i)
		}
		s.RunFor(100 * c.roundTrip) // the nodes have to measure their links
		before := slices.Max(acknowledged)

		wanted := testform.Size(3, 8, 40)
		began := s.Net.Now()
		for range wanted {
			var got []int
			least := slices.Clone(acknowledged)
			sendSnapshot(t, s, s.AnyMember(), keysOf(100), func(numbers []int) { got = numbers })
			s.RunAtMost(time.Minute, func() bool { return got != nil })
			for i := range pairs {
				if got[i] != got[pairs+i] || got[i] < least[i] {
					t.Fatalf("%+v: the snapshot has %v after the writes %v", c, got[:2*pairs], least)
				}
			}
			s.RunFor(10*time.Millisecond + 4*c.roundTrip)
		}
		t.Logf("%+v: %d snapshots and %v writes in %v", c, wanted, acknowledged, s.Net.Now()-began)
		if slices.Min(acknowledged) < before+wanted/2 {
			t.Errorf("%+v: the snapshots have starved the writers: %v", c, acknowledged)
		}
	}
}
