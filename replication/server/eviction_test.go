package server

import (
	"fmt"
	"testing"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

func TestEmbeddedNodeEvicts(t *testing.T) {
	t.Parallel()
	s := open(t, Config{Dir: t.TempDir(), Listen: anyPort})
	start(t, s)
	c, cache := s.Client(), ring.Cache{TTL: time.Hour, Bytes: 1e6}
	_, err := c.MembersOrSelf(t.Context(), &ring.Change{Do: ring.Configure,
		Settings: ring.Settings{ring.CacheSetting(ring.Atomic): cache.String()}}, false)
	check(t, err)
	for i := range 20 {
		_, err := c.Put(t.Context(), fmt.Append(nil, "atomic/", i), make([]byte, 100_000), client.WriteOptions{})
		check(t, err)
	}
	put(t, s, "atomic/last")
	node := s.current.Load().Node
	for began := time.Now(); node.EvictionStatus().Keys <= 10; time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			t.Fatalf("the cache exceeds its size: %+v", node.EvictionStatus())
		}
	}
	wantKey(t, s, "atomic/last")
}
