package linear_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sender"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The pause of a backup delays transactions and the purging of tombstones, but no plain request.
func TestBackupPauseDelaysOnlyTransactionsAndPurges(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(sim.CommitA)
	n, other := owners[0], "atomic/{t}other" // another node would soon suspect the leader, and take over
	pause := func(isPaused bool) {
		for _, n := range s.Nodes {
			n.Replica.PauseCommits(isPaused)
		}
	}
	s.MustCommit(t, n, fixture.CommitWrites("0", sim.CommitA, sim.CommitB))
	s.RunFor(time.Second)
	pause(true)
	for _, change := range []wire.Change{{Value: []byte("v")}, {Do: wire.DoDelete}} {
		if _, err := s.Change(n, other, change); err != nil {
			t.Fatalf("a plain write during the pause: %v", err)
		}
	}
	if s.RunFor(2 * time.Second); !n.Has(other) {
		t.Error("a tombstone was purged during the pause")
	}
	var response []byte
	s.Send(n, fixture.CommitWrites("1", sim.CommitA, sim.CommitB), sim.Timeout, func(b []byte) { response = b })
	s.RunFor(500 * time.Millisecond)
	s.WantBoth(t, n, "0")
	if rec := commitRecord(n); response != nil || rec.Exists() {
		t.Fatalf("a transaction during the pause has the response %q and the record %+v", response, rec)
	}
	if failed := n.Core.Counts.StoreErrors; failed > 0 {
		t.Errorf("the pause counts as %d storage errors, which raises an alert", failed)
	}
	pause(false)
	s.RunFor(500 * time.Millisecond)
	if _, err := wire.DecodeResponse(response); err != nil {
		t.Fatalf("the transaction after the pause: %v", err)
	}
	s.WantBoth(t, n, "1")
	// If the pause ends between the purges of two owners, anti-entropy first restores the tombstone.
	if !s.RunAtMost(10*time.Second, func() bool { return !n.Has(other) }) {
		t.Error("the tombstone was not purged after the pause")
	}
}

// A write that had waited for over a second when its leader changed was refused as unavailable. Front ends took that
// for the lack of a quorum, and reported it to their clients.
func TestWriteThatOutwaitsItsLeaderIsRepeated(t *testing.T) {
	testform.Slow(t)
	const tags = 40
	for name, disturb := range map[string]func(s *sim.Cluster, n *sim.Node){
		"restart": func(s *sim.Cluster, n *sim.Node) { s.CrashFor(n, 300*time.Millisecond, false) },
		"pause":   func(s *sim.Cluster, n *sim.Node) { s.PauseFor(n, 3*time.Second) },
		"removal": func(s *sim.Cluster, n *sim.Node) { s.RetryChange(ring.Change{Do: ring.Remove, Node: n.ID}) },
		"join":    func(s *sim.Cluster, _ *sim.Node) { s.JoinSoon(s.AddSpare("spare")) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := sim.AtomicCluster(t, 5, 3)
			members, disturbed := s.Nodes[:5], s.Nodes[0]
			pauseCommits := func(isPaused bool) {
				for _, n := range members {
					if n.Up {
						n.Replica.PauseCommits(isPaused)
					}
				}
			}
			pending, refusals := 0, 0
			send := func(op *wire.Op) {
				pending++
				callAsFrontEnd(s, members[1+pending%4], op, &refusals, func(err error) {
					if pending--; err != nil {
						t.Errorf("%s: %v", op.Key, err)
					}
				})
			}
			sendAll := func() {
				for i := range tags {
					tagged := fmt.Sprintf("atomic/{%d}", i)
					send(increments(tagged+"a", tagged+"b"))
					send(increments(tagged+"a", tagged+"c"))
					send(increments(tagged+"a", fmt.Sprint("atomic/other", i)))
					send(incrementOp(tagged + "a"))
				}
			}
			isDone := func() bool { return pending == 0 }

			sendAll()
			s.Until(t, "each partition has a leader", isDone)
			pauseCommits(true)
			sendAll()
			s.RunFor(1900 * time.Millisecond)
			disturb(s, disturbed)
			s.RunFor(3100 * time.Millisecond)
			pauseCommits(false)
			s.Until(t, "all writes have ended", isDone)

			for i := range tags {
				sum, err := s.Change(members[1], fmt.Sprintf("atomic/{%d}a", i), wire.Change{Do: wire.DoAdd})
				if err != nil || string(sum.Value) != "8" {
					t.Errorf("8 increments give %q, %v", sum.Value, err)
				}
			}
			if isMove := name == "join" || name == "removal"; isMove && refusals == 0 {
				t.Error("no write has outwaited its leader")
			}
		})
	}
}

func increments(a, b string) *wire.Op {
	return wire.NewTransact(&wire.Txn{
		Writes: []wire.TxnWrite{{Key: []byte(a), Add: true, By: 1}, {Key: []byte(b), Add: true, By: 1}}})
}

// callAsFrontEnd sends a request to n, and repeats it by the rules of that node's front ends. It counts the responses
// with wire.ErrNoLeader in refusals.
func callAsFrontEnd(s *sim.Cluster, n *sim.Node, op *wire.Op, refusals *int, done func(error)) {
	began := s.Net.Now()
	deadline := began + wire.DefaultTimeout
	call := sender.New(sender.Limits{Began: began, Deadline: deadline, Unavailable: time.Second, IsLocal: true},
		s.Rand.Uint64())
	var attempt func()
	attempt = func() {
		sent := call.Prepare(op, sender.Target{}, s.Net.Now())
		s.Send(n, &sent, deadline-s.Net.Now(), func(response []byte) {
			if _, err := wire.DecodeResponse(response); wire.Cause(err) == wire.ErrNoLeader {
				*refusals++
			}
			next := call.Responded(op, response, s.Net.Now())
			if next.Step == sender.NextNode {
				next = call.RouteEnded(op, s.Net.Now())
			}
			if next.Step == sender.Finish {
				done(next.Err)
			} else {
				s.Net.After(max(next.At-s.Net.Now(), 0), attempt)
			}
		})
	}
	attempt()
}
