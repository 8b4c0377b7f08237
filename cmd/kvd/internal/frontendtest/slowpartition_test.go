package frontendtest

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
)

// A write that waited behind those pipelines would run after its client had timed out, and could
// replace a newer value.
func TestPipelinesOnSlowPartitionsDoNotDelayOthers(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	t.Run("healthy keys", func(t *testing.T) {
		checkPipelineRunsWithin(t, "HSET a f old\r\nHSET b f old\r\n", 500*time.Millisecond)
	})
	t.Run("behind a slow key of its own", func(t *testing.T) {
		checkPipelineRunsWithin(t, "HSET slow f old\r\nHSET b f old\r\n", 1100*time.Millisecond)
	})
}

// checkPipelineRunsWithin sends a pipeline that writes the key b while many slow ones are running.
func checkPipelineRunsWithin(t *testing.T, request string, timeout time.Duration) {
	synctest.Test(t, func(t *testing.T) {
		const connections, commands, delay = 29, 16, 4 * time.Second
		c := startClusterWith(t, 1, 1, func(_ int, call storeCall) *fault {
			if strings.Contains(call.key, "slow") {
				time.Sleep(delay)
			}
			return nil
		}, 32<<20)
		for i := range connections {
			var pipeline strings.Builder
			for j := range commands {
				fmt.Fprintf(&pipeline, "HSET slow%d-%d f v\r\n", i, j)
			}
			c.process(0).dial(viaRedis).send(pipeline.String())
			synctest.Wait()
		}
		impatient := c.process(0).dial(viaRedis)
		impatient.send(request)
		time.Sleep(timeout)
		_ = impatient.Close()

		conn := c.process(0).dial(viaRedis)
		conn.send("HSET b f new\r\n")
		if reply := conn.readLine(); reply != ":0" {
			t.Errorf("the earlier pipeline has not run yet: HSET returned %s", reply)
		}
		time.Sleep(6 * delay)
		conn = c.process(0).dial(viaRedis)
		conn.send("HGET b f\r\n")
		if _, value := conn.readLine(), conn.readLine(); value != "new" {
			t.Errorf("the value is %q, want the newer one", value)
		}
	})
}

// With a full window, a command waits only for the earlier ones of its own connection. It is not
// executed if the node finds meanwhile that its client has gone.
func TestFullWindowDelaysOnlyTheRestOfASlowPipeline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const delay = 4 * time.Second
		c := startClusterWith(t, 1, 1, func(_ int, call storeCall) *fault {
			if strings.Contains(call.key, "slow") {
				time.Sleep(delay)
			}
			return nil
		}, 32<<20)
		for i := range 100 {
			c.process(0).dial(viaRedis).send(redisPipeline("SET slow# v", "", 16).request(i))
			synctest.Wait()
		}
		impatient := c.process(0).dial(viaRedis)
		impatient.send("SET slow v\r\nSET k0-0 old\r\n")
		time.Sleep(time.Second)
		_ = impatient.Close()
		if took := redisPipeline("SETNX # new", ":1", 16).run(t, c, 1); took > delay/10 {
			t.Errorf("a pipeline of healthy keys took %v", took)
		}
		time.Sleep(6 * delay)
		redisPipeline("GET #", "$3 new", 1).run(t, c, 1)
	})
}
