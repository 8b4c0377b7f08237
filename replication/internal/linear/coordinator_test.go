package linear_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// endRound makes the leader of key's partition lose what it has only in memory.
func endRound(s *sim.Cluster, key string) {
	for _, n := range s.Nodes {
		for l := range linear.Leaders(n.ShardOf(key).Linear) {
			if l.Partition == ring.PartitionOf([]byte(key)) {
				l.End()
			}
		}
	}
}

// If a stored intent outlived the mark in the home's memory, one leader would abort it, and the next
// could find the stored mark and apply it again.
func TestRecoveredMarkDoesNotUndoALaterWrite(t *testing.T) {
	s, owners := sim.CommitCluster(t)
	const home, other = "atomic/{h}", "atomic/{k}"
	n := owners[0]
	s.MustCommit(t, n, fixture.CommitWrites("first", home, other))
	s.RunFor(2 * time.Second)
	s.MustCommit(t, n, fixture.CommitWrites("second", home, other))
	s.RunFor(30 * time.Millisecond)
	endRound(s, other)
	if _, err := s.Change(n, other, wire.Change{Value: []byte("later")}); err != nil {
		t.Fatal(err)
	}
	endRound(s, other)
	endRound(s, home)
	s.WantValue(t, n, home, "second")
	s.WantValue(t, n, other, "later")
	s.RunFor(3 * time.Second)
	s.WantValue(t, n, other, "later")
}

func TestFailedCheckOfALargeTransactionIsNamed(t *testing.T) {
	s, owners := sim.CommitCluster(t)
	txn := fixture.CommitWrites("v", "atomic/{h}").Txn
	txn.Home = txn.Writes[0].Key
	for i := range wire.MaxTxnKeys + 1 {
		txn.Checks = append(txn.Checks, wire.Check{Key: fmt.Appendf(nil, "atomic/{%d}", i%2), If: wire.IfAbsent})
	}
	txn.Checks[wire.MaxTxnKeys].If = wire.IfPresent
	_, err := s.CallRaw(owners[0], wire.NewTransact(txn))
	if failed, ok := errors.AsType[*wire.CheckError](err); !ok || failed.Index != wire.MaxTxnKeys {
		t.Errorf("got %v", err)
	}
}

func TestMoreClientsDoNotSlowContendedTransfersDown(t *testing.T) {
	testform.Slow(t)
	transfers := func(clients int) (n int) {
		s := sim.AtomicCluster(t, 3, 3)
		s.SetLinks(10*time.Millisecond, 1e9)
		rng := rand.New(rand.NewPCG(1, 2))
		var transfer func(via *sim.Node)
		transfer = func(via *sim.Node) {
			accounts := rng.Perm(4)
			op := fixture.CommitWrites("v", fmt.Sprint("atomic/", accounts[0]), fmt.Sprint("atomic/", accounts[1]))
			s.Send(via, op, 10*time.Second, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Error(err)
				}
				n++
				transfer(via)
			})
		}
		for i := range clients {
			transfer(s.Nodes[i%3])
		}
		s.RunFor(10 * time.Second)
		return n
	}
	if few, many := transfers(8), transfers(40); many < few*3/4 {
		t.Errorf("8 clients make %d transfers, and 40 make %d", few, many)
	}
}

func holdLong(t *testing.T, p *pair, key string) {
	read := readsOf(key)
	read.Txn.Hold, read.Txn.HoldMillis = true, wire.MaxHoldMillis
	send(p.Cluster, p.other, read, sim.Timeout).await(t, p.Cluster)
}

func TestTransactionWaitsForALongHoldWithoutItsLocks(t *testing.T) {
	p := newPair(t)
	holdLong(t, p, p.a)
	began := p.Net.Now()
	blind := send(p.Cluster, p.home, p.writes("blind"), 10*time.Second)
	p.RunFor(20 * time.Millisecond)
	txn := p.writes("holder").Txn
	txn.Checks = []wire.Check{{Key: []byte(p.a), If: wire.IfValue, Have: []byte("old")}}
	holder := send(p.Cluster, p.other, wire.NewTransact(txn), 10*time.Second).await(t, p.Cluster)
	if blind.await(t, p.Cluster); holder.err != nil || blind.err != nil || p.Net.Now()-began > time.Second {
		t.Errorf("after %v, the holder has %v, and the other transaction %v", p.Net.Now()-began, holder.err, blind.err)
	}
}

func TestTransactionThatTimesOutAtAKeyDeposesNoLeader(t *testing.T) {
	p := newPair(t)
	key := p.KeysLedBy(p.home, 20)[19]
	round := func() uint64 {
		p.MustCommit(t, p.other, fixture.CommitWrites("v", key))
		return p.home.Replica.PromisedRound(ring.PartitionOf([]byte(key)))
	}
	before := round()
	holdLong(t, p, p.a)
	if c := send(p.Cluster, p.other, p.writes("new"), 2*time.Second).await(t, p.Cluster); c.err == nil {
		t.Fatal("the transaction has passed the hold")
	}
	if after := round(); after != before {
		t.Errorf("another partition of the leader has gone from round %d to %d", before, after)
	}
}
