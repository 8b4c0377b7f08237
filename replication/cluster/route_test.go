package cluster

import (
	"slices"
	"testing"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// A message that a peer has sent before a topology must be checked against the previous topology.
func TestTopologyDoesNotOvertakeEarlierMessagesOfItsBatch(t *testing.T) {
	var c *Cluster
	var topologiesAtAck []uint64
	c = idleMember(t, func(kind env.Kind) {
		if kind == env.MsgReadAck {
			topologiesAtAck = append(topologiesAtAck, c.Counts().Malformed)
		}
	})
	key := []byte("k")
	read := env.Message{Kind: env.MsgRead, Cluster: c.core.Env.Mark, Key: key,
		Epoch: c.placement().EpochOf(ring.PartitionOf(key))}
	topology := env.Message{Kind: env.MsgTopology} // truncated below, so that it is counted
	c.HandlePeer("n2", [][]byte{read.AppendTo(nil), topology.AppendTo(nil)[:1], read.AppendTo(nil)})
	if !slices.Equal(topologiesAtAck, []uint64{0, 1}) {
		t.Errorf("the reads were handled after %v topologies, want [0 1]", topologiesAtAck)
	}
}

// Other goroutines take a topology for sent, so it must not wait for the rest of a divided batch.
func TestDividedBatchSendsTopologyImmediately(t *testing.T) {
	var sent []env.Kind
	c := idleMember(t, func(kind env.Kind) { sent = append(sent, kind) })
	s, e := c.loop.newStepBatch(), c.core.Shards[1].Env
	s.Post(1, func() {
		e.Send("n2", env.ClassRequest, &env.Message{Kind: env.MsgTopology})
		e.Send("n2", env.ClassRequest, &env.Message{Kind: env.MsgForwarded})
	})
	sent = nil
	if c.loop.runWithoutSending(s); !slices.Equal(sent, []env.Kind{env.MsgTopology}) {
		t.Errorf("sent %v before the end of the batch", sent)
	}
	if c.loop.respondAndSend(s); !slices.Equal(sent, []env.Kind{env.MsgTopology, env.MsgForwarded}) {
		t.Errorf("sent %v in total", sent)
	}
}

// Two shards receive each response to a Promise.
func TestPromiseIsCountedOnce(t *testing.T) {
	c := idleMember(t, func(env.Kind) {})
	epoch, body := c.placement().EpochOf(0), (&cas.Message{Kind: cas.Promised}).AppendTo(nil)
	receive := func(from string, epoch uint64, body []byte) {
		m := env.Message{Kind: env.MsgPaxos, Cluster: c.core.Env.Mark, Epoch: epoch, Body: body}
		c.HandlePeer(from, [][]byte{m.AppendTo(nil)})
	}
	receive("n2", epoch, body)
	receive("n2", epoch+1, body)
	receive("n2", epoch, body[:1])
	receive("n9", epoch, body)
	n := c.Counts()
	if n.WrongEpoch != 1 || n.Malformed != 1 || n.FromNonMembers != 1 {
		t.Errorf("%d with a wrong epoch, %d malformed, %d from non-members; want 1 of each",
			n.WrongEpoch, n.Malformed, n.FromNonMembers)
	}
}

// These messages get the checks of the core, like all others.
func TestCacheAndCheckpointMessagesOfNonMembersAreRejected(t *testing.T) {
	c := idleMember(t, func(env.Kind) {})
	checkpoints, err := c.BackupCheckpoints(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer checkpoints.Close()
	receive := func(from string, mark uint64) {
		for _, kind := range []env.Kind{env.MsgCacheFull, env.MsgCheckpoint} {
			m := env.Message{Kind: kind, Cluster: mark} // releases send no epoch
			c.HandlePeer(from, [][]byte{m.AppendTo(nil)})
		}
	}
	receive("n9", c.core.Env.Mark)
	receive("n2", c.core.Env.Mark+1)
	if n := c.Counts().FromNonMembers; n != 2 || c.cacheDelay.isAnyCacheFull() ||
		c.node.Counters.Malformed.Load() != 0 {
		t.Errorf("%d messages from non-members are counted, or a message was handled", n)
	}
	receive("n3", c.core.Env.Mark)
	if c.core.FullCaches.Until("n3") == 0 || c.core.FullCaches.Until("n2") != 0 {
		t.Error("the announcement of a member was not recorded for it alone")
	}
	if n := c.node.Counters.Malformed.Load(); n != 1 {
		t.Errorf("the checkpoint service received %d empty messages, want 1", n)
	}
}
