// Package frontend connects a node to its front ends, the servers for the HTTP, Redis and memcached
// protocols. A front end translates each command into requests of package replication/client, which
// the node executes in-process. A [Store] has the same interface on a standalone node and on a
// member of a cluster, so a front end can use the same code for both.
//
// All front ends authenticate and authorize a client through a [Caller].
//
// The Redis and memcached front ends share more: a [Pipeline] is the command loop of a connection,
// and package executor runs a [Command] on either kind of node. A command reads and writes keys
// through a [Txn].
//
// # Terms
//
//   - A key command reads or writes keys, unlike a command on the connection or on the server.
//     Consecutive key commands of a pipeline form a [Batch].
//   - A native transaction is a transaction of the local store of a standalone node
//     (localtxn.Txn). One such transaction can run a whole batch.
//   - A step of a transaction is one command; see Txn.Step. A step of a pipeline is the part of a
//     batch that one call of the [Executor] runs.
//   - A plain command usually needs one request to the store for each key, as GET and SET do; see
//     TxnOptions.IsPlain.
//   - The hash tag of a key is the part in braces, as in "cart/{alice}". Keys with the same hash
//     tag are in one partition, so a cluster can change them in one transaction.
//   - An event loop serves many connections on one goroutine, so its code must not block; see
//     package tcp.
package frontend

import (
	"context"
	"sync/atomic"
	"time"

	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Store is the data store that a front end serves. Its methods are safe for concurrent use, and
// all but Start, Guess, ReadVectors and Now are those of client.ClusterClient.
type Store interface {
	// Start makes one attempt of each request, as one batch. It does not block, and does not retain
	// the slice. A request that needs Get or Put instead fails with client.ErrOverloaded.
	Start(requests []*Request)
	// Guess returns the unconfirmed state of a key in the local replica; see cluster.Cluster.Guess.
	Guess(key []byte, lease *budget.Lease) (h localtxn.Held, ok bool)
	// ReadVectors is cluster.Cluster.ReadVectors. A standalone node refuses it.
	ReadVectors(all []*cluster.Vector)
	// Now returns the time by which values expire; see node.Node.Now.
	Now() time.Time
	Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error)
	Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error)
	Delete(ctx context.Context, key []byte, o client.WriteOptions) (client.Written, error)
	Expire(ctx context.Context, key []byte, o client.WriteOptions) (client.Written, error)
	ExpireRead(ctx context.Context, key []byte, v client.Values,
		o client.WriteOptions) (client.Written, error)
	PutIf(ctx context.Context, key, value []byte, when client.Condition,
		o client.WriteOptions) (client.Written, error)
	DeleteIf(ctx context.Context, key []byte, when client.Condition) error
	DeleteIfWith(ctx context.Context, key []byte, when client.Condition,
		o client.WriteOptions) error
	DeleteRangeFunc(ctx context.Context, lower, upper []byte, o client.WriteOptions,
		before func(keys [][]byte) error) (deleted int, err error)
	Add(ctx context.Context, key []byte, by int64, o client.WriteOptions) (sum int64, err error)
	Transact(ctx context.Context, t client.Txn) (client.TxnResult, error)
	GetAll(ctx context.Context, keys [][]byte, o client.ReadOptions) ([]client.Values, error)
	PutEach(ctx context.Context, writes []client.Write,
		result func(i int, w client.Written, err error))
	// PutAll writes many pairs, whose keys must be distinct. On a standalone node it is atomic.
	PutAll(ctx context.Context, pairs []client.Pair, o client.WriteOptions, done func(i int)) error
	ScanValues(ctx context.Context, lower, upper []byte, limit int, o client.ReadOptions,
		fn func(key []byte, v client.Values) error) error
	ScanPartitions(ctx context.Context, parts []ring.Partition, lower, upper []byte, limit int,
		o client.ReadOptions, fn func(key []byte, v client.Values) error) error
	ScanPage(ctx context.Context, lower, upper, cursor []byte, limit int, o client.ReadOptions,
		fn func(key []byte, v client.Values) error) (next []byte, err error)
	Watch(ctx context.Context, prefix, cursor []byte, fn func(client.Changes) error) error
	NextChanges(ctx context.Context, prefix, cursor []byte,
		wait time.Duration) (client.Changes, error)
	Ring(ctx context.Context) (wire.Ring, error)
	Close() error
}

// InCluster returns the Store of a cluster member. That node receives each request and contacts the
// replicas of the key.
func InCluster(c *cluster.Cluster) Store {
	store := &clusterStore{cluster: c}
	caller := &localCaller{LocalCaller: cluster.LocalCaller{Cluster: c}, store: store}
	here := func(string) (client.Caller, error) { return caller, nil }
	local := client.NewClusterClient([]string{"here"}, here, nil)
	local.UnavailableTimeout = UnavailableTimeout
	local.IsLocal = true
	store.ClusterClient = local
	return store
}

// UnavailableTimeout is how long a command waits for a quorum to return. Its error has to arrive
// before the client gives up and repeats the command, or both might be executed later.
const UnavailableTimeout = time.Second

// clusterStore is the Store of a cluster member. Its client sends every request to the member in
// the same process, through a localCaller.
type clusterStore struct {
	*client.ClusterClient
	cluster *cluster.Cluster
	// The reads of ClusterClient ask for the expiry times of values only once it has learned that
	// values expire, for example by writing such a value. Start bypasses ClusterClient, so it
	// refuses writes with an expiry until one has gone through Put, which sets knowsExpiry.
	knowsExpiry atomic.Bool
}

func (c *clusterStore) ReadVectors(all []*cluster.Vector) { c.cluster.ReadVectors(all) }

func (c *clusterStore) Now() time.Time { return c.cluster.Node().Now() }

func (c *clusterStore) Guess(key []byte, lease *budget.Lease) (localtxn.Held, bool) {
	return c.cluster.Guess(key, lease)
}

func (c *clusterStore) Put(ctx context.Context, key, value []byte,
	o client.WriteOptions) (client.Written, error) {
	w, err := c.ClusterClient.Put(ctx, key, value, o)
	if err == nil && (o.TTL != 0 || !o.Expires.IsZero()) {
		c.knowsExpiry.Store(true)
	}
	return w, err
}

// PutAll validates all pairs first, so that an invalid pair causes no partial write.
func (c *clusterStore) PutAll(ctx context.Context, pairs []client.Pair, o client.WriteOptions,
	done func(i int)) error {
	for _, p := range pairs {
		op := wire.Op{Kind: wire.KindWrite, Key: p.Key, Value: p.Value}
		if err := op.Check(); err != nil {
			return err
		}
	}
	return c.ClusterClient.PutAll(ctx, pairs, o, done)
}

// PrefixEnd returns the smallest key that is greater than all keys with the prefix, or nil if there
// is no such key.
func PrefixEnd(prefix []byte) []byte { return kv.AppendPrefixEnd(nil, prefix) }

// HasOpenEnd reports whether the arguments of Bounds limit the range on only one side. Such a range
// looks like a part of one bucket, but includes every bucket that sorts beyond the bound.
func HasOpenEnd(prefix, from, to string) bool { return prefix == "" && (from == "") != (to == "") }

// Bounds returns the range of the keys in [from, to) that have the prefix. An empty from or to
// is open, and upper is nil if the range has no end.
func Bounds(prefix, from, to string) (lower, upper []byte) {
	lower = []byte(max(prefix, from))
	upper = PrefixEnd([]byte(prefix))
	if to != "" && (upper == nil || to < string(upper)) {
		upper = []byte(to)
	}
	if len(upper) > 0 && string(lower) > string(upper) {
		return upper, upper
	}
	return lower, upper
}
