package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// measureOverload offers multiples of the peak request rate. The nodes get a small share of a core,
// because the generator, which runs on the same machine, could not outpace them otherwise.
func measureOverload(ctx context.Context, t *turn) error {
	for _, nodes := range t.nodes {
		err := t.withCluster(ctx, layout{nodes: nodes, standalone: nodes == 1}, t.overload)
		if err != nil {
			return err
		}
	}
	return nil
}

// overload limits the CPU time of the nodes, finds their peak rate in closed loops, and then offers
// each percentage of it in -loads, and records what becomes of the requests.
func (t *turn) overload(c *cluster) error {
	g, err := newGenerator(c, t.keys, t.deadline)
	if err != nil {
		return err
	}

	g.closedLoop(slices.Max(t.callers), time.Second) // its random writes populate the keys
	for _, x := range c.nodes {
		if err := c.limitCPU(x, t.cpuPercent); err != nil {
			return fmt.Errorf("cannot limit the CPU time of a node; run as root: %w", err)
		}
	}

	title := fmt.Sprintf("nodes: %d, %d%% of a core each", len(c.nodes), t.cpuPercent)
	peak := 0.0
	for _, callers := range t.callers {
		counts := g.closedLoop(callers, t.window)
		peak = max(peak, float64(counts.succeeded.Load())/t.window.Seconds())
	}
	if peak == 0 {
		return errors.New("no request succeeded in the closed loop")
	}

	t.record(title+", peak", figure{"requests/s", peak})
	for _, percent := range t.loads {
		if err := sleep(c.ctx, 2*t.deadline); err != nil {
			return err
		}

		what := fmt.Sprintf("%s, %d%% of the peak", title, percent)
		n := g.openLoop(peak*float64(percent)/100, t.window)
		share := func(count *atomic.Int64) float64 {
			return 100 * float64(count.Load()) / t.window.Seconds() / peak
		}
		t.record(what,
			figure{"% of the peak offered", share(&n.offered)},
			figure{"% of the peak successful", share(&n.succeeded)},
			figure{"% of the peak refused", share(&n.refused)},
			figure{"% of the peak past the deadline", share(&n.late)},
			figure{"% of the peak with other errors", share(&n.failed)},
			figure{"reports of a member that is down", float64(n.downReports.Load())},
			figure{"failed probes", float64(n.failedProbes.Load())})

		if share(&n.offered) < 0.9*float64(percent) {
			t.warnf("%s: the generator fell behind; lower -cpu", what)
		}
		if err := n.firstFailure.Load(); err != nil {
			t.warnf("%s: first other error: %v", what, *err)
		}
	}

	return nil
}

// generator sends GETs and PUTs in equal numbers. The PUTs have the default durability, so they are
// synced. It uses the transport directly, because the retries of a client would hide the refusals
// and change the offered rate.
type generator struct {
	ctx      context.Context
	clients  []*netquic.Client // one for each node
	probes   []*netquic.Client // likewise, but with a connection of their own
	requests [][]byte
	deadline time.Duration
}

// overloadConnections is the number of connections to each node.
const overloadConnections = 8

func newGenerator(c *cluster, keys int, deadline time.Duration) (*generator, error) {
	g := &generator{ctx: c.ctx, deadline: deadline}
	var o netquic.Options
	var err error
	if c.config.Pin != "" {
		o.Pin, err = netquic.ParsePin(c.config.Pin)
	} else {
		o.Authority, err = netquic.LoadAuthority(c.config.Authority)
	}

	if err != nil {
		return nil, err
	}

	dial := func(connections int) (clients []*netquic.Client, _ error) {
		o.Connections = connections
		for _, x := range c.nodes {
			k, err := netquic.NewClient(x.listen, o)
			if err != nil {
				return nil, err
			}
			c.cleanups = append(c.cleanups, func() { _ = k.Close() })
			clients = append(clients, k)
		}
		return clients, nil
	}

	g.clients, err = dial(overloadConnections)
	if err != nil {
		return nil, err
	}

	if len(c.nodes) > 1 {
		g.probes, err = dial(1)
		if err != nil {
			return nil, err
		}
	}

	for i := range keys {
		key := fmt.Appendf(nil, "%016d", i)
		read := wire.Op{Kind: wire.KindRead, Key: key}
		write := wire.Op{Kind: wire.KindWrite, Key: key, Value: make([]byte, 100)}
		g.requests = append(g.requests, read.Encode(), write.Encode())
	}
	return g, nil
}

// outcomes counts the requests of one window. Its probes also include those of the warm-up.
type outcomes struct {
	offered, succeeded, refused, late, failed atomic.Int64
	downReports, failedProbes                 atomic.Int64
	firstFailure                              atomic.Pointer[error]
}

// send sends one request that was due at the given time.
func (g *generator) send(due time.Time, n *outcomes) {
	deadline := due.Add(g.deadline)
	if time.Until(deadline) < g.deadline/2 {
		return // the generator has fallen behind, so the request does not count as offered
	}

	n.offered.Add(1)
	k := g.clients[rand.IntN(len(g.clients))]
	response, err := k.CallBy(g.ctx, deadline, g.requests[rand.IntN(len(g.requests))], nil)
	if err == nil {
		_, err = wire.DecodeResponse(response)
	}

	switch {
	case errors.Is(err, netquic.ErrOverloaded), errors.Is(err, client.ErrOverloaded):
		n.refused.Add(1)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, client.ErrInDoubt),
		time.Now().After(deadline):
		n.late.Add(1)
	case err == nil, errors.Is(err, client.ErrNotFound):
		n.succeeded.Add(1)
	default:
		n.failed.Add(1)
		n.firstFailure.CompareAndSwap(nil, &err)
	}
}

// measure runs load for a warm-up, in which the queues fill, and then for the window. The function
// current returns the outcomes of the present phase, or nil at the end. load must call it whenever
// a request is due, count the request in the result, and stop if that is nil.
func (g *generator) measure(window time.Duration, load func(current func() *outcomes)) *outcomes {
	warmUp := new(outcomes)
	measured := new(outcomes)
	start := time.Now().Add(2 * g.deadline)
	current := func() *outcomes {
		switch elapsed := time.Since(start); {
		case elapsed > window || g.ctx.Err() != nil:
			return nil
		case elapsed < 0:
			return warmUp
		}
		return measured
	}

	var probes sync.WaitGroup
	for _, k := range g.probes {
		probes.Go(func() {
			for ; current() != nil; time.Sleep(probeInterval) {
				g.probe(k, measured)
			}
		})
	}

	load(current)
	probes.Wait()
	return measured
}

func (g *generator) closedLoop(callers int, window time.Duration) *outcomes {
	return g.measure(window, func(current func() *outcomes) {
		var all sync.WaitGroup
		for range callers {
			all.Go(func() {
				for n := current(); n != nil; n = current() {
					g.send(time.Now(), n)
				}
			})
		}
		all.Wait()
	})
}

// openLoop starts requests at a fixed rate. The deadline bounds the number in flight.
func (g *generator) openLoop(rate float64, window time.Duration) *outcomes {
	interval := time.Duration(float64(time.Second) / rate)
	return g.measure(window, func(current func() *outcomes) {
		var all sync.WaitGroup
		next := time.Now()
		for n := current(); n != nil; n = current() {
			for now := time.Now(); next.Before(now); next = next.Add(interval) {
				due := next
				all.Go(func() { g.send(due, n) })
			}
			time.Sleep(time.Millisecond)
		}
		all.Wait()
	})
}

const probeInterval = 500 * time.Millisecond

// probe asks a node which members its failure detector considers down.
func (g *generator) probe(k *netquic.Client, n *outcomes) {
	response, err := k.Call(g.ctx, (&wire.Op{Kind: wire.KindRing}).Encode(), nil)
	if err == nil {
		response, err = wire.DecodeResponse(response)
	}
	var ring wire.Ring
	if err != nil || json.Unmarshal(response, &ring) != nil {
		n.failedProbes.Add(1)
	}
	for _, member := range ring.Members {
		if member.State == "down" {
			n.downReports.Add(1)
		}
	}
}
