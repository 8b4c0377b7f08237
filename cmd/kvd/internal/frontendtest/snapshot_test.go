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
)

func byNumber(a, b string) int { return number(a) - number(b) }

// whileWriting repeats write, which gets the numbers from 1 on, for as long as test runs.
func whileWriting(write func(round int), test func()) {
	var isOver atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		for round := 1; !isOver.Load(); round++ {
			write(round)
			time.Sleep(time.Duration(round%4*round%4) * 5 * time.Millisecond)
		}
	})
	test()
	isOver.Store(true)
	writer.Wait()
}

// A writer increments some keys one after another. No key is ever ahead of an earlier one, or more than 1 behind it.
func TestReadsOfSeveralHashTagsReturnOneState(t *testing.T) {
	const keys = 8
	for name, read := range map[string]func(c *connection) []string{
		"MGET": func(c *connection) []string {
			return c.redis(append([]string{"MGET"}, series(keys, "k#")...)...).texts()
		},
		"MULTI": func(c *connection) []string { return c.multi(series(keys, "GET k#")...).results() },
	} {
		for _, nodes := range []int{3, 5} {
			t.Run(fmt.Sprint(name, nodes), func(t *testing.T) {
				withPipelineRig(t, nodes, func(t *testing.T, r *pipelineRig) {
					writer, reader := r.process(0).dial(viaRedis), r.process(1).dial(viaRedis)
					writer.expectPipeline(t, series(keys, "SET k# 0 => OK")...)
					whileWriting(func(int) { writer.expect(t, series(keys, "INCR k# => ")...) }, func() {
						var got []string
						for range 60 {
							got = read(reader)
							isOrdered := slices.IsSortedFunc(got, func(a, b string) int { return byNumber(b, a) })
							if len(got) != keys || !isOrdered || number(got[0]) > number(got[keys-1])+1 {
								t.Errorf("got %q", got)
								return
							}
							time.Sleep(3 * time.Millisecond)
						}
						if number(got[0]) < 2 {
							t.Errorf("the reads have kept the writer at %s", got[0])
						}
					})
				})
			})
		}
	}
}

// A member moves between two sets, and is always in at least one.
func TestSetsOfDifferentHashTagsAreCombinedAsOfOneMoment(t *testing.T) {
	for name, others := range map[string]int{"small": 2, "in pages": 3000} {
		t.Run(name, func(t *testing.T) {
			withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
				writer, reader := r.process(0).dial(viaRedis), r.process(1).dial(viaRedis)
				for _, set := range []string{"a", "b"} {
					writer.redis(append([]string{"SADD", set, "moving"}, series(others, set+"-member-number-#")...)...)
				}
				reader.expect(t, "SINTERCARD 2 a b => 1", "EXISTS a b c a => 3", "ZUNION 2 c d => []")
				whileWriting(func(round int) {
					from, to := []string{"a", "b"}[round%2], []string{"b", "a"}[round%2]
					writer.expect(t, "SADD "+to+" moving => ", "SREM "+from+" moving => 1")
				}, func() {
					for range 20 {
						if got := reader.redis("SUNION", "a", "b"); len(got.items) != 2*others+1 {
							t.Errorf("got %d members: %.100s", len(got.items), got.text)
							return
						}
						time.Sleep(3 * time.Millisecond)
					}
				})
			})
		})
	}
}

// Reading the pages of the hash takes longer than the time between two writes, and than a short hold.
func TestSlowReadOfABusyHashSucceedsInAMulti(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var isSlow atomic.Bool
		c := startCluster(t, 1, 3, func(node int, call storeCall) *fault {
			if isSlow.Load() && call.method == "Transact" && !call.isWrite && node == 1 {
				time.Sleep(300 * time.Millisecond)
			}
			return nil
		})
		writer, reader := c.process(0).dial(viaRedis), c.process(1).dial(viaRedis)
		writer.redis(append([]string{"SADD", "s"}, series(3000, "member-number-#")...)...)
		isSlow.Store(true)
		whileWriting(func(round int) { writer.expect(t, fmt.Sprint("SADD s ", round, " => 1")) }, func() {
			reader.expect(t, "GET x; SMEMBERS s => nil [", "INCR a; GET x; SMEMBERS s; INCR b => 1 nil [", "GET b => 1")
		})
	})
}

// The commands of a connection on one hash tag take effect in order, although they share a fetch.
func TestPipelinedReadsOfOneHashTagKeepTheirOrder(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		const keys = 6
		writer, reader := r.process(0).dial(viaRedis), r.process(1).dial(viaRedis)
		writer.expectPipeline(t, series(keys, "SET {t}# 0 => OK")...)
		descending := series(keys, "INCR {t}# => ")
		slices.Reverse(descending)
		whileWriting(func(int) { writer.expect(t, descending...) }, func() {
			for range 100 {
				got := reader.pipeline(series(keys, "GET {t}#")...).results()
				if len(got) != keys || !slices.IsSortedFunc(got, byNumber) {
					t.Errorf("got %q", got)
					return
				}
				time.Sleep(time.Millisecond)
			}
		})
	})
}

func TestPipelinedReadsOfEveryKindAreSettled(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		conn, cache := r.process(1).dial(viaRedis), r.process(1).dial(viaMemcached)
		conn.expectPipeline(t, "SET s text EX 1000 => OK", "HSET h f v => 1", "SADD m x => 1", "RPUSH l e => 1")
		time.Sleep(time.Second)
		before := r.process(1).node.Counts()
		conn.expectPipeline(t, "GET s => text", "TTL s => 99", "STRLEN s => 4", "HGET h f => v", "SISMEMBER m x => 1",
			"LINDEX l 0 => e", "GET h => "+wrongType, "TYPE absent => none")
		conn.expect(t, "TTL s => 99", "HGET h f => v", "GET s => text")
		cache.expect(t, "get s => text")
		time.Sleep(time.Second)
		after := r.process(1).node.Counts()
		if after.Settled-before.Settled < 9 || after.Unsettled != before.Unsettled {
			t.Errorf("%d keys were settled, and %d were not",
				after.Settled-before.Settled, after.Unsettled-before.Unsettled)
		}
	})
}

// Members of 1.2 know neither stamps nor the holds of a snapshot.
func TestReadsOfSeveralHashTagsAtTheOlderFeatureLevel(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startHeldCluster(t, 3, noFaults)
		conn := c.process(0).dial(viaRedis)
		conn.expect(t, "MSET a 1 b 2 => OK", "MGET a b => [1 2]", "GET a; GET b => 1 2", "SUNION c d => CROSSSLOT")
		conn.expectPipeline(t, "GET a => 1", "GET b => 2")
		time.Sleep(time.Second)
		if settled := c.process(0).node.Counts().Settled; settled != 0 {
			t.Errorf("%d keys were settled", settled)
		}
	})
}

func TestSnapshotHasMoreKeysThanATransaction(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		conn := r.process(0).dial(viaRedis)
		conn.expect(t, "MSET {t}7 x k7 y => OK")
		for format, want := range map[string]string{"{t}#": "x", "k#": "y"} {
			got := conn.redis(append([]string{"MGET"}, series(20_000, format)...)...)
			if all := got.texts(); len(all) != 20_000 || strings.ReplaceAll(strings.Join(all, ""), "nil", "") != want {
				t.Errorf("%s: got %.100s", format, got.text)
			}
		}
	})
}
