package frontendtest

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/ring"
)

const (
	// costKeys is the number of requests that each node gets in a round, each for different keys.
	costKeys = 8
	// costSyncTime lets concurrent writes share a sync, as they do on a real disk.
	costSyncTime = networkTick / 4
)

var costValue = strings.Repeat("v", 200)

// costCluster has three nodes, and counts the syncs of their WALs.
type costCluster struct {
	*simCluster
	syncs atomic.Int64
}

// costRequest prepares a request for a node, so that the encoding by the test is not counted.
type costRequest func(node, key int) (send func())

// The counts are for one request or pipeline. They cover all three nodes with their engines.
// The allocations include a few for each message in the simulated network.
func TestCostTable(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	testform.SkipRace(t, "the race detector empties pools")
	if ring.Partitions < 1024 {
		t.Skip("the table is for the real number of partitions")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // it also determines the number of shards
	synctest.Test(t, func(t *testing.T) {
		c := startCostCluster(t)
		set, value := "SET key@ "+costValue+"\r\n", "$200\r\n"+costValue+"\r\n"
		c.check("Redis, SET", c.redis(1, set, "+OK\r\n"))
		if c.syncs.Load() == 0 {
			t.Fatal("no sync was counted")
		}
		c.check("Redis, GET", c.redis(1, "GET key@\r\n", value))
		c.check("Redis, pipeline of 16 SETs", c.redis(16, set, "+OK\r\n"))
		c.check("Redis, lock and unlock", c.redis(1, "SET lock@ 1 NX EX 600\r\n", "+OK\r\n").
			then(c.redis(1, "DEL lock@\r\n", ":1\r\n")))
		c.check("Redis, pipeline of 8 HMSETs with EXPIRE",
			c.redis(8, "HMSET hash@ field "+costValue+"\r\nEXPIRE hash@ 600\r\n", "+OK\r\n:1\r\n"), "syncs")

		for _, p := range c.processes {
			p.unorder(t)
		}
		c.check("Redis, unordered pipeline of 16 SETs", c.redis(16, set, "+OK\r\n"))
		c.check("Redis, unordered pipeline of 8 HMSETs with EXPIRE",
			c.redis(8, "HMSET hash@ field "+costValue+"\r\nEXPIRE hash@ 600\r\n", "+OK\r\n:1\r\n"), "syncs")

		c.check("HTTP, PUT", c.http("PUT", "user", costValue, 204))
		c.check("HTTP, GET", c.http("GET", "user", "", 200))
		c.check("HTTP, linearizable PUT", c.http("PUT", atomicBucket, costValue, 204))
		c.check("HTTP, linearizable GET", c.http("GET", atomicBucket, "", 200))

		c.check("Go client, Put", c.goClient(func(k *client.ClusterClient, pairs []client.Pair) error {
			_, err := k.Put(t.Context(), pairs[0].Key, pairs[0].Value, client.WriteOptions{})
			return err
		}))
		c.check("Go client, Get", c.goClient(func(k *client.ClusterClient, pairs []client.Pair) error {
			_, err := k.Get(t.Context(), pairs[0].Key, client.ReadOptions{})
			return err
		}))
		c.check("Go client, PutAll of 16 keys", c.goClient(func(k *client.ClusterClient, pairs []client.Pair) error {
			return k.PutAll(t.Context(), pairs, client.WriteOptions{}, func(int) {})
		}), "syncs")
	})
}

func startCostCluster(t *testing.T) *costCluster {
	c := &costCluster{simCluster: &simCluster{t: t, memory: 4 << 30, inject: noFaults, net: simnet.New(1),
		processes: make([]*process, 3)}}
	var isMeasuring atomic.Bool // a start or a stop may sync under a lock, which would stop the clock
	c.adjustEngine = func(o *lsm.Options) {
		o.MemtableBytes = 256 << 20 // no flush
		o.FS = vfs.NewFault(o.FS, func(op vfs.Op) error {
			if op.Kind == vfs.OpSync && strings.Contains(op.Name, ".wal") && isMeasuring.Load() {
				c.syncs.Add(1)
				time.Sleep(costSyncTime)
			}
			return nil
		})
	}
	c.bootstrap()
	time.Sleep(time.Minute) // the initial repairs end
	isMeasuring.Store(true)
	t.Cleanup(func() {
		isMeasuring.Store(false)
		time.Sleep(costSyncTime)
	})
	return c
}

// check omits the unstable counts, which depend on the order of simultaneous events.
func (c *costCluster) check(row string, request costRequest, unstable ...string) {
	var round []func()
	for key := range costKeys {
		for node := range c.processes {
			round = append(round, request(node, key))
		}
	}
	totals := func() costs.Counts {
		c.mu.Lock()
		defer c.mu.Unlock()
		return costs.Counts{"messages": float64(c.net.Delivered), "syncs": float64(c.syncs.Load())}
	}
	counts := costs.Measure(len(round), totals, func() {
		for _, send := range round {
			send()
		}
	})
	for _, name := range unstable {
		delete(counts, name)
	}
	costs.Check(c.t, row, counts)
}

func (first costRequest) then(second costRequest) costRequest {
	return func(node, key int) func() {
		sendFirst, sendSecond := first(node, key), second(node, key)
		return func() {
			sendFirst()
			sendSecond()
		}
	}
}

// redis sends n copies of the commands as one pipeline. Each copy has its own number in place of @.
func (c *costCluster) redis(n int, commands, replies string) costRequest {
	return func(node, key int) func() {
		var request []byte
		for i := range n {
			for line := range strings.Lines(strings.ReplaceAll(commands, "@", fmt.Sprint(key*n+i))) {
				request = append(request, command{protocol: viaRedis, line: line}.encode()...)
			}
		}
		conn, want := c.process(node).dial(viaRedis), strings.Repeat(replies, n)
		got := make([]byte, len(want))
		_ = conn.SetDeadline(time.Now().Add(replyTimeout))
		return func() {
			go func() { _, _ = conn.Write(request) }() // the read reports a failure
			if _, err := io.ReadFull(conn, got); err != nil || string(got) != want {
				c.t.Fatalf("%.40q: %q, %v", commands, got, err)
			}
		}
	}
}

// http relies on the server to send a small response in one write.
func (c *costCluster) http(method, bucket, body string, status int) costRequest {
	return func(node, key int) func() {
		request := fmt.Appendf(nil, "%s /v1/kv/%s/http%d HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s",
			method, bucket, key, len(body), body)
		conn, want, got := c.process(node).dial(viaHTTP), fmt.Append(nil, "HTTP/1.1 ", status), make([]byte, 4096)
		_ = conn.SetDeadline(time.Now().Add(replyTimeout))
		return func() {
			_, _ = conn.Write(request) // the read reports a failure
			if n, err := conn.Read(got); err != nil || !bytes.HasPrefix(got[:n], want) {
				c.t.Fatalf("%s in %s: %q, %v", method, bucket, got[:n], err)
			}
		}
	}
}

// goClient passes 16 pairs to each call. The client itself chooses the nodes.
func (c *costCluster) goClient(call func(*client.ClusterClient, []client.Pair) error) costRequest {
	k := client.NewClusterClient([]string{c.place.Members[0].Addr}, func(addr string) (client.Caller, error) {
		node := slices.IndexFunc(c.place.Members, func(m ring.Member) bool { return m.Addr == addr })
		return directTransport{cluster.LocalCaller{Cluster: c.process(node).node}}, nil
	}, errNoResponse)
	c.t.Cleanup(func() { _ = k.Close() })
	return func(_, key int) func() {
		pairs := make([]client.Pair, 16)
		for i := range pairs {
			pairs[i] = client.Pair{Key: fmt.Appendf(nil, "user/%d-%d", key, i), Value: []byte(costValue)}
		}
		return func() {
			if err := call(k, pairs); err != nil {
				c.t.Fatal(err)
			}
		}
	}
}

// directTransport has the methods of goTransport, without its faults and most of its allocations.
// Package netquic has the rows of the real transport.
type directTransport struct{ cluster.LocalCaller }

func (directTransport) Close() error    { return nil }
func (directTransport) IsSuspect() bool { return false }

func (d directTransport) CallOnce(ctx context.Context, deadline time.Time, req, dst []byte, _ bool) ([]byte, error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	return d.Call(ctx, req, dst)
}
