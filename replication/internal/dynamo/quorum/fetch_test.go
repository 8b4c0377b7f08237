package quorum_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sender"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// writeWith writes the key "k" with a context, and returns the next one. "" is a delete.
func writeWith(t *testing.T, s *sim.Cluster, n *sim.Node, context []byte, value string, level ring.Level) []byte {
	t.Helper()
	a, err := s.Call(n, &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte(value),
		Tombstone: value == "", Level: level, HasContext: true, Context: context})
	if err != nil {
		t.Fatal(err)
	}
	return a.Context
}

func emptyContext(t *testing.T, s *sim.Cluster) []byte {
	t.Helper()
	none, err := s.Get(s.Nodes[0], "k", ring.All)
	if err != nil {
		t.Fatal(err)
	}
	return none.Context
}

// dropLinks loses what is sent to and from n while f runs, for too short a time to start a repair.
func dropLinks(s *sim.Cluster, n *sim.Node, f func()) {
	isolate(s, n)
	f()
	s.HealNetwork()
}

// Two of the five nodes forward the write, and every seventh write is a delete.
func TestContextOfAWriteDiscardsNoUnreadValue(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	mine := emptyContext(t, s)
	writeWith(t, s, s.Nodes[0], mine, "theirs", ring.Quorum)
	for i := range 302 {
		value := fmt.Sprint("mine", i)
		if i%7 == 6 {
			value = ""
		}
		if mine = writeWith(t, s, s.Nodes[i%5], mine, value, ring.Quorum); len(mine) > 70 {
			t.Fatalf("the context has %d bytes after %d writes", len(mine), i)
		}
	}
	wantValues(t, s, s.Nodes[0], "k", "mine301", "theirs")
	writeWith(t, s, s.Nodes[1], mine, "", ring.Quorum)
	wantValues(t, s, s.Nodes[0], "k", "theirs")
}

// One actor has written both values, so no clock covers only the later one.
func TestCoordinatorThatMissedThePreviousWriteReplacesIt(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	owners, _ := s.Owners("k")
	mine := emptyContext(t, s)
	dropLinks(s, owners[2], func() {
		writeWith(t, s, owners[0], mine, "theirs", ring.Quorum)
		mine = writeWith(t, s, owners[0], mine, "first", ring.Quorum)
	})
	if o := storedObject(owners[2], "k"); len(o.Clock) > 0 {
		t.Fatal("the coordinator has", sim.DescribeObject(o))
	}
	writeWith(t, s, owners[2], mine, "second", ring.Quorum)
	wantValues(t, s, owners[1], "k", "second", "theirs")
}

func TestFetchOutlastsAChangeOfThePartitionEpoch(t *testing.T) {
	m := sim.NewScriptedCluster(t, 3, env.Switches{})
	s := m.Cluster
	owners, _ := s.Owners("k")
	mine := emptyContext(t, s)
	dropLinks(s, owners[2], func() {
		writeWith(t, s, owners[0], mine, "theirs", ring.Quorum)
		mine = writeWith(t, s, owners[0], mine, "first", ring.Quorum)
	})
	m.Decide(t, func(_ ring.Partition, o *ring.Ownership) { o.Since++ })
	s.OnSend = func(_ *sim.Node, msg []byte) {
		if env.Kind(msg[0]) == env.MsgRead {
			s.OnSend = nil
			s.Net.After(0, func() {
				m.Tell(owners[0])
				m.Tell(owners[1])
			})
		}
	}
	writeWith(t, s, owners[2], mine, "second", ring.Quorum)
	wantValues(t, s, owners[1], "k", "second", "theirs")
}

func TestWriteAtOneReplacesAPredecessorThatItCannotFetch(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	owners, _ := s.Owners("k")
	mine := emptyContext(t, s)
	dropLinks(s, owners[2], func() {
		writeWith(t, s, owners[0], mine, "theirs", ring.Quorum)
		mine = writeWith(t, s, owners[0], mine, "first", ring.Quorum)
		mine = writeWith(t, s, owners[2], mine, "second", ring.One)
	})
	s.RunFor(10 * time.Second)
	wantValues(t, s, owners[1], "k", "second", "theirs")
	writeWith(t, s, owners[1], mine, "third", ring.Quorum)
	wantValues(t, s, owners[1], "k", "theirs", "third")
}

func TestRepeatedPutDoesNotReviveADeletedKey(t *testing.T) {
	testform.Slow(t)
	const key = "{k}b"
	for _, deleted := range []string{"never", "before", "after", "after, unseen by the coordinator"} {
		for _, kind := range []string{"put", "batch", "forwarded"} {
			t.Run(deleted+"/"+kind, func(t *testing.T) {
				s := sim.ChangingCluster(t, 5, 3)
				owners, others := s.Owners(key)
				remove := func() {
					if err := s.Delete(owners[1], key); err != nil {
						t.Fatal(err)
					}
				}
				w := newManualWrite(t, s, key, "job")
				if kind == "batch" {
					w.op = wire.Op{Kind: wire.KindBatch, Key: []byte("{k}a"), Tombstone: true,
						Others: []wire.Write{{Key: []byte(key), Value: []byte("job")}}}
				}
				if deleted == "before" {
					remove()
				}
				w.abandon(owners[0])
				if deleted == "after" {
					remove()
				} else if len(deleted) > len("before") {
					dropLinks(s, owners[2], remove)
				}

				entry := owners[2]
				if kind == "forwarded" {
					entry = others[0]
				}
				_, err := w.complete(entry)
				if deleted == "never" || deleted == "before" {
					if err != nil {
						t.Error(err)
					}
					wantValues(t, s, owners[1], key, "job")
					return
				}
				if !errors.Is(err, wire.ErrInDoubt) {
					t.Errorf("the repeat has returned %v", err)
				}
				wantValues(t, s, owners[1], key)
			})
		}
	}
}

// A member of version 1.2 would refuse the context of a write that has left siblings. But a member
// that has yet to learn of the rise must accept it.
func TestWriteBelowTheNewestLevelReturnsAClock(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n := s.Nodes[0]
	mine := emptyContext(t, s)
	writeWith(t, s, n, mine, "theirs", ring.All)
	if mine = writeWith(t, s, n, mine, "first", ring.All); !version.HasUnread(mine) {
		t.Fatalf("the context is %x", mine)
	}
	n.Core.Env.Topology.Level = ring.BaseLevel
	if mine = writeWith(t, s, n, mine, "second", ring.All); version.HasUnread(mine) {
		t.Errorf("the context is %x", mine)
	}
	wantValues(t, s, n, "k", "second", "theirs")
}

// The first coordinator's clock is ahead. The client's own delete then seems to follow its put, and a
// delete that does follow it can have a timestamp in the same millisecond.
func TestRepeatedPutTellsItsOwnDeleteFromALaterOne(t *testing.T) {
	for _, isDeletedAgain := range []bool{false, true} {
		s := sim.ChangingCluster(t, 3, 3)
		owners, _ := s.Owners("k")
		ahead := owners[0]
		ahead.Clock = 800 * time.Millisecond
		var deletes sender.Deletes
		attempt := func(call *sender.Call, op *wire.Op, n *sim.Node, peer *sender.Peer) (response []byte) {
			peer.Clock.Assume(fixture.WallMillis+n.Clock.Milliseconds(), 0)
			to := sender.Target{TakesAttempts: true, HasNewFeatures: true, Peer: peer, Deletes: &deletes}
			sent := call.Prepare(op, to, s.Net.Now())
			s.Send(n, &sent, sim.Timeout, func(r []byte) { response = r })
			s.Until(t, "a response", func() bool { return response != nil })
			return response
		}
		complete := func(call *sender.Call, op *wire.Op, n *sim.Node) error {
			for peer := new(sender.Peer); ; {
				next := call.Responded(op, attempt(call, op, n, peer), s.Net.Now())
				if next.Step != sender.SameNode {
					return next.Err
				}
			}
		}
		newCall := func() *sender.Call { return new(sender.New(sender.Limits{Deadline: time.Hour}, 1)) }
		remove := func(n *sim.Node) {
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true}
			if err := complete(newCall(), op, n); err != nil {
				t.Fatal(err)
			}
		}

		remove(ahead)
		call, put := newCall(), &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v")}
		if isDeletedAgain {
			attempt(call, put, ahead, new(sender.Peer))
			remove(owners[1])
		} else {
			lost := sender.Target{TakesAttempts: true, Peer: new(sender.Peer), Deletes: &deletes}
			lost.Peer.Clock.Assume(fixture.WallMillis+ahead.Clock.Milliseconds(), 0)
			call.Prepare(put, lost, s.Net.Now())
		}
		ahead.Crash()
		s.Net.Run(call.Failed(put, wire.ErrInDoubt, s.Net.Now()).At)

		err := complete(call, put, owners[1])
		if errors.Is(err, wire.ErrInDoubt) != isDeletedAgain {
			t.Errorf("deleted again %v: the repeat returns %v", isDeletedAgain, err)
		}
		s.WantValue(t, owners[2], "k", map[bool]string{false: "v"}[isDeletedAgain])
	}
}

// Each response with another partition epoch began a further series of timers, and so of queries.
func TestFetchRepeatsItsQueriesAtASteadyPace(t *testing.T) {
	m := sim.NewScriptedCluster(t, 3, env.Switches{})
	s := m.Cluster
	owners, _ := s.Owners("k")
	mine := emptyContext(t, s)
	dropLinks(s, owners[2], func() {
		writeWith(t, s, owners[0], mine, "theirs", ring.Quorum)
		mine = writeWith(t, s, owners[0], mine, "first", ring.Quorum)
	})
	m.Decide(t, func(_ ring.Partition, o *ring.Ownership) { o.Since++ })
	m.Tell(owners[0])
	m.Tell(owners[1])

	var queries []time.Duration
	s.OnSend = func(to *sim.Node, msg []byte) {
		switch kind := env.Kind(msg[0]); {
		case kind == env.MsgTopology:
			msg[0] = 0 // the recipient drops it
		case kind == env.MsgRead && to == owners[0]:
			queries = append(queries, s.Net.Now())
		}
	}
	_, err := s.Call(owners[2], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), HasContext: true, Context: mine})
	if _, isUnavailable := errors.AsType[*wire.UnavailableError](err); !isUnavailable || len(queries) < 10 {
		t.Fatalf("%d queries: %v", len(queries), err)
	}
	for i := 2; i < len(queries); i++ {
		if pause, first := queries[i]-queries[i-1], queries[1]-queries[0]; pause < first/2 {
			t.Fatalf("query %d of %d comes after %v instead of %v", i, len(queries), pause, first)
		}
	}
}
