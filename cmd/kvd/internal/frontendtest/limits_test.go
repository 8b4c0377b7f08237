package frontendtest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/wire"
)

func TestLargeCommandsOnOneHashTagAreRefusedWhole(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("writes thousands of keys")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := startCluster(t, 1, 1, noFaults).process(0).dial(viaRedis)
		const n, refused = wire.MaxTxnKeys + 2, " => ERR the transaction is too large"
		var keys, pairs strings.Builder
		for i := range n {
			fmt.Fprintf(&keys, " {t}%d", i)
			fmt.Fprintf(&pairs, " {t}%d v", i)
		}
		all, count := keys.String(), fmt.Sprint(" => ", n)
		conn.expect(t, "MSETNX"+pairs.String()+refused, "MSET"+pairs.String()+refused,
			"SET other v; MSET"+pairs.String()+refused, "WATCH {t}0 => OK", "MSET"+pairs.String()+"; GET {t}0"+refused,
			"DBSIZE => 0")
		conn.expectPipeline(t, series(n, "SET {t}# v => OK")...)
		conn.expect(t, "SET {t}0 v => OK", "EXISTS"+all+count, "MGET"+all+" => ["+strings.Repeat("v ", n-1)+"v]",
			"DEL"+all+refused, "EXISTS"+all+count, "FLUSHDB => OK", "DBSIZE => 0")

		twice := strings.Repeat(" {t}0 {t}1", n/2)
		conn.expect(t, "MSET {t}0 v {t}1 v => OK", "TOUCH"+twice+count, "UNLINK"+twice+" => 2")

		value := strings.Repeat("v", wire.MaxTxnBytes/2)
		large := " {t}a " + value + " {t}b " + value
		conn.expect(t, "MSETEX 2"+large+" NX"+refused, "MSET"+large+refused, "MSET"+large+"; INCR other"+refused,
			"SET {t}c "+value+"; PING; SET {t}d "+value+refused, "DBSIZE => 0",
			"MSET a "+value+" b "+value+" c "+value+" => OK")
	})
}

// The default pipeline of redis-py is a MULTI.
func TestMultiOfTenThousandKeysIsOneTransaction(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("writes thousands of keys")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var writes atomic.Int64
		conn := startCluster(t, 1, 1, func(_ int, call storeCall) *fault {
			if call.isWrite {
				writes.Add(1)
			}
			return nil
		}).process(0).dial(viaRedis)
		lines := make([]string, 10_000)
		for i := range lines {
			lines[i] = fmt.Sprintf("SET {t}%d v", i)
		}
		if got := conn.exec(lines...).texts(); got+" " != strings.Repeat("OK ", len(lines)) || writes.Load() != 1 {
			t.Errorf("got %.100q after %d writes", got, writes.Load())
		}
		conn.expect(t, "DBSIZE => 10000")
	})
}

// One command may read 64 MiB. That does not limit a command that needs no values.
func TestCommandsOnManyLargeValues(t *testing.T) {
	if !isLong {
		t.Skip("writes 70 MiB")
	}
	t.Parallel()
	synctest.Test(t, checkManyLargeValues)
}

func checkManyLargeValues(t *testing.T) {
	conn := startCluster(t, 1, 1, noFaults).process(0).dial(viaRedis)
	const n, size = 35, 2<<20 - 100
	for _, name := range []string{"{t}#", "k#"} {
		conn.expect(t, series(n, fmt.Sprint("SETRANGE ", name, " ", size-1, " x => ", size))...)
		keys := strings.Join(series(n, name), " ")
		conn.expect(t, "INCR n; "+strings.Join(series(n, "STRLEN "+name), "; ")+" => ERR the request reads",
			"GET n => nil", fmt.Sprint("EXISTS ", keys, " => ", n), fmt.Sprint("DEL ", keys, " => ", n))
	}
}

// A handler sends requests to its own node, so the invocations that wait for it must not take all of
// the node's 4,096 requests in flight. The handlers are limited too, even if they outlive their callers.
func TestInvocationsLeaveMemoryForTheirOwnRequests(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("starts thousands of goroutines")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := startClusterWith(t, 1, 1, noFaults, 0).process(0) // a budget would change the limits
		const maxCallers, maxHandlers = 2048, 16 << 10
		key := []byte(atomicBucket + "/k")
		var running atomic.Int64
		release := make(chan struct{})
		p.node.HandleInvocations(func(context.Context, time.Time, []byte) []byte {
			running.Add(1)
			<-release
			return nil
		})
		invoke := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			_, err := p.node.Invoke(ctx, key, []byte("x"), true)
			return err
		}
		var callers sync.WaitGroup
		for range 2 * maxCallers {
			callers.Go(func() { _ = invoke() })
		}
		synctest.Wait()
		_, err := p.store.Get(t.Context(), key, client.ReadOptions{})
		if err != nil || running.Load() != maxCallers {
			t.Errorf("a read beside %d invocations: %v", running.Load(), err)
		}
		for range maxHandlers/maxCallers - 1 {
			callers.Wait()
			for range maxCallers {
				callers.Go(func() { _ = invoke() })
			}
		}
		callers.Wait()
		if err := invoke(); !errors.Is(err, wire.ErrOverloaded) || running.Load() != maxHandlers {
			t.Errorf("%d handlers are running, and the next invocation gets %v", running.Load(), err)
		}
		close(release)
		synctest.Wait()
		if err := invoke(); err != nil {
			t.Errorf("after the overload: %v", err)
		}
	})
}
