package frontendtest

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
)

// Together, the pipelines have more hash tags than a node admits requests, and each commit is slow.
func TestBurstOfPipelinesIsNotRefused(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const connections, pairs = 600, 8
		c := startCluster(t, 1, 1, func(int, storeCall) *fault {
			time.Sleep(600 * time.Millisecond)
			return nil
		})
		var clients sync.WaitGroup
		var failed atomic.Int32
		for i := range connections {
			conn := c.process(0).dial(viaRedis)
			var pipeline strings.Builder
			for j := range pairs {
				fmt.Fprintf(&pipeline, "HSET k%[1]d f v\r\nEXPIRE k%[1]d 600\r\n", i*pairs+j)
			}
			clients.Go(func() {
				conn.send(pipeline.String())
				for range 2 * pairs {
					if conn.readLine() != ":1" {
						failed.Add(1)
					}
				}
			})
		}
		clients.Wait()
		if n := failed.Load(); n > 0 {
			t.Errorf("%d commands failed", n)
		}
	})
}

// The node admits more than half of these commands at once, so two turns are enough.
func TestPipelinesAreNotSerializedOnASmallNode(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const connections, commands, delay = 50, 16, 80 * time.Millisecond
		c := startClusterWith(t, 1, 1, func(int, storeCall) *fault {
			time.Sleep(delay)
			return nil
		}, 32<<20)
		var clients sync.WaitGroup
		began := time.Now()
		for i := range connections {
			conn := c.process(0).dial(viaRedis)
			var pipeline strings.Builder
			for j := range commands {
				fmt.Fprintf(&pipeline, "HSET k%d-%d f v\r\n", i, j)
			}
			clients.Go(func() {
				conn.send(pipeline.String())
				for range commands {
					if reply := conn.readLine(); reply != ":1" {
						t.Errorf("HSET: %s", reply)
					}
				}
			})
			synctest.Wait()
		}
		clients.Wait()
		// A turn takes a read and a commit.
		if took := time.Since(began); took > 5*delay {
			t.Errorf("the pipelines took %v", took)
		}
	})
}
