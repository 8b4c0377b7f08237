package frontendtest

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/wire"
)

// These tests are about commands whose keys are in several partitions.

func TestCommandsOnAnyKeysAreOneTransaction(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		conn := r.process(0).dial(viaRedis)
		conn.expect(t, "SADD s x y => 2", "RPUSH l e => 1", hsetLarge("h"))
		for _, line := range []string{
			"MSET a 1 b 2 => OK", "MSETNX c 3 d 4 => 1", "RENAME c e => OK", "COPY e f => 1", "DEL d e f g => 3",
			"SMOVE s t x => 1", "SUNIONSTORE u s t => 2", "ZUNIONSTORE z 2 s t => 2", "LMOVE l m LEFT LEFT => e",
			"RENAME h i => OK", "COPY i j DB 16 => 1", "HSET i new v; HLEN i; DEL h => 1 131 0",
			"INCR a; HSET a f v; PING; INCR b => 2 WRONGTYPE PONG 3",
			"EVAL redis.call('incr','a')return(redis.call('incr','b')) 0 => 4",
			"EVAL redis.call('incr','a')return(redis.call('incr','b')) 1 a => 5",
		} {
			r.writes.Store(0)
			if conn.expect(t, line); r.writes.Load() != 1 {
				t.Errorf("%s: %d writes", line, r.writes.Load())
			}
		}
		conn.expect(t, "MSETNX new 1 b 1 => 0", "EXISTS new => 0", "SELECT 16 => OK", "HLEN j => 130")
	})
}

func TestOnlyCommandsThatReadSendOneRead(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		conn := r.process(0).dial(viaRedis)
		for line, want := range map[string]int64{
			"MSET " + strings.Join(series(100, "k# 1"), " ") + " => OK":      0,
			strings.Join(series(100, "SET s# v EX 100"), "; ") + " => OK OK": 0,
			strings.Join(series(100, "INCR n#"), "; ") + " => 1 1":           1,
		} {
			r.reads.Store(0)
			if conn.expect(t, line); r.reads.Load() != want {
				t.Errorf("%.20s: %d reads", line, r.reads.Load())
			}
		}
	})
}

func TestWatchCoversAnyKeys(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		conn, other := r.process(0).dial(viaRedis), r.process(1).dial(viaRedis)
		conn.expect(t, "SET a 1 => OK", "WATCH a absent => OK", "INCR x; INCR y => 1 1")
		for _, change := range []string{"MSET a 1 b 1 => OK", "SET absent 1; DEL absent; SET b 1 => OK 1 OK"} {
			conn.expect(t, "WATCH a absent => OK")
			other.expect(t, change)
			conn.expect(t, "INCR x; INCR y => the watched key has changed", "MGET x y => [1 1]")
		}
	})
}

func TestConcurrentMsetsLeaveNoMixture(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		r.eachClient(6, viaRedis, func(i int, conn *connection) {
			keys := series(8, "k#")
			for round := range 5 {
				slices.Reverse(keys)
				value := fmt.Sprint(" ", i, "-", round, " ")
				conn.expect(t, "MSET "+strings.Join(keys, value)+value+"=> OK")
				got := conn.redis(append([]string{"MGET"}, keys...)...).texts()
				if len(slices.Compact(slices.Clone(got))) != 1 || len(got) != len(keys) {
					t.Errorf("got %q", got)
				}
			}
		})
	})
}

func TestSpanningCommandsShareTheCommitsOfAHotKey(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, format := range map[string]string{
		"MULTI":          "INCR own%d; INCR total => ",
		"script":         "EVAL redis.call('incr',KEYS[1])redis.call('incr',KEYS[2]) 2 own%d total => nil",
		"undeclared key": "EVAL redis.call('incr',KEYS[1])redis.call('incr','total') 1 own%d => nil",
	} {
		t.Run(name, func(t *testing.T) {
			withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
				const clients, rounds = 30, 10
				began := time.Now()
				r.process(0).dial(viaRedis).expect(t, fmt.Sprintf(format, clients))
				alone := time.Since(began)

				began = time.Now()
				r.eachClient(clients, viaRedis, func(i int, conn *connection) {
					for range rounds {
						conn.expect(t, fmt.Sprintf(format, i))
					}
				})
				if took := time.Since(began); took > alone*clients*rounds/5 {
					t.Errorf("one command takes %v, and %d take %v", alone, clients*rounds, took)
				}
				r.process(0).dial(viaRedis).expect(t, fmt.Sprint("GET total => ", clients*rounds+1),
					fmt.Sprint("GET own7 => ", rounds))
			})
		})
	}
}

// A blind write meets no conflict, but would wait for the locks of the others.
func TestHotKeyOfBlindWritesIsNotLocked(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		const clients, rounds = 30, 10
		began := time.Now()
		r.process(0).dial(viaRedis).expect(t, "MSET own v latest v => OK")
		alone := time.Since(began)

		began = time.Now()
		r.eachClient(clients, viaRedis, func(i int, conn *connection) {
			conn.expect(t, series(rounds, fmt.Sprint("MSET own", i, "-# v latest v => OK"))...)
		})
		if took := time.Since(began); took > alone*clients*rounds/5 {
			t.Errorf("one MSET takes %v, and %d take %v", alone, clients*rounds, took)
		}
	})
}

func TestSpanningCommandSucceedsBesidePlainWriters(t *testing.T) {
	testform.Slow(t)
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		var isOver atomic.Bool
		var writers sync.WaitGroup
		var added atomic.Int64
		for i, key := range slices.Repeat([]string{"a", "b", "c"}, 2) {
			conn := r.process(i / 2).dial(viaRedis)
			writers.Go(func() {
				for ; !isOver.Load(); time.Sleep(time.Millisecond) {
					conn.expect(t, "INCR "+key+" => ")
					added.Add(1)
				}
			})
		}

		conn := r.process(0).dial(viaRedis)
		for range 10 {
			began := time.Now()
			got := conn.multi("DECRBY a 2", "INCR b", "INCR c")
			if took := time.Since(began); got.failure != nil || took > time.Second {
				t.Errorf("after %v: %v", took, got)
			}
		}
		isOver.Store(true)
		writers.Wait()
		const sum = "EVAL return(redis.call('get','a')+redis.call('get','b')+redis.call('get','c')) 0"
		conn.expect(t, fmt.Sprint(sum, " => ", added.Load()))
	})
}

// The commit of so many keys takes longer than an ordinary hold.
func TestLargeCommandSucceedsBesideWritersOfItsKeys(t *testing.T) {
	testform.Slow(t)
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		const n = 2000
		var isOver atomic.Bool
		var writers sync.WaitGroup
		var added atomic.Int64
		// The command's first read, of 1,024 keys, includes only the first of the hot keys.
		const script = "EVAL return(redis.call('set',KEYS[1],(redis.call('get',KEYS[1])or(0))+1)) 1"
		for _, w := range []struct {
			command       string
			first, spread int
		}{{"INCR", 1, 1}, {"INCR", 1, n}, {script, 1500, 1}, {script, 1700, 1}, {script, 1900, 1}} {
			conn := r.process(1).dial(viaRedis)
			writers.Go(func() {
				for i := 0; !isOver.Load(); time.Sleep(10 * time.Millisecond) {
					i += 37
					conn.expect(t, fmt.Sprint(w.command, " k", w.first+i%w.spread, " => "))
					added.Add(1)
				}
			})
		}

		conn := r.process(0).dial(viaRedis)
		if got := conn.multi(slices.Concat(series(n, "INCR k#"), series(n, "SET blind# v"))...); got.failure != nil {
			t.Error(got.failure)
		}
		isOver.Store(true)
		writers.Wait()
		sum := int64(0)
		for _, reply := range conn.pipeline(series(n, "GET k#")...).replies {
			count, _ := strconv.ParseInt(reply.text, 10, 64)
			sum += count
		}
		if want := n + added.Load(); sum != want {
			t.Errorf("the counters add up to %d, want %d", sum, want)
		}
	})
}

// A transfer comes between the two reads of the script, which then sees a total that never existed.
func TestScriptDoesNotLoopOnAStateThatNeverExisted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var intruder atomic.Pointer[connection]
		var writes atomic.Int64
		c := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if call.key == "atomic/b" && !call.isWrite {
				if conn := intruder.Swap(nil); conn != nil {
					conn.expect(t, "MSET a 4 b 6 => OK")
				}
			}
			if call.key == "atomic/done" && call.isWrite {
				writes.Add(1)
			}
			return nil
		})
		conn := c.process(0).dial(viaRedis)
		// The clock of a bubble stands still while a script computes, so no time limit would end the loop.
		for _, reaction := range []string{"while true do end", "error('lost')"} {
			conn.expect(t, "MSET a 5 b 5 => OK")
			intruder.Store(c.process(0).dial(viaRedis))
			got := conn.redis("EVAL", "local a, b = redis.call('get', 'a'), redis.call('get', 'b') "+
				"if a + b ~= 10 then "+reaction+" end redis.call('set', 'done', 1) return a", "0")
			if got.text != "4" || writes.Swap(0) != 1 {
				t.Errorf("%s: got %s", reaction, got.text)
			}
		}
	})
}

func TestPipelineKeepsItsOrderAroundUndeclaredKeys(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		var lines []string
		for i := range 10 {
			lines = append(lines, fmt.Sprintf("SET x %d => OK", 10*i),
				fmt.Sprintf("EVAL return(redis.call('incr','x')) 1 own%d => %d", i, 10*i+1),
				fmt.Sprint("INCR x => ", 10*i+2))
		}
		r.process(0).dial(viaRedis).expectPipeline(t, lines...)
	})
}

// The batch of a queue may need a partition that only one of its commands uses.
func TestUnavailablePartitionFailsOnlyTheCommandsThatUseIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var isDown atomic.Bool
		c := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			time.Sleep(5 * time.Millisecond)
			if isDown.Load() && call.key == "atomic/down" {
				return noQuorum
			}
			return nil
		})
		c.eachClient(4, viaRedis, func(i int, conn *connection) { // makes the key contended
			conn.expect(t, fmt.Sprint("HINCRBY hot n 1; INCR own", i, " => "))
		})
		isDown.Store(true)
		c.eachClient(8, viaRedis, func(i int, conn *connection) {
			line := []string{"HINCRBY hot n 1 => ", "INCR down; HINCRBY hot n 1 => CLUSTERDOWN"}[i%2]
			conn.expect(t, slices.Repeat([]string{line}, 5)...)
		})
		c.process(0).dial(viaRedis).expect(t, "HGET hot n => 24")
	})
}

func TestManySmallKeysFitInOneTransaction(t *testing.T) {
	testform.Slow(t)
	withPipelineRig(t, 1, func(t *testing.T, r *pipelineRig) {
		const n = 3 * wire.MaxTxnKeys
		conn := r.process(0).dial(viaRedis)
		keys := strings.Join(series(n, "k#"), " ")
		conn.expect(t, "DEL "+keys+" => 0")
		for _, line := range []string{"MSET " + strings.Join(series(n, "k# v"), " ") + " => OK",
			fmt.Sprint("DEL ", keys, " => ", n), strings.Join(series(n, "SET k# v"), "; ") + " => OK OK"} {
			r.writes.Store(0)
			if conn.expect(t, line); r.writes.Load() != 1 {
				t.Errorf("%.20s: %d writes", line, r.writes.Load())
			}
		}
		conn.expect(t, fmt.Sprint("DBSIZE => ", n))
	})
}

func TestTransactionMayExceedAMessage(t *testing.T) {
	testform.Slow(t)
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		conn := r.process(0).dial(viaRedis)
		conn.expect(t, "MSET "+strings.Join(series(1400, "k# "+strings.Repeat("v", 10_000)), " ")+" => OK")
		conn.expect(t, "DEL "+strings.Join(series(wire.MaxStandaloneTxnKeys+1, "k#"), " ")+" => 1400")
	})
}

// The pages of each hash exceed the commit of its partition, so both are staged.
func TestSpanningTransactionStagesPages(t *testing.T) {
	testform.Slow(t)
	withPipelineRig(t, 1, func(t *testing.T, r *pipelineRig) {
		conn := r.process(0).dial(viaRedis)
		for from := range 20 {
			fields := strings.Join(series(1000, fmt.Sprintf("f%d-# %0200d", from, 0)), " ")
			conn.expect(t, "HSET a "+fields+" => 1000", "HSET b "+fields+" => 1000")
		}

		fields := strings.Join(series(5000, "new# v"), " ")
		r.writes.Store(0)
		conn.expect(t, "HSET a "+fields+"; HSET b "+fields+"; INCR n => 5000 5000 1")
		if r.writes.Load() < 3 {
			t.Errorf("%d writes", r.writes.Load())
		}
		conn.expect(t, "HLEN a; HLEN b; HGET a new77; HGET b new4999; HSTRLEN b f3-3 => 25000 25000 v v 200",
			"COPY a c; DEL a => ERR the transaction is too large", "HLEN a => 25000", "EXISTS c => 0")
	})
}
