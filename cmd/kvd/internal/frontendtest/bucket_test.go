package frontendtest

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/testform"
)

// secondBucket is made linearizable by the tests that use it.
const secondBucket = "app"

// standaloneIn returns the options for a front end of a standalone node, in the second bucket.
func standaloneIn(t *testing.T, rule string) frontend.Options {
	node := storetest.Node(t)
	o := frontend.Options{Node: node, Store: frontend.Standalone(node), Bucket: secondBucket}
	t.Cleanup(func() { _ = o.Store.Close() })
	storetest.SetRule(t, o.Store, secondBucket, rule)
	return o
}

// withSecondBucket runs test with a Redis connection to a linearizable bucket of a standalone node.
// A large transaction must finish within frontend.StoreTimeout. The race detector makes it about ten
// times slower, so time is simulated there.
func withSecondBucket(t *testing.T, test func(t *testing.T, conn *connection)) {
	run := func(t *testing.T) {
		f := startFrontEnds(t, standaloneIn(t, "linearizable"))
		defer f.close()
		test(t, f.dial(viaRedis))
	}
	if testform.Race {
		synctest.Test(t, run)
	} else {
		run(t)
	}
}

func TestStandaloneNodeFollowsTheRuleOfItsBucket(t *testing.T) {
	t.Parallel()
	o := standaloneIn(t, "lww")
	f := startFrontEnds(t, o)
	defer f.close()
	conn := f.dial(viaRedis)
	const twoKeys = "EVAL redis.call('incr',KEYS[1]);return(redis.call('incr',KEYS[2])) 2 x y"
	for range 2 {
		conn.expect(t, "SET a 1 => OK", "RENAME a b => CROSSSLOT", "INCR a => ERR", "GET a => 1", "DEL a => 1")
		storetest.SetRule(t, o.Store, secondBucket, "linearizable")
		conn.expect(t, "SET a 1 => OK", "RENAME a b => OK", "WATCH b c => OK", "INCR b; INCR c => 2 1")
		if got := conn.call(twoKeys).text; got != "1" {
			t.Errorf("a script on two keys: %s", got)
		}
		conn.expect(t, "DEL b c x y => 4", "SELECT 16 => OK", "EVAL return(redis.call('incr',KEYS[1])) 1 hits => 1",
			"DEL hits => 1", "SELECT 0 => OK")
		storetest.SetRule(t, o.Store, secondBucket, "lww")
	}
}

// The front end has event loops, because the bucket is linearizable when it starts. A rule changes
// only while the bucket is empty, so the clients store nothing.
func TestCommandsSucceedWhileTheRuleChanges(t *testing.T) {
	t.Parallel()
	o, d := standaloneIn(t, "linearizable"), dialects[viaRedis]
	s := d.serve(t, o)
	isOver := make(chan struct{})
	var clients sync.WaitGroup
	for _, e := range []exchange{
		{"GET a\r\nEXISTS b\r\n", "$-1\r\n:0\r\n"},
		{"DEL a\r\nGET a\r\nEXPIRE b 1\r\n", ":0\r\n$-1\r\n:0\r\n"},
		{"MULTI\r\nDEL a\r\nGET b\r\nEXEC\r\n", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:0\r\n$-1\r\n"},
	} {
		c := storetest.Dial(t, s.Addr())
		clients.Go(func() {
			for {
				e.run(c)
				select {
				case <-isOver:
					return
				default:
				}
			}
		})
	}
	for i := range 200 {
		storetest.SetRule(t, o.Store, secondBucket, []string{"lww", "linearizable"}[i%2])
	}
	close(isOver)
	clients.Wait()
}

func TestRequestBeyondANativeTransactionIsRefusedInASecondBucket(t *testing.T) {
	t.Parallel()
	withSecondBucket(t, func(t *testing.T, conn *connection) {
		const size, reads, refused = 1 << 20, 70, " => ERR request or reply too large"
		conn.expect(t, fmt.Sprintf("SETRANGE a %d x => %d", size-1, size),
			"INCR n; "+strings.Repeat("GETRANGE a -1 -1; ", reads)+"DEL a"+refused,
			"MGET"+strings.Repeat(" a", reads)+refused, "GET n => nil", "EXISTS a => 1")
	})
}

// eachWriteCommand calls try with the Redis and memcached commands that the executor runs, each in
// its first start state.
func (b *bench) eachWriteCommand(try func(start state, c command)) {
	for _, p := range []protocol{viaRedis, viaMemcached} {
		for _, line := range writeCommands[p] {
			if !strings.HasPrefix(strings.ToUpper(line), "FLUSH") && b.violations < maxViolations {
				c := command{protocol: p, line: line}
				try(startStates(c)[0], c)
			}
		}
	}
}

// This is TestWritesUnderStoreFaults for a cluster, in a linearizable bucket other than atomic.
// It also covers pipelined commands that share a commit.
func TestWritesUnderStoreFaultsInASecondBucket(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := &bench{t: t, bucket: secondBucket}
		p := startCluster(t, 1, 1, b.inject).process(0)
		storetest.SetRule(t, p.store.(*faultyStore).Store, secondBucket, "linearizable")
		b.attach(startFrontEnds(t, frontend.Options{Store: p.store, Cluster: p.node, Bucket: secondBucket}))
		defer b.close()
		for _, guesses := range []bool{false, true} {
			p.store.(*faultyStore).guesses.Store(guesses)
			b.eachWriteCommand(func(start state, c command) {
				pipeline := forms(c)[1].commands[1:] // two commands on one key, which commit together
				for _, q := range []request{forms(c)[0], {commands: pipeline}} {
					_, sites := b.try(start, q, plan{})
					b.explore(start, q, nil, sites, false)
				}
			})
		}
		t.Logf("%d runs", b.runs)
	})
}

// This is TestWritesUnderDiskFaults in a linearizable bucket other than atomic.
func TestWritesUnderDiskFaultsInASecondBucket(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for _, f := range diskFaults {
		t.Run(f.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				s := &standalone{bench: &bench{t: t, bucket: secondBucket}}
				s.eachWriteCommand(func(start state, c command) {
					for _, q := range forms(c) {
						s.try(start, q, f)
					}
				})
				if s.hits.Load() < int64(len(writeCommands[viaRedis])) {
					t.Errorf("the fault occurred only %d times", s.hits.Load())
				}
			})
		})
	}
}
