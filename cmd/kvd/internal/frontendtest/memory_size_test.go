package frontendtest

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/budget"
	"kvd/lsm/vfs"
)

// firstError sends commands as a transaction if there are several, and returns the first error reply.
func (c *connection) firstError(commands ...[]string) (text string) {
	if len(commands) > 1 {
		commands = slices.Concat([][]string{{"multi"}}, commands, [][]string{{"exec"}})
	}
	for _, args := range commands {
		r := c.redis(args...)
		for _, v := range append(r.items, r) {
			if v.marker == '-' && text == "" {
				text = v.text
			}
		}
	}
	return text
}

// commandsOnKeys returns a command for each of n keys, and the multi-key command that does the same.
func commandsOnKeys(name, prefix string, n int, value ...string) (each [][]string, all []string) {
	all = []string{"m" + name}
	for i := range n {
		each = append(each, append([]string{name, fmt.Sprint(prefix, i)}, value...))
		all = append(all, each[i][1:]...)
	}
	return each, all
}

func TestCommandThatCanNeverFitIsNotRetryable(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("moves hundreds of megabytes")
	}
	const limit = 39 << 20 // that of the smallest node
	value := strings.Repeat("v", 512<<10)
	test := func(t *testing.T, c *connection) {
		for _, prefix := range []string{"", "{t}"} {
			for _, n := range []int{12, 30} {
				sets, mset := commandsOnKeys("set", prefix, n, value)
				gets, mget := commandsOnKeys("get", prefix, n)
				for _, set := range sets {
					c.redis(set...)
				}
				for _, commands := range [][][]string{{mset}, sets, {mget}, gets} {
					text := c.firstError(commands...)
					isFinal := strings.HasPrefix(text, "ERR") && strings.HasSuffix(text, "--memory") ||
						strings.HasPrefix(text, "ERR the transaction is too large")
					if text != "" && !isFinal {
						t.Errorf("%s with %d keys on an idle node: %s", commands[0][:2], n, text)
					}
				}
			}
		}
	}
	synctest.Test(t, func(t *testing.T) {
		test(t, startLimited(t, vfs.NewMem(), frontend.Options{Memory: budget.NewMemory(limit)}).dial(viaRedis))
	})
	synctest.Test(t, func(t *testing.T) {
		test(t, startClusterWith(t, 1, 1, noFaults, limit).process(0).dial(viaRedis))
	})
}

func TestClusterChargesOnlyTheWritesInFlightForReplication(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		p := startClusterWith(t, 1, 1, noFaults, memoryBytes).process(0)
		// Only a bucket without transactions sends the writes of a command a few at a time.
		lww := startFrontEnds(t, frontend.Options{Store: p.store, Cluster: p.node, Memory: p.memory, Bucket: lwwBucket})
		defer lww.close()
		c := lww.dial(viaRedis)
		sets, mset := commandsOnKeys("set", "{t}", 10, strings.Repeat("v", 1<<20))
		for _, commands := range [][][]string{{mset}, sets} {
			if text := c.firstError(commands...); text != "" {
				t.Errorf("%s: %s", commands[0][0], text)
			}
		}
	})
}

func TestQueuedArgumentsAreChargedTheirOverheadOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startLimited(t, vfs.NewMem(), frontend.Options{Memory: budget.NewMemory(2 << 20)}).dial(viaRedis)
		sets, _ := commandsOnKeys("set", "k", 3000, "v")
		if text := c.firstError(sets...); text != "" {
			t.Error(text)
		}
	})
}
