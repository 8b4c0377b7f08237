package frontendtest

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
)

// A throttled write sleeps with the lock of its partition, for which the other writes wait. That would stop the clock
// of a bubble, so this test runs outside one.
func TestThrottledWritesSucceed(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("must write faster than the engine flushes")
	}
	t.Parallel()
	c := &simCluster{t: t, memory: memoryBytes, inject: noFaults, net: simnet.New(1), processes: make([]*process, 1)}
	c.adjustEngine = func(o *lsm.Options) {
		o.MemtableBytes = 1 << 20
		o.FS = vfs.NewFault(o.FS, func(op vfs.Op) error {
			if op.Kind == vfs.OpSync && strings.HasSuffix(op.Name, ".sst") {
				time.Sleep(200 * time.Millisecond)
			}
			return nil
		})
	}
	node := c.bootstrap().process(0).node.Node()
	value := strings.Repeat("v", 200_000)
	for round := 0; node.Status().Engine.PaceTime < 200*time.Millisecond && !t.Failed(); round++ {
		if round == 200 {
			t.Fatal("the writes were not throttled")
		}
		c.eachClient(8, viaRedis, func(i int, conn *connection) {
			write := fmt.Sprintf("SET {t}%d %d%s", i, round, value)
			if i%2 == 1 {
				write += "; INCR {t}n"
			}
			conn.expect(t, write+" => OK", fmt.Sprintf("GET {t}%d => %dv", i, round))
		})
		c.process(0).dial(viaRedis).expect(t, fmt.Sprint("GET {t}n => ", 4*(round+1)))
	}
}
