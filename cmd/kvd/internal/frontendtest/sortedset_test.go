package frontendtest

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/ring"
	"kvd/replication/simnet"
)

func TestOnlyASortedSetAboveOneValueNeedsTheFeatureLevel(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("starts three nodes")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{t: t, inject: noFaults, net: simnet.New(1), processes: make([]*process, 3),
			maxLevel: new(uint64(ring.Caches))}
		conn := c.bootstrap().process(0).dial(viaRedis)
		add := func(i int) string { return fmt.Sprint("ZADD a 1 ", strings.Repeat("m", 60_000), i) }
		for i := range 17 {
			conn.expect(t, add(i)+" => 1")
		}
		conn.expect(t, add(17)+" => ERR sorted sets above 1 MiB are not available yet", "ZCARD a => 17")
		c.releaseLevel()
		conn = c.process(0).dial(viaRedis)
		for i, line := range []string{"ZADD a 2 small", add(17)} {
			conn.expect(t, line+" => 1")
			if level := c.process(0).node.Ring().Level; level != []uint64{ring.Caches, ring.LRUCaches}[i] {
				t.Errorf("after %.20s, the feature level is %d", line, level)
			}
		}
		c.process(1).dial(viaRedis).expect(t, "ZADD a 3 last; SET b 1 => 1 OK", "ZRANK a small => 18")
	})
}
