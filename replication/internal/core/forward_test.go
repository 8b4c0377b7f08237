package core_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A client that is connected to only one node has most of its writes forwarded. If the owner that
// has received a write crashes, that node repeats the write at another owner.
func TestForwardedWriteSucceedsWhenItsOwnerCrashes(t *testing.T) {
	testform.Slow(t)
	// The owner crashes before the write arrives, before it is replicated, or before the response.
	for after := time.Duration(0); after < 2*time.Millisecond; after += 500 * time.Microsecond {
		s := sim.QuietCluster(t, 5, env.Switches{})
		_, others := s.Owners("k")
		// An owner refuses the first write as late, because its sender has no reading of its clock.
		for range 10 {
			if _, err := s.Put(others[0], "{k}other", "v", ring.Quorum, true); err != nil {
				t.Fatal(err)
			}
		}
		var first *sim.Node
		s.OnSend = func(to *sim.Node, msg []byte) {
			if env.Kind(msg[0]) == env.MsgForward {
				first, s.OnSend = to, nil
				s.Net.After(after, to.Crash)
			}
		}

		began := s.Net.Now()
		_, err := s.Put(others[0], "k", "v", ring.Quorum, true)
		if took := s.Net.Now() - began; err != nil || took > 200*time.Millisecond || first.Up {
			t.Fatalf("crashed after %v: %v after %v; the owner is still up: %t", after, err, took, first.Up)
		}

		first.Start()
		s.RunFor(5 * time.Second)
		if a, err := s.Get(others[0], "k", ring.All); err != nil || len(a.Values) != 1 || string(a.Values[0]) != "v" {
			t.Errorf("crashed after %v: the key has %q, %v", after, a.Values, err)
		}
	}
}

// If no other owner can take over, the client gets an error promptly, not at the deadline.
func TestForwardedWriteFailsPromptlyWhenAllOwnersCrash(t *testing.T) {
	s := sim.QuietCluster(t, 5, env.Switches{})
	owners, others := s.Owners("k")
	for _, n := range owners {
		n.Slow = 5 * time.Second
	}
	var response []byte
	began, took := s.Net.Now(), time.Duration(0)
	s.Send(others[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k")}, time.Minute, func(a []byte) {
		response, took = a, s.Net.Now()-began
	})
	s.Net.Run(began + 100*time.Millisecond)
	for _, n := range owners {
		n.Crash()
	}
	s.Net.Run(began + time.Minute + time.Second)
	if _, err := wire.DecodeResponse(response); !errors.Is(err, wire.ErrInDoubt) || took > 5*time.Second {
		t.Errorf("after %v: %v", took, err)
	}
}

// If the rebalance coordinator has just become unresponsive, the node that receives a membership
// change makes it itself.
func TestMembershipChangeWithUnresponsiveCoordinator(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	coordinator := s.ByID[s.Nodes[0].Core.Topology.Rebalancer.Coordinator()]
	coordinator.Paused = true
	for _, n := range s.Nodes {
		if n == coordinator {
			continue
		}
		began := s.Net.Now()
		op := &wire.Op{Kind: wire.KindMembers, Change: []byte(`{"do":"pause"}`)}
		if _, err := s.CallRaw(n, op); err != nil || !n.Core.Env.Topology.Paused || s.Net.Now()-began > time.Second {
			t.Errorf("%s, after %v: %v", n.ID, s.Net.Now()-began, err)
		}
	}
}

// Forwarded requests that are lost with their connection must not leave their targets marked as
// unresponsive until the client deadline.
func TestLostForwardDoesNotMarkOwnersUnresponsive(t *testing.T) {
	s := sim.QuietCluster(t, 4, env.Switches{})
	owners, others := s.Owners("k")
	d := others[0]
	link := func(n *sim.Node, up bool) {
		d.Step(env.Event{Kind: env.EventLink, From: n.ID, Up: up})
		n.Step(env.Event{Kind: env.EventLink, From: d.ID, Up: up})
	}
	for _, o := range owners {
		s.Net.Cut(d.Name, o.Name)
		s.Net.Cut(o.Name, d.Name)
	}
	for range owners {
		s.Send(d, &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), Level: ring.Quorum,
			Strict: true}, time.Hour, func([]byte) {})
		s.RunFor(400 * time.Millisecond)
	}
	for _, o := range owners {
		link(o, false)
	}
	s.HealNetwork()
	s.RunFor(100 * time.Millisecond)
	for _, o := range owners {
		link(o, true)
	}
	s.RunFor(20 * time.Second)
	if _, err := s.Put(d, "k", "v", ring.Quorum, true); err != nil {
		t.Errorf("20 s after all links are restored: %v", err)
	}
}

// A forwarded write waits in the socket of a paused node, or in the queue of a paused leader, until
// its sender has given up and the client has written a newer value.
//
// The sender voids the attempt and repeats the write.
func TestPausedNodeDropsAbandonedForwardedWrite(t *testing.T) {
	testform.Slow(t)
	for _, key := range []string{"k", "atomic/k"} {
		t.Run(key, func(t *testing.T) {
			for after := time.Duration(0); after < time.Millisecond; after += 250 * time.Microsecond {
				forwardToPausedNode(t, key, after)
			}
		})
	}
}

func forwardToPausedNode(t *testing.T, key string, pauseAfter time.Duration) {
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners(key)
	via := others[0]
	if _, err := s.Put(via, key, "first", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	s.OnSend = func(to *sim.Node, msg []byte) {
		if env.Kind(msg[0]) == env.MsgForward {
			s.OnSend = nil
			s.Net.After(pauseAfter, func() { s.PauseFor(to, 4*time.Second) })
		}
	}
	isOver := false
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Tombstone: true, Strict: true}
	s.Send(via, op, time.Minute, func([]byte) { isOver = true })
	s.Until(t, "the sender gives up", func() bool { return isOver })
	if _, err := s.Put(via, key, "later", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	s.RunFor(10 * time.Second)
	s.WantValue(t, owners[0], key, "later")
}

// The write times out before its sender suspects the leader, so no inquiry ends the round of its ticket.
func TestForwardedWriteThatArrivesAfterItsDeadlineIsRefused(t *testing.T) {
	const key = "atomic/k"
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners(key)
	leader, via := owners[0], others[0]
	if _, err := s.Put(via, key, "first", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	var delayed []byte
	s.OnSend = func(to *sim.Node, msg []byte) {
		if to == leader && env.Kind(msg[0]) == env.MsgForward {
			delayed = bytes.Clone(msg)
		}
	}
	s.Net.Cut(via.Name, leader.Name)
	isOver := false
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Tombstone: true, Strict: true}
	s.Send(via, op, 20*time.Millisecond, func([]byte) { isOver = true })
	s.Until(t, "the forwarded write times out", func() bool { return isOver && delayed != nil })
	s.OnSend = nil
	s.Net.Heal()
	if _, err := s.Put(leader, key, "later", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	leader.Step(env.Event{Kind: env.EventMessage, From: via.ID, Message: delayed})
	s.RunFor(100 * time.Millisecond)
	s.WantValue(t, leader, key, "later")
}

// The write waits in the queue of its leader, whose pings are at most briefly delayed.
func TestQueuedForwardIsNotUnavailable(t *testing.T) {
	for _, silence := range []time.Duration{10 * time.Millisecond, 400 * time.Millisecond} {
		t.Run(silence.String(), func(t *testing.T) { checkQueuedForward(t, silence) })
	}
}

func checkQueuedForward(t *testing.T, silence time.Duration) {
	const key = "atomic/k"
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners(key)
	leader, via := owners[0], others[0]
	if _, err := s.Put(via, key, "first", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	s.OnSend = func(to *sim.Node, msg []byte) {
		if to == leader && env.Kind(msg[0]) == env.MsgForward {
			queued := env.Event{Kind: env.EventMessage, From: via.ID, Message: bytes.Clone(msg)}
			s.Net.After(time.Second, func() { leader.Step(queued) })
		}
	}
	for _, owner := range owners { // with all of them silent, the leader is not replaced
		s.Net.Cut(via.Name, owner.Name)
	}
	s.Net.After(silence, s.Net.Heal)
	var response []byte
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Tombstone: true, Strict: true}
	s.Send(via, op, time.Minute, func(b []byte) { response = bytes.Clone(b) })
	s.Until(t, "the write ends", func() bool { return response != nil })
	if _, err := wire.DecodeResponse(response); !errors.Is(err, wire.ErrOverloaded) {
		t.Errorf("got %v, want an overloaded node", err)
	}
	s.WantValue(t, leader, key, "first")
}

// A relay continues at the next owner only if that can help, and is safe.
func TestForwardsOfARefusedWrite(t *testing.T) {
	testform.Slow(t)
	fill := func(n *sim.Node) { n.Disk.Full = true }
	for name, c := range map[string]struct {
		prepare  func(owner *sim.Node)
		op       wire.Op
		pause    time.Duration // of the relay, while the first response is in transit
		want     error
		forwards uint64
	}{
		"all disks are full":     {prepare: fill, want: lsm.ErrDiskFull, forwards: 3},
		"the client may be gone": {prepare: fill, pause: 1500 * time.Millisecond, want: lsm.ErrDiskFull, forwards: 1},
		"the request is invalid": {prepare: func(*sim.Node) {},
			op:   wire.Op{Key: cas.CommitKey(ring.PartitionOf([]byte("k"))), Tombstone: true},
			want: wire.ErrBadRequest, forwards: 1},
		"the owners lack memory": {prepare: func(n *sim.Node) { n.Core.Env.UseMemory(budget.NewMemory(1 << 20)) },
			op: wire.Op{Value: make([]byte, 500<<10)}, want: wire.ErrOverloaded, forwards: 1},
	} {
		s := sim.ChangingCluster(t, 5, 3)
		owners, others := s.Owners("k")
		relay := others[0]
		s.PutAll(t, relay, 100, ring.Quorum) // so that the relay knows the clock of each owner
		for _, n := range owners {
			c.prepare(n)
		}
		forwards := uint64(0)
		s.OnSend = func(_ *sim.Node, msg []byte) {
			if env.Kind(msg[0]) == env.MsgForwarded {
				forwards++
				s.PauseFor(relay, c.pause)
			}
		}
		c.op.Kind = wire.KindWrite
		if c.op.Key == nil {
			c.op.Key = []byte("k")
		}
		began := s.Net.Now()
		_, err := s.Call(relay, &c.op)
		took := s.Net.Now() - began
		if !errors.Is(err, c.want) || forwards != c.forwards || took > c.pause+10*time.Millisecond {
			t.Errorf("%s: %d forwards in %v: %v", name, forwards, took, err)
		}
	}
}

// The relay found the only owner with room, which stored the write, and so turned a refusal into an unknown outcome.
func TestRelayStopsIfTooFewDisksHaveSpace(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	owners, others := s.Owners("k")
	relay, last := others[0], owners[2]
	last.Degrade(sim.Slowness{Reads: 5 * time.Millisecond}) // so that the relay prefers the others
	s.PutAll(t, relay, 100, ring.Quorum)
	for _, n := range []*sim.Node{owners[0], owners[1], relay} {
		n.Disk.LimitFreeSpace(0)
	}
	for _, c := range []struct {
		fill     *sim.Node
		level    ring.Level
		isSloppy bool
		want     error
	}{{relay, ring.Quorum, false, lsm.ErrDiskFull}, {relay, ring.Quorum, true, nil},
		{others[1], ring.Quorum, true, lsm.ErrDiskFull}, {relay, ring.One, false, nil}} {
		c.fill.Disk.LimitFreeSpace(0)
		s.RunFor(2 * env.DiskReportInterval)
		op := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), Level: c.level, Sloppy: c.isSloppy}
		if _, err := s.Call(relay, &op); !errors.Is(err, c.want) {
			t.Errorf("at %v: got %v, want %v", c.level, err, c.want)
		}
	}
}

func TestRelayCountsNoDeadMemberAsHavingSpace(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	owners, others := s.Owners("k")
	owners[2].Degrade(sim.Slowness{Reads: 5 * time.Millisecond})
	s.PutAll(t, others[0], 100, ring.Quorum)
	for _, n := range []*sim.Node{owners[0], owners[1], others[0]} {
		n.Disk.LimitFreeSpace(0)
	}
	others[1].Crash()
	s.RunFor(30 * time.Second)
	if _, err := s.Put(others[0], "k", "v", ring.Quorum, false); !errors.Is(err, lsm.ErrDiskFull) {
		t.Errorf("got %v, want ErrDiskFull", err)
	}
}

// Only the first write of a batch decided whether it needs room.
func TestRelayStopsForBatchWithAnyPut(t *testing.T) {
	testform.Slow(t)
	for _, c := range []struct {
		isDelete [2]bool
		want     error
	}{
		{[2]bool{false, true}, lsm.ErrDiskFull},
		{[2]bool{true, false}, lsm.ErrDiskFull},
		{[2]bool{true, true}, nil},
	} {
		s := sim.ChangingCluster(t, 5, 3)
		owners, others := s.Owners("{k}a")
		owners[2].Degrade(sim.Slowness{Reads: 5 * time.Millisecond}) // so that the relay prefers the others
		s.PutAll(t, others[0], 100, ring.Quorum)
		for _, n := range []*sim.Node{owners[0], owners[1], others[0], others[1]} {
			n.Disk.LimitFreeSpace(0)
		}
		s.RunFor(2 * env.DiskReportInterval)
		batch := wire.Op{Kind: wire.KindBatch, Level: ring.Quorum, Durability: lsm.Sync,
			Key: []byte("{k}a"), Tombstone: c.isDelete[0],
			Others: []wire.Write{{Key: []byte("{k}b"), Tombstone: c.isDelete[1]}}}
		if _, err := s.CallRaw(others[0], &batch); !errors.Is(err, c.want) {
			t.Errorf("deletes %v: got %v, want %v", c.isDelete, err, c.want)
		}
	}
}
