package frontendtest

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

// Listings must not depend on whether the leader has applied the writes of a transaction yet.
func TestListingsFollowTransaction(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("starts three nodes")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 1, 3, noFaults)
		conn := c.process((c.leaderOfTag() + 1) % 3).dial(viaRedis)
		const n = 1000
		var keys, pairs strings.Builder
		for i := range n {
			fmt.Fprintf(&keys, " {t}%d", i)
			fmt.Fprintf(&pairs, " {t}%d v", i)
		}
		write := "MSET" + pairs.String() + " => OK"
		conn.expect(t, write, "FLUSHDB => OK", "DBSIZE => 0", "EXISTS"+keys.String()+" => 0", write)
		c.kill(c.leaderOfTag(), nil, vfs.KeepAll)
		conn.expect(t, fmt.Sprint("DBSIZE => ", n))
	})
}

// Clients send transfers to the executor of the partition leader, through the faults of
// TestLinearizable. Each transfer also creates a receipt. The balances must match the receipts, and
// there must be a receipt for each acknowledged transfer and none for a refused one.
func TestTransfersUnderFaults(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("a seed takes about a second")
	}
	t.Parallel()
	seeds := map[bool]uint64{false: 1, true: 4}[isLong]
	for seed := uint64(1); seed <= seeds; seed++ {
		for _, tag := range []string{"{t}", ""} {
			t.Run(fmt.Sprintf("seed %d, tag %q", seed, tag), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { simulateTransfers(t, seed, tag) })
			})
		}
	}
}

func simulateTransfers(t *testing.T, seed uint64, tag string) {
	a, b := tag+"a", tag+"b"
	n := &nemesis{rng: rand.New(rand.NewPCG(seed, 0)), usual: simnet.Faults{Jitter: 4 * time.Millisecond}}
	n.simCluster = startCluster(t, seed, 3, n.inject)
	n.process(0).dial(viaRedis).expect(t, "MSET "+a+" 0 "+b+" 0 => OK")
	var outcomes sync.Map // by receipt
	var isOver atomic.Bool
	var clients sync.WaitGroup
	for id := range 4 {
		clients.Go(func() {
			rng := rand.New(rand.NewPCG(seed, uint64(id+1)))
			for i := 0; !isOver.Load(); i++ {
				time.Sleep(time.Duration(rng.IntN(400)) * time.Millisecond)
				if conn := n.process(rng.IntN(3)).dial(viaRedis); conn != nil {
					receipt := fmt.Sprintf("%sreceipt-%d-%d", tag, id, i)
					outcomes.Store(receipt, conn.exec("DECR "+a, "INCR "+b, "INCR "+receipt))
					if r := conn.call("MGET " + a + " " + b); r.outcome == executed && !isBalanced(r.text) {
						t.Errorf("read half a transfer: %s", r.text)
					}
					_ = conn.Close()
				}
			}
		})
	}
	n.run(&history{counts: map[string]int{}})
	isOver.Store(true)
	clients.Wait()
	time.Sleep(idleTimeout + 10*time.Second) // a transfer in doubt may still be running
	conn := n.process(0).dial(viaRedis)
	total, acknowledged := 0, 0
	for receipt, value := range outcomes.Range {
		r, got := value.(response), conn.call(fmt.Sprint("GET ", receipt)).text
		switch {
		case got == "1" && r.failure == nil:
			total++
			acknowledged++
		case got == "1" && r.has(unknown):
			total++
		case got != "nil" || r.has(executed):
			t.Errorf("%s is %s after the reply %s", receipt, got, r.texts())
		}
	}
	conn.expect(t, fmt.Sprintf("MGET %s %s => [%d %d]", a, b, -total, total),
		fmt.Sprint("DBSIZE => ", total+2))
	if acknowledged < 10 {
		t.Errorf("only %d transfers were acknowledged", acknowledged)
	}
}

// isBalanced reports whether the numbers in the reply to an MGET of two keys add up to 0.
func isBalanced(reply string) bool {
	a, b, _ := strings.Cut(strings.Trim(reply, "[]"), " ")
	return number(a)+number(b) == 0
}

// Large commands fill the send queue to the leader, and large replies the one from it. Nothing has
// failed, so none of them may time out.
func TestFullSendQueueLosesNoCommand(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("starts three nodes")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 1, 3, noFaults)
		sender := c.process((c.leaderOfTag() + 1) % 3)
		value := strings.Repeat("v", sendQueueBytes/8)
		sender.dial(viaRedis).expect(t, "MSET {t}a "+value+" {t}b "+value+" => OK")
		time.Sleep(time.Second)
		c.change(func() { c.bandwidth = 4 * sendQueueBytes })
		// They write nothing, which keeps the traffic of the replicas out of the queues.
		for _, line := range []string{"MSETNX {t}a " + value + " {t}b " + value + " => 0",
			"SETNX {t}a 1; GET {t}a; GET {t}b => 0 vvv"} {
			c.change(func() { c.refused = 0 })
			var clients sync.WaitGroup
			for range 8 {
				clients.Go(func() { sender.dial(viaRedis).expect(t, line) })
			}
			clients.Wait()
			c.change(func() {
				if c.refused == 0 {
					t.Errorf("%.10s: no send queue was full", line)
				}
			})
		}
	})
}
