package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/bench"
	"kvd/bench/kvdbank"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// levelFlag is --r or --w.
type levelFlag ring.Level

func (l *levelFlag) Set(s string) error {
	level, err := ring.ParseLevel(s)
	*l = levelFlag(level)
	return err
}

func (l *levelFlag) String() string { return ring.Level(*l).String() }
func (l *levelFlag) Type() string   { return "level" }

// cluster is a store that uses a ClusterClient, which routes each request to a replica of its key.
type cluster struct {
	kvdbank.Bank
	ctx       context.Context
	client    *client.ClusterClient
	seed      *client.Client // of a node that --target names, for Ping
	ring      *wire.Ring
	read      client.ReadOptions
	write     client.WriteOptions
	seen      *sync.Map      // last known version of each key, for Swap
	conflicts *atomic.Uint64 // of Swap, since the last call of Stats
}

func newClusterClient(addrs []string, o netquic.Options) *client.ClusterClient {
	dial := func(addr string) (client.Caller, error) { return netquic.NewClient(addr, o) }
	c := client.NewClusterClient(addrs, dial, netquic.ErrInDoubt)
	c.Timeout = o.CallTimeout
	return c
}

func dialCluster(ctx context.Context, s *settings) (store, error) {
	o, err := s.network.options()
	if err != nil {
		return nil, err
	}

	c := newClusterClient(s.addrs, o)
	c.Zone = s.zone

	r, err := c.Ring(ctx)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("cannot reach %s: %w", s.target, err), c.Close())
	}

	addr := s.addrs[0]
	for _, m := range r.Members {
		if len(s.addrs) > 1 && m.ID == r.Self {
			addr = m.Addr // the first node of the list may be down
		}
	}

	seed, err := connectTo(ctx, addr, o)
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}

	return &cluster{Bank: newBank(ctx, c), ctx: ctx, client: c, seed: seed, ring: &r,
		read: client.ReadOptions{Level: ring.Level(s.r)},
		write: client.WriteOptions{Level: ring.Level(s.w),
			Durability: lsm.Durability(s.durability)},
		seen: new(sync.Map), conflicts: new(atomic.Uint64)}, nil
}

func (c *cluster) remote() bool { return true }

// describe returns the members, and the quorums that w requests.
func (c *cluster) describe(w bench.Workload) *bench.Cluster {
	d := &bench.Cluster{N: min(c.ring.Replicas, len(c.ring.Members))}
	need := func(l ring.Level) int {
		if w.Changes() || w.Transfers() {
			l = ring.Quorum // linearizable writes always use a majority
		}
		n, _ := l.Need(d.N) // 0 if l exceeds N, which the requests report as an error
		return cmp.Or(n, int(l))
	}
	d.R = need(c.read.Level)
	d.W = need(c.write.Level)
	for _, m := range c.ring.Members {
		d.Nodes = append(d.Nodes, string(m.ID))
	}
	return d
}

func (c *cluster) warnings() []string {
	zone := c.client.Zone
	isInZone := func(m wire.RingMember) bool { return m.Zone == zone }
	if zone == "" || slices.ContainsFunc(c.ring.Members, isInZone) {
		return nil
	}
	return []string{fmt.Sprintf("--zone has no effect: no node is in the zone %q", zone)}
}

func (c *cluster) withDurability(d lsm.Durability) bench.Target {
	other := *c
	other.write.Durability = d
	return &other
}

func (c *cluster) Put(key, value []byte) error {
	_, err := c.client.Put(c.ctx, remoteKey(key), value, c.write)
	return err
}

func (c *cluster) Get(dst, key []byte) ([]byte, bool, error) {
	v, err := c.client.Get(c.ctx, remoteKey(key), c.read)
	if err != nil || len(v.All) == 0 {
		return dst, false, err
	}
	return append(dst, v.All[0]...), true, nil
}

// Scan reads partition by partition, so keys are sorted only within each partition.
func (c *cluster) Scan(start []byte, limit int, fn func(key, value []byte) bool) (int, error) {
	s := remoteScan{fn: fn}
	return s.result(c.client.Scan(c.ctx, remoteKey(start), keysEnd, max(limit, 0), c.read,
		func(key []byte, values [][]byte) error { return s.visit(key, values[0]) }))
}

// Swap replaces a value by compare-and-swap on its last known version, and retries after a
// conflict.
func (c *cluster) Swap(key, value []byte) error {
	key = atomicKey(key)
	for {
		version := uint64(0)
		if v, ok := c.seen.Load(string(key)); ok {
			version = v.(uint64)
		}

		when := client.IfVersion(version)
		w, err := c.client.PutIf(c.ctx, key, value, when, client.WriteOptions{})
		current, conflict := errors.AsType[*client.ConditionError](err)
		if conflict {
			w.Version = current.Version
			c.conflicts.Add(1)
		} else if err != nil {
			return err
		}

		c.seen.Store(string(key), w.Version)
		if !conflict {
			return nil
		}
	}
}

// Add increments a counter. The suffix keeps its key apart from those of Swap, whose values are not
// numbers.
func (c *cluster) Add(key []byte) error {
	_, err := c.client.Add(c.ctx, append(atomicKey(key), "+"...), 1, client.WriteOptions{})
	return err
}

func (c *cluster) Stats() []bench.Stat {
	if n := c.conflicts.Swap(0); n > 0 {
		return []bench.Stat{{Name: "conflicts", Value: fmt.Sprintf("%d, each retried", n)}}
	}
	return nil
}

func (c *cluster) Settle() error { return nil } // does not wait for the nodes' compactions
func (c *cluster) Ping() error   { return c.seed.Ping(c.ctx) }
func (c *cluster) Close() error  { return errors.Join(c.client.Close(), c.seed.Close()) }
