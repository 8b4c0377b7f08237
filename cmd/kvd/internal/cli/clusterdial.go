package cli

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

// Consistency are the flags that only a cluster understands, and the context of a write.
type Consistency struct {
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

// AddConsistencyFlags adds those that fit: for reads, for writes.
func AddConsistencyFlags(cmd *cobra.Command, c *Consistency, read, write bool) {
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
func (c *Consistency) used() string {
	for _, name := range c.names {
		if c.given(name) {
			return name
		}
	}
	return ""
}

// level is that of the named flag, or else that for both sides.
func (c *Consistency) level(name string, own levelFlag) replication.Level {
	if c.given(name) {
		return replication.Level(own)
	}
	return replication.Level(c.both)
}

func (c *Consistency) Read() replication.ReadOptions {
	return replication.ReadOptions{Level: c.level("r", c.r), Strict: !c.sloppy}
}

func (c *Consistency) Write(d DurabilityFlag) (o replication.WriteOptions, err error) {
	o = replication.WriteOptions{Level: c.level("w", c.w), Strict: !c.sloppy,
		Durability: lsm.Durability(d)}
	if c.context != "" {
		if o.Context, err = base64.RawURLEncoding.DecodeString(c.context); err != nil {
			return o, Usagef("invalid --context: %v", err)
		}
	}
	return o, nil
}

// WithEither runs alone with a node by itself, InCluster with a cluster: whichever answers.
func (env *Env) WithEither(ctx context.Context, c *Consistency,
	alone func(*replication.Client) error,
	inCluster func(*replication.ClusterClient) error) error {
	return env.WithStandaloneOrCluster(ctx, c, func(n Standalone) error { return alone(n.Client) },
		inCluster)
}

// WithStandaloneOrCluster is WithEither for who asks a node by itself for more than plain values.
func (env *Env) WithStandaloneOrCluster(ctx context.Context, c *Consistency,
	alone func(Standalone) error, inCluster func(*replication.ClusterClient) error) error {
	n, err := env.Connect(ctx)
	if err != nil {
		return err
	}
	switch {
	case !n.InCluster && c != nil && c.used() != "":
		err = Usagef("--%s requires a cluster, but the node at %s is standalone", c.used(), n.Addr)
	case !n.InCluster:
		node := env.Standalone(n)
		err = errors.Join(alone(node), node.Values.Close())
	default:
		cluster := env.ClusterClient(n)
		err = errors.Join(inCluster(cluster), cluster.Close())
	}
	return errors.Join(err, n.Conn.Close())
}

// ClusterClient is a client of the cluster that the nodes of --addr belong to. It goes on with the
// connection to the node that was reached, if there is one.
func (env *Env) ClusterClient(n *Connection) *replication.ClusterClient {
	addrs := env.Client.Addrs()
	if n != nil { // the others may be silent
		addrs = append([]string{n.Addr}, addrs...)
	}
	c := replication.NewClusterClient(addrs,
		func(addr string) (replication.Caller, error) {
			if n != nil && n.Addr == addr {
				return n.Conn, nil
			}
			return env.Caller(addr)
		}, netquic.ErrInDoubt)
	c.Timeout = cmp.Or(env.Client.step, env.Client.Timeout)
	return c
}

// WithCluster is WithEither for what makes no sense with a node by itself.
func (env *Env) WithCluster(ctx context.Context,
	do func(*replication.ClusterClient) error) error {
	return env.WithEither(ctx, nil, func(*replication.Client) error { return env.NotInCluster() },
		do)
}

func (env *Env) NotInCluster() error {
	return fmt.Errorf("this command requires a cluster, but the node at %s is standalone",
		env.Client.Addr)
}

// ClusterStore is a cluster as a store of import and export: of several values the one that was
// written last, and everything synced at once.
type ClusterStore struct {
	Client *replication.ClusterClient
}

func (s ClusterStore) Get(ctx context.Context, key, dst []byte) ([]byte, error) {
	v, err := s.Client.Get(ctx, key, replication.ReadOptions{})
	if err != nil {
		return dst, err
	}
	if len(v.All) == 0 {
		return dst, lsm.ErrNotFound
	}
	return append(dst, v.All[0]...), nil
}

func (s ClusterStore) ScanValues(ctx context.Context, lower, upper []byte, limit int,
	fn ScanFunc) error {
	return s.Client.ScanValues(ctx, lower, upper, limit, replication.ReadOptions{}, fn)
}

func (s ClusterStore) PutPairs(ctx context.Context, pairs []replication.Pair,
	_ lsm.Durability) error {
	return s.Client.PutAll(ctx, pairs, replication.WriteOptions{}, nil)
}

// ExpiryOf returns when a value ends, zero for never.
func ExpiryOf(v replication.Values, i int) time.Time {
	if v.Expires == nil {
		return time.Time{}
	}
	return v.Expires[i]
}

func (s ClusterStore) Flush(context.Context) error { return nil } // every write was synced
func (s ClusterStore) Close() error                { return s.Client.Close() }

// ScanFunc prints a key and its values, of which there is one at least.
type ScanFunc = func(key []byte, v replication.Values) error
