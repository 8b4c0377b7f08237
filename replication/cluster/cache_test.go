package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/ring"
)

// A cluster is idle while all its writers wait for eviction.
func TestIdleMemberRenewsTheAnnouncementOfItsFullCache(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{FS: vfs.NewMem()} },
			func(o *Options) { o.Buckets = ring.Atomic + "=linearizable" })
		full, peer := l.nodes[0], l.nodes[1]
		l.awaitBootstrap()
		change := ring.Change{Do: ring.Configure,
			Settings: ring.Settings{ring.CacheSetting(ring.Atomic): ring.Cache{TTL: time.Hour}.String()}}
		if _, err := l.client().MembersOrSelf(t.Context(), &change, false); err != nil {
			t.Fatal(err)
		}
		full.Node().DelayCacheWrites(func() bool { return true })
		time.Sleep(2 * time.Second)
		for range 1000 {
			time.Sleep(10 * time.Millisecond)
			left := peer.core.FullCaches.Until(full.options.Self) - time.Since(peer.clock.born)
			if isKnown := peer.cacheDelay.isCacheFullAt(full.options.Self); !isKnown || left < 300*time.Millisecond {
				t.Fatalf("the last announcement lapses in %v; the peer delays writes: %v", left, isKnown)
			}
		}
	})
}
