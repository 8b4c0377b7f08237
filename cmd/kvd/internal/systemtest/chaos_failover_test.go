package systemtest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// TestFailoverTimes measures for how long one fault keeps linearizable counters from taking writes.
// It only reports the times, because they depend on the machine. The simulated clusters of
// linear.TestOneFaultCostsAKeyAboutASecond check them.
func TestFailoverTimes(t *testing.T) {
	systemTest(t)
	if *budget == 0 {
		t.Skip("a measurement; set -budget to the duration of each fault")
	}
	for _, fault := range []struct {
		name    string
		healthy []int // the nodes whose clients should be served
		set     func(c *chaosCluster, isOn bool)
	}{
		{"paused", []int{1, 2}, func(c *chaosCluster, isOn bool) { c.pause(0, isOn) }},
		{"link", []int{0, 1, 2}, func(c *chaosCluster, isOn bool) {
			c.cut(0, 1, isOn)
			c.cut(1, 0, isOn)
		}},
		{"loss", []int{1, 2}, func(c *chaosCluster, isOn bool) { c.losePackets(0, isOn) }},
	} {
		t.Run(fault.name, func(t *testing.T) {
			c := newChaosCluster(t, 1, 3)
			for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
				err := c.command("bucket", "set", "atomic", "linearizable")
				if err == nil {
					break
				}
				if time.Since(began) > time.Minute {
					t.Fatal(err)
				}
			}
			counters := c.countDuring(func() {
				fault.set(c, true)
				time.Sleep(*budget)
				fault.set(c, false)
				time.Sleep(2 * time.Second)
			})
			var keyGap, clientGap time.Duration
			unknown := 0
			for _, k := range counters {
				keyGap = max(keyGap, longestGap(slices.Concat(k.acked[:]...)))
				for _, node := range fault.healthy {
					clientGap = max(clientGap, longestGap(k.acked[node]))
					unknown += k.unknown[node]
				}
			}
			t.Logf("longest time without a write: %.2f s for a key, %.2f s for a client; %d unknown outcomes",
				keyGap.Seconds(), clientGap.Seconds(), unknown)
		})
	}
}

// losePackets drops 40% of the packets between node i and the other nodes, or stops doing so.
func (c *chaosCluster) losePackets(i int, isOn bool) {
	percent := int64(0)
	if isOn {
		percent = 40
	}
	for _, other := range c.nodes {
		other.proxy.Peer(c.nodes[i].Addr).LossPercent.Store(percent)
		c.nodes[i].proxy.Peer(other.Addr).LossPercent.Store(percent)
	}
}

// timedCounter is a counter with one client on each of three nodes.
type timedCounter struct {
	key     []byte
	acked   [3][]time.Time
	unknown [3]int
}

// countDuring increments counters through every node while fault runs, and checks their sums.
func (c *chaosCluster) countDuring(fault func()) []timedCounter {
	reader := c.client(0)
	defer reader.Close()
	counters := make([]timedCounter, 12)
	for i := range counters {
		counters[i].key = fmt.Append(nil, "atomic/", i)
		if _, err := reader.Add(c.t.Context(), counters[i].key, 0, client.WriteOptions{}); err != nil {
			c.t.Fatal(err)
		}
	}
	time.Sleep(5 * time.Second) // until all acceptors of the new bucket vote
	running, stop := context.WithCancel(c.t.Context())
	defer stop()
	var clients sync.WaitGroup
	for node, n := range c.nodes {
		conn, err := netquic.NewClient(n.Addr, netquic.Options{Authority: c.Authority})
		if err != nil {
			c.t.Fatal(err)
		}
		defer conn.Close()
		for i := range counters {
			clients.Go(func() { counters[i].increment(running, node, conn) })
		}
	}
	time.Sleep(time.Second)
	fault()
	stop()
	clients.Wait()
	for _, k := range counters {
		v, err := reader.Get(c.t.Context(), k.key, client.ReadOptions{})
		if err != nil {
			c.t.Fatal(err)
		}
		sum, _ := strconv.Atoi(string(v.All[0]))
		acked, unknown := len(slices.Concat(k.acked[:]...)), k.unknown[0]+k.unknown[1]+k.unknown[2]
		if sum < acked || sum > acked+unknown {
			c.t.Errorf("%s is %d after %d acknowledged and %d unknown increments", k.key, sum, acked, unknown)
		}
	}
	return counters
}

// increment sends one increment at a time, until running has ended and one more has succeeded.
func (k *timedCounter) increment(running context.Context, node int, conn *netquic.Client) {
	op := wire.Op{Kind: wire.KindChange, Key: k.key, Make: wire.Change{Do: wire.DoAdd, By: 1}}
	for end := time.Now().Add(*budget + time.Minute); time.Now().Before(end); {
		response, err := conn.Call(context.Background(), op.AppendTo(nil), nil)
		if err == nil {
			_, err = wire.DecodeResponse(response)
		}
		switch {
		case err == nil:
			k.acked[node] = append(k.acked[node], time.Now())
			if running.Err() != nil {
				return
			}
		case errors.Is(err, wire.ErrInDoubt), errors.Is(err, netquic.ErrInDoubt):
			k.unknown[node]++
		}
		time.Sleep(30 * time.Millisecond)
	}
}

func longestGap(times []time.Time) (gap time.Duration) {
	slices.SortFunc(times, time.Time.Compare)
	for i := 1; i < len(times); i++ {
		gap = max(gap, times[i].Sub(times[i-1]))
	}
	return gap
}
