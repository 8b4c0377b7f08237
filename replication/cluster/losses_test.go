package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A read at ONE and a digest bypass the core. They denied lost keys and confirmed outdated values,
// although no operator had accepted the loss.
func TestLostPartitionIsNotServedFromTheLocalStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, key := memberWithKey(t)
		check := func(want bool) {
			t.Helper()
			read := wire.Op{Kind: wire.KindRead, Key: key, Level: ring.One}
			_, isRead := c.TryCall(read.AppendTo(nil), nil)
			_, hasDigest := c.digestOf(t.Context(), c.placement().Epoch, [][]byte{key}, 0)
			if isRead != want || hasDigest != want {
				t.Errorf("read: %t, digest: %t, want %t", isRead, hasDigest, want)
			}
		}
		check(true)

		c.core.Mutex.Lock()
		c.core.Env.Losses.Flip(int(ring.PartitionOf(key)))
		c.core.Env.Publish(c.core.Repair)
		c.core.Mutex.Unlock()
		check(false)
	})
}

// Only a peer can tell a node that its disk was reverted or replaced, and a client that collects
// digests involves none. Such a node and a stale one confirmed outdated values as a quorum.
func TestNodeWithoutPeersGivesNoDigest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, key := memberWithKey(t)
		for i, peer := range c.Members()[1:] {
			c.PeerDown(string(peer.ID), nil)
			if _, hasDigest := c.digestOf(t.Context(), c.placement().Epoch, [][]byte{key}, 0); hasDigest != (i == 0) {
				t.Errorf("without %d of 2 peers, the node has a digest: %t", i+1, hasDigest)
			}
		}
	})
}

// unconfirmedCopy is the state of a new disk that has copied a partition from a peer whose own disk may be new.
type unconfirmedCopy struct {
	env.RepairState
	part ring.Partition
}

func (u unconfirmedCopy) CatchingUp() (parts, sloppy ring.PartitionSet) {
	parts.Flip(int(u.part))
	return parts, sloppy
}

// The digest counted as soon as no replica was awaited, which is before the node's reads count.
func TestUnconfirmedCopyGivesNoDigest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, key := memberWithKey(t)
		c.core.Mutex.Lock()
		c.core.Env.Publish(unconfirmedCopy{c.core.Repair, ring.PartitionOf(key)})
		c.core.Mutex.Unlock()
		if _, hasDigest := c.digestOf(t.Context(), c.placement().Epoch, [][]byte{key}, 0); hasDigest {
			t.Error("the node has a digest")
		}
	})
}

// memberWithKey returns the first of three members that have caught up, and a key that all of them have.
func memberWithKey(t *testing.T) (*Cluster, []byte) {
	small := func(int) lsm.Options { return lsm.Options{MemtableBytes: 1 << 20} }
	l := newLocalClusterWith(t, 3, small, func(*Options) {})
	l.awaitBootstrap()
	c := l.nodes[0]
	key := []byte("k")
	write := wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte("v"), Level: ring.All}
	response, _ := c.Call(t.Context(), write.AppendTo(nil), nil)
	if _, err := wire.DecodeResponse(response); err != nil {
		t.Fatal(err)
	}
	time.Sleep(2 * time.Second) // for the catch-up
	synctest.Wait()
	return c, key
}
