package core_test

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

func TestUnconfirmedSuspectIsNotMarkedDown(t *testing.T) {
	testform.Slow(t)
	sim.CheckNecessary(t, env.Switches{Confirm: true}, func(off env.Switches) error {
		s := sim.QuietCluster(t, 3, off)
		// n1 receives no messages from n3, and ignores the heartbeats that n2 relays because they
		// seem to be of an old incarnation. n2 still hears n3, so it does not confirm the suspicion.
		s.Net.Cut("n3", "n1")
		m := s.Nodes[0].Core.Env.Members
		m.NoteIncarnation(ring.NodeID("n3").Number(), math.MaxUint32)
		for range 60 {
			s.RunFor(time.Second)
			if m.Verdict("n3") == gossip.Down {
				return errors.New("n1 marks n3 as down, although n2 hears it")
			}
		}
		return nil
	})
}

// Requests beyond the limit are refused at once, and the others are served.
func TestFullQueueRefusesAtOnce(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := s.Nodes[0]
	n.Configure(func(c *env.Config) { c.MaxPending = 4 })
	refused, served := 0, 0
	for i := range 10 {
		op := wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "k", i), Value: []byte("v")}
		s.Send(n, &op, sim.Timeout, func(a []byte) {
			switch _, err := wire.DecodeResponse(a); {
			case errors.Is(err, wire.ErrOverloaded):
				refused++
			case err == nil:
				served++
			}
		})
	}
	s.RunFor(time.Second)
	if refused != 6 || served != 4 {
		t.Errorf("%d refused, %d served of ten at a limit of four", refused, served)
	}
}

// Peer messages that are malformed or not meant for this node are rejected and counted, and leave
// no state.
func TestInvalidPeerMessagesAreRejected(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := s.Nodes[0]
	before := n.Core.Counts
	key := []byte("k")
	object := version.Object{}.Update(nil, version.Sibling{
		Dot: version.Dot{Actor: version.MakeActor(9, 1), Seq: 1}, Value: []byte("v"),
	}, version.KeepSiblings).AppendTo(nil)
	send := func(from ring.NodeID, change func(*env.Message)) {
		m := env.Message{Kind: env.MsgWrite, Cluster: sim.ClusterID, Epoch: 1, ID: 1, Key: key,
			Object: object}
		change(&m)
		n.Step(env.Event{Kind: env.EventMessage, From: from, Message: m.AppendTo(nil)})
	}
	send("n2", func(m *env.Message) { m.Cluster++ })
	send("n2", func(m *env.Message) { m.Epoch = 0 })
	send("n9", func(*env.Message) {})
	send("n2", func(m *env.Message) { m.Object = object[:5] })
	n.Step(env.Event{Kind: env.EventMessage, From: "n2", Message: []byte("nonsense")})
	for _, m := range fixture.PeerMessages() { // well-formed, but unsolicited
		m.Cluster = sim.ClusterID
		if m.Kind != env.MsgWrite {
			n.Step(env.Event{Kind: env.EventMessage, From: "n2", Message: m.AppendTo(nil)})
		}
	}
	s.RunFor(20 * time.Second)
	c := n.Core.Counts
	if c.WrongCluster != before.WrongCluster+1 || c.WrongEpoch != before.WrongEpoch+1 ||
		c.FromNonMembers != before.FromNonMembers+1 || c.Malformed < before.Malformed+2 {
		t.Errorf("refused: %+v", c)
	}
	if n.Has("k") || len(n.Operations()) != 0 {
		t.Errorf("the messages left state behind: %v, %d operations", n.Has("k"), len(n.Operations()))
	}
}

// A peer chooses the ID in a response, so every value must name a shard that exists.
func TestEveryMessageIDHasAShard(t *testing.T) {
	n := sim.QuietCluster(t, 3, env.Switches{}).Nodes[0]
	for _, s := range n.Core.Shards {
		if id := s.Env.NewID(); env.ShardOfID(id) != s.Env.Shard {
			t.Errorf("the ID %x of shard %d is routed to shard %d", id, s.Env.Shard, env.ShardOfID(id))
		}
	}
	before := n.Received(env.MsgWriteAck)
	for id := range uint64(256) {
		m := env.Message{Kind: env.MsgWriteAck, Cluster: sim.ClusterID, Epoch: 1, ID: id}
		n.Step(env.Event{Kind: env.EventMessage, From: "n2", Message: m.AppendTo(nil)})
	}
	if got := n.Received(env.MsgWriteAck) - before; got != 256 {
		t.Errorf("%d of 256 acknowledgments were dispatched", got)
	}
}

// The failure detector is in the control shard, but any message shows that its sender is alive.
func TestRequestsKeepTheirSenderAliveWithoutGossip(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n, peer := s.Nodes[0], s.Nodes[1]
	s.Net.Cut(peer.Name, n.Name)
	s.Net.Cut(s.Nodes[2].Name, n.Name)
	read := env.Message{Kind: env.MsgRead, Cluster: sim.ClusterID, Epoch: 1, Key: []byte("k")}
	for range 60 {
		n.Step(env.Event{Kind: env.EventMessage, From: peer.ID, Message: read.AppendTo(nil)})
		if s.RunFor(time.Second); n.Core.Env.Liveness(peer.ID) != gossip.Alive {
			t.Fatalf("the peer is %v at %v", n.Core.Env.Liveness(peer.ID), s.Net.Now())
		}
	}
	s.RunFor(time.Minute)
	if n.Core.Env.Liveness(peer.ID) != gossip.Down {
		t.Fatalf("the silent peer is %v", n.Core.Env.Liveness(peer.ID))
	}
	n.Step(env.Event{Kind: env.EventMessage, From: peer.ID, Message: read.AppendTo(nil)})
	if got := n.Core.Env.Liveness(peer.ID); got != gossip.Alive {
		t.Errorf("after a request the peer is %v", got)
	}
}

func TestNewTopologyIsInAllShardsBeforeItIsStored(t *testing.T) {
	e := sim.NewPartitionMove(t, 0, 0)
	e.Decide(t, func(part ring.Partition, o *ring.Ownership) {
		if part == e.Part {
			e.Copying(o)
		}
	})
	n := e.OldOwner
	m := env.Message{Kind: env.MsgTopology, Cluster: n.Core.Env.Mark, Epoch: e.Place.Epoch,
		Body: new(e.Value()).AppendTo(nil)}
	effects := n.Core.Step(n.Instant(),
		env.Event{Kind: env.EventMessage, From: e.NewOwner.ID, Message: m.AppendTo(nil)})
	if !slices.ContainsFunc(effects,
		func(f env.Effect) bool { return f.Work != nil && f.Work.Job == replica.JobApplyTopology }) {
		t.Fatal("the topology is not stored")
	}
	for _, s := range n.Core.Shards {
		if s.Env.Place.Epoch != e.Place.Epoch {
			t.Errorf("shard %d has the epoch %d, want %d", s.Env.Shard, s.Env.Place.Epoch, e.Place.Epoch)
		}
	}
}
