package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/client"
)

// A ClusterClient would do without, unnoticed.
var (
	_ client.Connector   = (*netquic.Client)(nil)
	_ client.TimedCaller = (*netquic.Client)(nil)
	_ client.FinalCaller = (*netquic.Client)(nil)
)

// consistency are the flags that only a cluster understands, and the context of a write.
type consistency struct {
	r, w, both levelFlag
	sloppy     bool
	context    string
	names      []string
	given      func(name string) bool
}

// levelFlag is a consistency level.
type levelFlag replication.Level

func (l *levelFlag) Set(s string) error {
	level, err := replication.ParseLevel(s)
	*l = levelFlag(level)
	return err
}

func (l *levelFlag) String() string { return replication.Level(*l).String() }
func (l *levelFlag) Type() string   { return "level" }

// addConsistencyFlags adds those that fit: for reads, for writes.
func addConsistencyFlags(cmd *cobra.Command, c *consistency, read, write bool) {
	f := cmd.Flags()
	names := []string{"consistency", "sloppy"}
	f.Var(&c.both, "consistency",
		"consistency level in a cluster: ONE, TWO, QUORUM, ALL or a number of replicas")
	f.BoolVar(&c.sloppy, "sloppy", true,
		"in a cluster, let other nodes (fallback replicas) serve the request in place of "+
			"replicas that are down (sloppy quorum)")
	if read {
		names = append(names, "r")
		f.VarP(&c.r, "r", "r",
			"read consistency level, or a number of replicas; overrides --consistency")
	}
	if write {
		names = append(names, "w")
		f.VarP(&c.w, "w", "w",
			"write consistency level, or a number of replicas; overrides --consistency")
		f.StringVar(&c.context, "context", "",
			`causal context from the output of "kvd get -o json"; the write affects only the `+
				"values in that output")
	}
	c.names, c.given = names, f.Changed
}

// used is the first of the flags that was given, "" for none.
func (c *consistency) used() string {
	for _, name := range c.names {
		if c.given(name) {
			return name
		}
	}
	return ""
}

// level is that of the named flag, or else that for both sides.
func (c *consistency) level(name string, own levelFlag) replication.Level {
	if c.given(name) {
		return replication.Level(own)
	}
	return replication.Level(c.both)
}

func (c *consistency) read() replication.ReadOptions {
	return replication.ReadOptions{Level: c.level("r", c.r), Strict: !c.sloppy}
}

func (c *consistency) write(d durabilityFlag) (o replication.WriteOptions, err error) {
	o = replication.WriteOptions{Level: c.level("w", c.w), Strict: !c.sloppy,
		Durability: lsm.Durability(d)}
	if c.context != "" {
		if o.Context, err = base64.RawURLEncoding.DecodeString(c.context); err != nil {
			return o, usagef("invalid --context: %v", err)
		}
	}
	return o, nil
}

// withEither runs alone with a node by itself, inCluster with a cluster: whichever answers.
func (p *program) withEither(ctx context.Context, c *consistency,
	alone func(*replication.Client) error,
	inCluster func(*replication.ClusterClient) error) error {
	return p.withValues(ctx, c, func(n aloneNode) error { return alone(n.Client) }, inCluster)
}

// withValues is withEither for who asks a node by itself for more than plain values.
func (p *program) withValues(ctx context.Context, c *consistency, alone func(aloneNode) error,
	inCluster func(*replication.ClusterClient) error) error {
	n, err := p.reach(ctx)
	if err != nil {
		return err
	}
	switch {
	case !n.inCluster && c != nil && c.used() != "":
		err = usagef("--%s requires a cluster, but the node at %s is standalone", c.used(), n.addr)
	case !n.inCluster:
		node := p.aloneNode(n)
		err = errors.Join(alone(node), node.values.Close())
	default:
		cluster := p.clusterClient(n)
		err = errors.Join(inCluster(cluster), cluster.Close())
	}
	return errors.Join(err, n.conn.Close())
}

// clusterClient is a client of the cluster that the nodes of --addr belong to. It goes on with the
// connection to the node that was reached, if there is one.
func (p *program) clusterClient(n *reachedNode) *replication.ClusterClient {
	addrs := p.client.addrs()
	if n != nil { // the others may be silent
		addrs = append([]string{n.addr}, addrs...)
	}
	c := replication.NewClusterClient(addrs,
		func(addr string) (replication.Caller, error) {
			if n != nil && n.addr == addr {
				return n.conn, nil
			}
			return p.caller(addr)
		}, netquic.ErrInDoubt)
	c.Timeout = cmp.Or(p.client.step, p.client.timeout)
	return c
}

// needCluster is withEither for what makes no sense with a node by itself.
func (p *program) needCluster(ctx context.Context,
	do func(*replication.ClusterClient) error) error {
	return p.withEither(ctx, nil, func(*replication.Client) error { return p.notInCluster() }, do)
}

func (p *program) notInCluster() error {
	return fmt.Errorf("this command requires a cluster, but the node at %s is standalone",
		p.client.addr)
}

// clusterStore is a cluster as a store of import and export: of several values the one that was
// written last, and everything synced at once.
type clusterStore struct {
	c *replication.ClusterClient
}

func (s clusterStore) Get(ctx context.Context, key, dst []byte) ([]byte, error) {
	v, err := s.c.Get(ctx, key, replication.ReadOptions{})
	if err != nil {
		return dst, err
	}
	if len(v.All) == 0 {
		return dst, lsm.ErrNotFound
	}
	return append(dst, v.All[0]...), nil
}

func (s clusterStore) scan(ctx context.Context, lower, upper []byte, limit int,
	fn printValues) error {
	return s.c.ScanValues(ctx, lower, upper, limit, replication.ReadOptions{}, fn)
}

func (s clusterStore) putAll(ctx context.Context, pairs []replication.Pair,
	_ lsm.Durability) error {
	return s.c.PutAll(ctx, pairs, replication.WriteOptions{}, nil)
}

// endOf returns when a value ends, zero for never.
func endOf(v replication.Values, i int) time.Time {
	if v.Expires == nil {
		return time.Time{}
	}
	return v.Expires[i]
}

func (s clusterStore) Flush(context.Context) error { return nil } // every write was synced
func (s clusterStore) Close() error                { return s.c.Close() }

// printValues prints a key and its values, of which there is one at least.
type printValues = func(key []byte, v replication.Values) error
