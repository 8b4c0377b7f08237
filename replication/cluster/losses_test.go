package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A read at ONE and a digest bypass the core. They denied lost keys and confirmed outdated values,
// although no operator had accepted the loss.
func TestLostPartitionIsNotServedFromTheLocalStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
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
