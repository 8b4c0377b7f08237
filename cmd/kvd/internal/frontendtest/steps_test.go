package frontendtest

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// These tests cover the steps of ordered pipelines: what they cost, and how they fail.

func TestFlagIsNotSetBeforeItsData(t *testing.T) {
	t.Parallel()
	for _, bucket := range []string{atomicBucket, lwwBucket} {
		synctest.Test(t, func(t *testing.T) {
			p := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
				if call.isWrite && strings.HasSuffix(call.key, "data") {
					time.Sleep(100 * time.Millisecond)
				}
				return nil
			}).process(0)
			f := startFrontEnds(t, frontend.Options{Store: p.store, Cluster: p.node, Bucket: bucket})
			defer f.close()
			f.dial(viaRedis).send("SET r-data 1\r\nSET r-ready 1\r\n")
			f.dial(viaMemcached).send("set m-data 0 0 1\r\n1\r\nset m-ready 0 0 1\r\n1\r\n")

			reader := f.dial(viaRedis)
			time.Sleep(50 * time.Millisecond)
			reader.expect(t, "GET r-ready => nil", "GET m-ready => nil")
			time.Sleep(time.Second)
			reader.expect(t, "GET r-ready => 1", "GET m-ready => 1")
		})
	}
}

func TestPipelinedReadsDoNotFindTheFlagWithoutItsData(t *testing.T) {
	t.Parallel()
	for _, bucket := range []string{atomicBucket, lwwBucket} {
		synctest.Test(t, func(t *testing.T) {
			p := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
				if !call.isWrite && strings.HasSuffix(call.key, "ready") {
					time.Sleep(100 * time.Millisecond)
				} else if !call.isWrite {
					time.Sleep(2 * time.Millisecond)
				}
				return nil
			}).process(0)
			f := startFrontEnds(t, frontend.Options{Store: p.store, Cluster: p.node, Bucket: bucket})
			defer f.close()
			var writer sync.WaitGroup
			writer.Go(func() {
				time.Sleep(50 * time.Millisecond)
				f.dial(viaRedis).expect(t, "SET data 1 => OK", "SET ready 1 => OK")
			})
			f.dial(viaRedis).expectPipeline(t, "GET ready => 1", "GET data => 1")
			writer.Wait()
		})
	}
}

// failWritesOf returns a node on which the writes of the key "bad" fail after a while.
func failWritesOf(t *testing.T, f *fault) *process {
	return startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
		if !call.isWrite || call.key != "atomic/bad" {
			return nil
		}
		time.Sleep(10 * time.Millisecond)
		return f
	}).process(0)
}

func TestWritesBehindAFailedCommandAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := failWritesOf(t, &fault{err: errLateInDoubt})
		conn := p.dial(viaRedis)
		conn.expectPipeline(t, "SET a 1 => OK", "PING => PONG", "SET bad 1 => ERR outcome unknown",
			"GET a => 1", "DEL a => TRYAGAIN", "MULTI => OK", "SET b 1 => QUEUED", "EXEC => TRYAGAIN", "GET a => 1")
		conn.expect(t, "SET b 2 => OK")

		// More commands follow than the node parses at a time.
		conn.expectPipeline(t, slices.Concat([]string{"SET bad 1 => ERR outcome unknown", "PING => PONG"},
			series(10_000, "SET key:# 1 => TRYAGAIN"))...)
		conn.expect(t, "DBSIZE => 2", "SET b 3 => OK")

		// An error of the command itself concerns no other.
		conn.expectPipeline(t, "HSET a f v => WRONGTYPE", "SET "+strings.Repeat("k", 70_000)+" 1 => ERR",
			"SET b 4 => OK")
	})
}

// Above 1,000 keys, a cluster flushes without a write for each key.
func TestFlushDoesNotFollowAFailedWrite(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := failWritesOf(t, &fault{err: errLateInDoubt})
		conn := p.dial(viaRedis)
		conn.expectPipeline(t, series(1500, "SET key:# 1 => OK")...)
		conn.expectPipeline(t, "SET bad 1 => ERR outcome unknown", "FLUSHDB => TRYAGAIN", "FLUSHALL => TRYAGAIN")
		p.dial(viaMemcached).expectPipeline(t, "set bad 1 => SERVER_ERROR outcome", "flush_all => SERVER_ERROR not")
		conn.expect(t, "DBSIZE => 1500")
	})
}

func TestStandalonePutsShareSyncsWithoutTransactions(t *testing.T) {
	t.Parallel()
	var writes atomic.Int64
	o := standaloneIn(t, "lww")
	store := o.Store
	o.Store = startHook{store, func(requests []*frontend.Request) {
		writes.Add(1)
		store.Start(requests)
	}}
	f := startFrontEnds(t, o)
	defer f.close()
	conn := f.dial(viaRedis)
	conn.expectPipeline(t, slices.Concat(series(1000, "SET a# v# => OK"), series(1000, "SET b# v# EX 100 => OK"),
		[]string{"SET c 1 => OK", "SET d 1 => OK", "SET c 2 => OK", "SET e 1 PXAT 1 => OK"})...)
	if n := writes.Load(); n > 10 {
		t.Errorf("%d puts ran by themselves", n)
	}
	conn.expect(t, "DBSIZE => 2002", "GET c => 2", "TTL a1000 => -1", "GET b1 => v1")
	if ttl := number(conn.call("TTL b1").text); ttl < 1 || ttl > 100 {
		t.Errorf("the TTL is %d", ttl)
	}
	conn.expectPipeline(t, series(1000, "GET a# => v#")...)
}

func TestWriteThatArrivesDuringAFailingCommandIsRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := failWritesOf(t, &fault{err: errLateInDoubt}).dial(viaRedis)
		conn.send("SET bad 1\r\n")
		time.Sleep(5 * time.Millisecond)
		conn.send("SET ready 1\r\n")
		if first, second := conn.readLine(), conn.readLine(); !strings.HasPrefix(second, "-TRYAGAIN") {
			t.Errorf("got %q and then %q", first, second)
		}
		conn.expect(t, "GET ready => nil", "SET ready 1 => OK")
	})
}

func TestDeletesFollowAWriteThatFoundTheDiskFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := failWritesOf(t, &fault{err: client.ErrDiskFull}).dial(viaRedis)
		conn.expect(t, "SET old 1 => OK")
		conn.expectPipeline(t, "SET bad 1 => MISCONF", "SET ready 1 => MISCONF", "DEL old => 1")
	})
}

func TestLongPipelinesShareTransactions(t *testing.T) {
	withPipelineRig(t, 1, func(t *testing.T, r *pipelineRig) {
		redis, memcached := r.process(0).dial(viaRedis), r.process(0).dial(viaMemcached)
		redis.expect(t, "GET a1 => nil") // the first command of a connection runs by itself
		for _, c := range []struct {
			conn      *connection
			n         int
			format    string
			maxWrites int64
		}{
			{redis, 50, "SET a# v => OK", 1},
			{redis, 50, "EXPIRE a# 100 => 1", 1},
			{redis, 50, "EVAL return(redis.call('incr',KEYS[1])) 1 s# => 1", 2}, // the input buffer grows
			{redis, 20_000, "SET bulk# v => OK", 8},
			{memcached, 5000, "set m# 1 => ", 8},
		} {
			r.writes.Store(0)
			c.conn.expectPipeline(t, series(c.n, c.format)...)
			if writes := r.writes.Load(); writes > c.maxWrites {
				t.Errorf("%d times %s took %d commits", c.n, c.format, writes)
			}
		}
		redis.expect(t, "DBSIZE => 25100")
	})
}

// Until it has a reply to send, a node cannot tell a script that half-closes from a client that has gone.
func TestFirstCommandOfAScriptDoesNotWaitForATransaction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if call.isWrite && call.method == "Transact" {
				time.Sleep(time.Second)
			}
			return nil
		}).process(0)
		p.dial(viaRedis).send(strings.Join(series(50, "SET k# 1\r\n"), ""))
		time.Sleep(100 * time.Millisecond)
		p.dial(viaRedis).expect(t, "GET k1 => 1", "GET k2 => nil")
		time.Sleep(2 * time.Second)
	})
}

func TestRefusedTransactionFailsNoCommand(t *testing.T) {
	withPipelineRig(t, 1, func(t *testing.T, r *pipelineRig) {
		conn := r.process(0).dial(viaRedis)
		conn.expect(t, "GET n1 => nil")
		for i, f := range []*fault{overloaded, noQuorum, {err: client.ErrTxnTooLarge}, {conflicts: true}} {
			r.nextWrite.Store(f)
			conn.expectPipeline(t, series(40, fmt.Sprint("INCR n# => ", i+1))...)
		}

		r.nextWrite.Store(&fault{err: errLateInDoubt, isApplied: true})
		conn.expectPipeline(t, series(8, "INCR m# => ERR outcome unknown")...)
		conn.expectPipeline(t, series(8, "GET m# => 1")...)
	})
}

func TestPipelinedReadsOfLargeHashesShareRequests(t *testing.T) {
	withPipelineRig(t, 1, func(t *testing.T, r *pipelineRig) {
		const hashes = 30
		conn := r.process(0).dial(viaRedis)
		fields := strings.Join(series(2000, "field-# value-#"), " ")
		for i := range hashes {
			conn.expect(t, fmt.Sprintf("HSET h%d %s => 2000", i+1, fields))
		}
		r.reads.Store(0)
		conn.expectPipeline(t, series(hashes, "HGET h# field-# => value-#")...)
		if reads := r.reads.Load(); reads > hashes/3 {
			t.Errorf("%d reads took %d requests", hashes, reads)
		}
	})
}

// Each connection carries the calls of many callers, all of which count in two global keys, and in one
// of their connection that has a smaller hash tag.
func TestMultiplexedConnectionsShareTheCommitsOfHotKeys(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const connections, pipelines, calls = 4, 12, 20
		var commits atomic.Int64
		c := startCluster(t, 1, 3, func(_ int, call storeCall) *fault {
			if call.isWrite && call.method != furtherKey {
				commits.Add(1)
			}
			return nil
		})

		var conns []*connection
		for i := range connections {
			conns = append(conns, c.process(i%3).dial(viaRedis))
		}
		for range 3 { // first the connections find their queue
			commits.Store(0)
			var clients sync.WaitGroup
			for i, conn := range conns {
				clients.Go(func() {
					call := fmt.Sprintf("GET s%d:#; EXPIRE s%[1]d:# 100; INCR u%[1]d:#; INCR a%[1]d; INCR x; INCR y", i)
					for range pipelines {
						conn.expectPipeline(t, strings.Split(strings.Join(series(calls, call), "; "), "; ")...)
					}
				})
			}
			clients.Wait()
		}

		const total = 3 * connections * pipelines * calls
		c.process(0).dial(viaRedis).expect(t, fmt.Sprintf("MGET x y => [%d %[1]d]", total),
			fmt.Sprint("GET u0:1 => ", 3*pipelines))
		if n := commits.Load(); n > 3*connections*pipelines/2 {
			t.Errorf("%d pipelines took %d commits", connections*pipelines, n)
		}
	})
}

// Ever shorter transactions meet a conflict, down to the shortest. All other commands then ran one by one.
func TestConflictsDoNotEndTheTransactionsOfALongPipeline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const commands, conflicts = 250, 4
		var transactions, writes atomic.Int64
		p := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if !call.isWrite {
				return nil
			}
			if writes.Add(1); call.method == "Transact" && transactions.Add(1) <= conflicts {
				return &fault{conflicts: true}
			}
			return nil
		}).process(0)
		conn := p.dial(viaRedis)
		conn.expectPipeline(t, series(commands, "SET k# 0 => OK")...)
		transactions.Store(0)
		writes.Store(0)
		conn.expectPipeline(t, series(commands, "INCR k# => 1")...)
		if transactions.Load() <= conflicts || writes.Load() > commands/4 {
			t.Errorf("%d writes, of which %d were transactions", writes.Load(), transactions.Load())
		}
	})
}

// The batches of a busy queue passed for those of the client that held one of their keys. A transaction on
// that key met one conflict after the other, and failed after its timeout.
func TestBusyQueuesDoNotStarveATransaction(t *testing.T) {
	t.Parallel()
	for name, loads := range map[string][][]string{
		"pipelines":   {strings.Split(strings.Join(series(10, "INCR a; INCR x; INCR y"), "; "), "; ")},
		"single keys": {{"APPEND x 1"}, {"APPEND y 1"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startCluster(t, 2, 3, func(int, storeCall) *fault { return nil })
				var isDone atomic.Bool
				var clients sync.WaitGroup
				defer clients.Wait()
				defer isDone.Store(true)
				for _, load := range loads {
					conn := c.process(1).dial(viaRedis)
					clients.Go(func() {
						for !isDone.Load() {
							conn.expectPipeline(t, load...)
						}
					})
				}

				conn := c.process(1).dial(viaRedis)
				for _, lines := range [][]string{
					{"SET y 0 GET", "SET z 0 GET"},
					{"SET y 0 GET", "SET x 0 GET"},
					{"SET y 0 GET", "SET q 0 GET"},
					{"SET y 0 GET", "SET x 0 GET"},
					{"EVAL redis.call('set','y',0,'get');redis.call('set','x',0,'get') 0"},
					{"EVAL redis.call('set','x',0,'get');redis.call('set','y',0,'get') 0"},
				} {
					q := request{isMulti: true}
					for _, line := range lines {
						q.commands = append(q.commands, command{protocol: viaRedis, line: line})
					}
					time.Sleep(113 * time.Millisecond)
					began := time.Now()
					if r, took := conn.do(q), time.Since(began); r.failure != nil || took > 300*time.Millisecond {
						t.Errorf("%q took %v: %v", lines, took, r.failure)
					}
				}
			})
		})
	}
}
