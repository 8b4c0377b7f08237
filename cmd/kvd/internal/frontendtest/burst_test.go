package frontendtest

import (
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
)

// burst is what each connection sends at once. In repeated, # stands for a key of its own.
type burst struct {
	via                   protocol
	first, repeated, last string
	keys                  int
	replies               string
}

func (b burst) request(connection int) string {
	var request strings.Builder
	for i := range b.keys {
		request.WriteString(strings.ReplaceAll(b.repeated, "#", fmt.Sprint("k", connection, "-", i)))
	}
	return b.first + request.String() + strings.ReplaceAll(b.last, "#", fmt.Sprint("k", connection, "-", b.keys-1))
}

// run sends the burst on new connections to all nodes, and returns how long it has taken.
func (b burst) run(t *testing.T, c *simCluster, connections int) time.Duration {
	var clients sync.WaitGroup
	var report sync.Once
	began := time.Now()
	for i := range connections {
		conn := c.process(i % len(c.processes)).dial(b.via)
		clients.Go(func() { _, _ = io.WriteString(conn, b.request(i)) }) // the reader reports a failure
		clients.Go(func() {
			defer conn.Close()
			for want := range strings.FieldsSeq(b.replies) {
				if got, err := conn.in.ReadString('\n'); !strings.HasPrefix(got, want) {
					report.Do(func() { t.Errorf("after %v: got %q, %v; want %s", time.Since(began), got, err, want) })
					return
				}
			}
		})
	}
	clients.Wait()
	return time.Since(began)
}

func redisPipeline(command, reply string, n int) burst {
	return burst{via: viaRedis, repeated: command + "\r\n", keys: n, replies: strings.Repeat(reply+" ", n)}
}

// servesPerSecond makes the requests to a store queue, as they do for a busy processor. As on a real
// node, a read costs a third of a write.
func servesPerSecond(writes int) func(int, storeCall) *fault {
	turn := make(chan struct{}, 1)
	return func(_ int, call storeCall) *fault {
		cost := time.Second / time.Duration(writes)
		if call.method == "Get" || call.method == furtherKey {
			cost /= 3
		}
		turn <- struct{}{}
		time.Sleep(cost)
		<-turn
		return nil
	}
}

// queueingStore lets all requests of a batch join that queue at once, as on a real node. With
// faultyStore.Start alone, each would join it only after the previous one has been served.
type queueingStore struct{ frontend.Store }

func (s queueingStore) Start(requests []*frontend.Request) {
	for _, r := range requests {
		go s.Store.Start([]*frontend.Request{r})
	}
}

// Each burst holds more work than the node does within the timeout of a command.
func TestBurstOnlySlowsANodeDown(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, b := range map[string]burst{
		"SET":    redisPipeline("SET # v", "+OK", 80),
		"GET":    redisPipeline("GET #", "$-1", 160),
		"INCR":   redisPipeline("INCR #", ":1", 64),
		"HSET":   redisPipeline("HSET # f v", ":1", 32),
		"script": redisPipeline(`EVAL "return redis.call('incr', KEYS[1])" 1 #`, ":1", 32),
		"MSET":   {viaRedis, "MSET", " # v", "\r\n", 64, "+OK"},
		"MGET":   {viaRedis, "MGET", " #", "\r\n", 160, "*160" + strings.Repeat(" $-1", 160)},
		"MULTI": {viaRedis, "MULTI\r\n", "SET # v\r\n", "EXEC\r\n", 101,
			"+OK " + strings.Repeat("+QUEUED ", 101) + "*101" + strings.Repeat(" +OK", 101)},
		// A write that fails without a reply closes the connection.
		"noreply": {viaMemcached, "", "set # 0 0 1 noreply\r\nv\r\n", "get #\r\n", 80, "VALUE v END"},
	} {
		for node, memory := range map[string]int64{"normal": 4 << 30, "small": memoryBytes} {
			t.Run(name+"/"+node, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := startClusterWith(t, 1, 1, servesPerSecond(1500), memory)
					p := c.process(0)
					if err := p.close(); err != nil {
						t.Fatal(err)
					}
					p.frontEnds = startFrontEnds(t,
						frontend.Options{Store: queueingStore{p.store}, Cluster: p.node, Memory: p.memory})
					b.run(t, c, 300)
				})
			})
		}
	}
}

// Each leader gets as many commands as its own clients send, which is more than it admits.
func TestBurstThroughAllNodesFailsNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startClusterWith(t, 1, 5, noFaults, 16<<20)
		redisPipeline("HINCRBY # f 1", ":1", 16).run(t, c, 300)
	})
}

// The whole windows of all members were more work than they waited for each other.
func TestMemberBeginsABurstWithAPartOfItsWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := startCluster(t, 1, 3, noFaults).process(0)
		w := frontend.NewWindow(p.memory, p.node)
		// round fills the window with steps that take the given time, and returns their number.
		round := func(took time.Duration) (requests int) {
			for ; w.Allowance() > 0; requests++ {
				w.Take(w.Plain)
			}
			time.Sleep(took)
			for range requests {
				w.Release(w.Plain, took)
			}
			return requests
		}
		const distant, busy = 120 * time.Millisecond, 900 * time.Millisecond
		if first, _, _, fourth := round(distant), round(distant), round(distant), round(distant); first != 2048 ||
			fourth != 8192 {
			t.Errorf("with distant replicas, the window grows from %d to %d", first, fourth)
		}
		time.Sleep(time.Second)
		if first, second := round(busy), round(busy); first != 2048 || second > 2300 {
			t.Errorf("in the next burst on busy nodes, the window grows from %d to %d", first, second)
		}
	})
}

// Requests to distant replicas take long without loading the node, so many must be in flight.
func TestDistantReplicasDoNotNarrowCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const delay = 120 * time.Millisecond
		c := startCluster(t, 1, 1, func(int, storeCall) *fault {
			time.Sleep(delay)
			return nil
		})
		b := burst{viaRedis, "MSET", " # v", "\r\n", 128, "+OK"}
		if alone, together := b.run(t, c, 1), b.run(t, c, 100); alone > delay || together > 2*delay {
			t.Errorf("one MSET takes %v, and 100 take %v", alone, together)
		}
	})
}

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
func TestUnorderedPipelinesAreNotSerializedOnASmallNode(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const connections, commands, delay = 50, 16, 80 * time.Millisecond
		c := startClusterWith(t, 1, 1, func(int, storeCall) *fault {
			time.Sleep(delay)
			return nil
		}, 32<<20)
		c.process(0).unorder(t)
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
