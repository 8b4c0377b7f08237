package frontendtest

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
)

// A write that waited behind those pipelines would run after its client had timed out, and could
// replace a newer value.
func TestPipelinesOnSlowPartitionsDoNotDelayOthers(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	t.Run("healthy keys", func(t *testing.T) {
		checkPipelineRunsWithin(t, "HSET a f old\r\nHSET b f old\r\n", 500*time.Millisecond, false)
	})
	t.Run("healthy keys, unordered", func(t *testing.T) {
		checkPipelineRunsWithin(t, "HSET a f old\r\nHSET b f old\r\n", 500*time.Millisecond, true)
	})
	t.Run("behind a slow key of its own, unordered", func(t *testing.T) {
		checkPipelineRunsWithin(t, "HSET slow f old\r\nHSET b f old\r\n", 1100*time.Millisecond, true)
	})
}

// checkPipelineRunsWithin sends a pipeline that writes the key b while many slow ones are running.
func checkPipelineRunsWithin(t *testing.T, request string, timeout time.Duration, isUnordered bool) {
	synctest.Test(t, func(t *testing.T) {
		const connections, commands, delay = 29, 16, 4 * time.Second
		c := startClusterWith(t, 1, 1, func(_ int, call storeCall) *fault {
			if strings.Contains(call.key, "slow") {
				time.Sleep(delay)
			}
			return nil
		}, 32<<20)
		if isUnordered {
			c.process(0).unorder(t)
		}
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
		time.Sleep((commands + 2) * delay)
		conn = c.process(0).dial(viaRedis)
		conn.send("HGET b f\r\n")
		if _, value := conn.readLine(), conn.readLine(); value != "new" {
			t.Errorf("the value is %q, want the newer one", value)
		}
	})
}

// One slow command must hold neither the window for the rest of its step, nor other connections.
func TestSlowKeysDoNotNarrowThePipelinesOfOthers(t *testing.T) {
	oneSlowKey := burst{first: "SET slow v\r\n", repeated: "SET other# v\r\n", keys: 15}
	for name, c := range map[string]struct {
		slow        burst
		rounds      time.Duration // of the healthy pipeline
		isUnordered bool
	}{
		"one in each pipeline":           {oneSlowKey, 16, false},
		"a full window":                  {redisPipeline("SET slow# v", "", 16), 16, false},
		"one in each unordered pipeline": {oneSlowKey, 1, true},
		"a full window, unordered":       {redisPipeline("SET slow# v", "", 16), 16, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const delay = 10 * time.Millisecond
				cluster := startClusterWith(t, 1, 1, func(_ int, call storeCall) *fault {
					if strings.Contains(call.key, "slow") {
						time.Sleep(4 * time.Second)
					}
					time.Sleep(delay)
					return nil
				}, 32<<20)
				p := cluster.process(0)
				if err := p.close(); err != nil {
					t.Fatal(err)
				}
				p.frontEnds = startFrontEnds(t, frontend.Options{Store: queueingStore{p.store}, Cluster: p.node,
					Memory: p.memory, UnorderedPipelines: c.isUnordered})
				for i := range 100 {
					p.dial(viaRedis).send(c.slow.request(i))
					synctest.Wait()
				}
				time.Sleep(time.Second)
				if took := redisPipeline("SET # v", "+OK", 16).run(t, cluster, 1); took >= 2*c.rounds*delay {
					t.Errorf("a pipeline of healthy keys took %v", took)
				}
				time.Sleep(2 * time.Minute)
			})
		})
	}
}
