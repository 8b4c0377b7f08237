package client

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// ClusterClient asks a cluster, or a node by itself if that is at the only address. It learns the
// ring from any node, sends each request to a node that holds the key, and another one when that
// does not answer. Any node takes any request, so it also works where it can reach only some, or at
// other addresses than those of the ring. Its methods may be called by any number of goroutines.
//
// What it does by itself when something fails: a read is tried at the next node until its deadline.
// A write is tried again only where it certainly was not begun; otherwise ErrInDoubt is told.
type ClusterClient struct {
	// Timeout is that of requests whose context has no deadline. It may be set before the first.
	Timeout time.Duration
	// UnavailableTimeout is how long a request is retried while nodes refuse it because too few
	// replicas are reachable; 0: until its deadline. It may be set before the first request.
	UnavailableTimeout time.Duration

	dial    func(addr string) (Caller, error)
	inDoubt error
	seeds   []string

	closing context.Context // ends with Close
	close   context.CancelFunc
	probes  sync.WaitGroup
	scans   atomic.Int32 // under way

	refreshEvery time.Duration // of tests; 0: the constant

	mu      sync.Mutex
	refresh *time.Timer     // until the ring is asked for again
	left    map[string]bool // addresses of connections to nodes that are no members any more
	ring    *wire.Ring
	ids     map[uint32]ring.NodeID // of its members, by their numbers
	rules   ring.Rules             // of its buckets
	stale   bool                   // a node has told of another placement than that of ring
	asking  *ringQuestion          // under way
	conns   map[string]Caller
	bad     map[string]bool // addresses that are asked last, until a probe has succeeded
	spare   string          // an address that has answered when others had not

	deciding map[ring.Partition]uint32 // nodes, by number: see change.go
}

// NewClusterClient makes a client that begins at any of the addresses. dial connects to one, and
// inDoubt is as for NewClient.
func NewClusterClient(addrs []string, dial func(addr string) (Caller, error),
	inDoubt error) *ClusterClient {
	c := &ClusterClient{Timeout: wire.DefaultTimeout, inDoubt: inDoubt, seeds: addrs,
		conns: make(map[string]Caller), bad: make(map[string]bool)}
	c.dial = c.checking(dial)
	c.closing, c.close = context.WithCancel(context.Background())
	return c
}

// Close closes all connections.
func (c *ClusterClient) Close() error {
	c.mu.Lock()
	c.close() // under the lock of whoever begins a probe
	if c.refresh != nil {
		c.refresh.Stop()
	}
	c.mu.Unlock()
	c.probes.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	var errs []error
	for _, conn := range c.conns {
		errs = append(errs, conn.Close())
	}
	clear(c.conns)
	return errors.Join(errs...)
}

// ReadOptions of a Get or a Scan. The zero value reads at QUORUM and lets other nodes stand in for
// owners that are down.
type ReadOptions struct {
	Level  ring.Level
	Strict bool // only owners count
	// Detail asks for Revision, ReadAt and TTL in the Values of a Get. A node of an older version
	// cannot report them: Revision is then the Version, and the others are zero.
	Detail bool
}

// WriteOptions of a Put or a Delete. The zero value writes at QUORUM and Sync, lets other nodes
// stand in, and replaces what the coordinating node has.
type WriteOptions struct {
	Level      ring.Level
	Strict     bool
	Durability kv.Durability
	// Context is that of a read: the write replaces exactly what was read. Nil replaces what the
	// coordinating node has. Both keep what neither has seen. In a linearizable bucket there is
	// nothing to keep: if the key has changed since, the write fails with a ConditionError.
	Context []byte
	// TTL has the value of a Put end after so long, by the clock of the node that coordinates it,
	// Expires at a time. At most one of them is given; without any the value stays.
	TTL     time.Duration
	Expires time.Time
	// Canonical makes Add fail with ErrNoNumber unless the value is written as strconv.FormatInt
	// writes it. A node of an older version refuses such a request with ErrNotLinearizable.
	Canonical bool
}

// Values are what a key has: none when it was never written or deleted, several when writes did not
// see each other. The first was written last.
type Values struct {
	All     [][]byte
	Expires []time.Time   // when each of All ends, zero for never; nil if none does
	Context []byte        // for the write that replaces them
	Nodes   []ring.NodeID // whose answers counted
	Version uint64        // of the value in a linearizable bucket: see IfVersion; elsewhere 0

	// These are set with ReadOptions.Detail.
	Revision uint64        // like Version, but an absent key has one too: see IfRevision
	ReadAt   time.Time     // the time of the read, by the cluster's clock
	TTL      time.Duration // from ReadAt until the first value expires; 0 if it never does
}

// Written is the success of a write.
type Written struct {
	// Context is for a later write that replaces this one, and all else that the key had when it
	// was written. Who wants to keep values that he has not seen reads first.
	Context []byte
	Nodes   []ring.NodeID // that are known to hold it
	// Version is that of the value in a linearizable bucket: greater than all before it.
	Version uint64
}

// Get reads a key. A key without a value gives no values and no error, and a Context all the same.
func (c *ClusterClient) Get(ctx context.Context, key []byte, o ReadOptions) (Values, error) {
	op := wire.Op{Kind: wire.KindRead, Key: key, Level: o.Level, Strict: o.Strict,
		TellDetail: o.Detail}
	body, err := c.call(ctx, &op)
	if op.TellDetail && isUnknown(err) {
		op.TellDetail = false
		body, err = c.call(ctx, &op)
	}
	if err != nil {
		return Values{}, err
	}
	a, err := wire.DecodeOpAnswer(body, true)
	if err != nil {
		return Values{}, err
	}
	v := distinct(a.Values, a.Expires)
	v.Context, v.Nodes = a.Context, c.names(a.Nodes)
	v.Version = c.versionOf(key, &a)
	if o.Detail {
		v.setDetail(a.Detail)
	}
	return v, nil
}

func (v *Values) setDetail(d wire.Detail) {
	v.Revision = cmp.Or(d.Revision, v.Version)
	if d.Now == 0 {
		return
	}
	v.ReadAt = time.UnixMilli(d.Now).UTC()
	if len(v.Expires) > 0 && !v.Expires[0].IsZero() {
		v.TTL = max(v.Expires[0].Sub(v.ReadAt), time.Millisecond) // it had not expired when read
	}
}

// Put writes a key.
func (c *ClusterClient) Put(ctx context.Context, key, value []byte,
	o WriteOptions) (Written, error) {
	return c.write(ctx, &wire.Op{Kind: wire.KindWrite, Key: key, Value: value}, o)
}

// Delete deletes a key, which need not exist.
func (c *ClusterClient) Delete(ctx context.Context, key []byte, o WriteOptions) (Written, error) {
	return c.write(ctx, &wire.Op{Kind: wire.KindWrite, Key: key, Tombstone: true}, o)
}

// Apply makes all writes of b: in the end each owner of the keys has all of them, or nobody has
// any. Meanwhile a reader can see some. The keys have one {hash tag}, and each is there once; else,
// or if there are too many, it fails with a *BatchError. Each write replaces what the coordinating
// node has: a batch takes no context, and gives none. TTL and Expires are for all values in it.
func (c *ClusterClient) Apply(ctx context.Context, b *kv.Batch, o WriteOptions) (Written, error) {
	if err := wire.CheckBatch(b); err != nil {
		return Written{}, err
	}
	if o.Context != nil {
		return Written{}, &wire.BatchError{Reason: "a causal context applies to a single key and " +
			"cannot be used with a batch"}
	}
	return c.write(ctx, wire.NewBatch(b), o)
}

func (c *ClusterClient) write(ctx context.Context, op *wire.Op, o WriteOptions) (Written, error) {
	if version, ok := wire.VersionOf(o.Context); ok {
		return c.replace(ctx, op, version, o)
	}
	op.Level, op.Strict, op.Durability = o.Level, o.Strict, o.Durability
	op.HasContext, op.Context = o.Context != nil, o.Context
	if err := o.expiry(op); err != nil {
		return Written{}, err
	}
	body, err := c.call(ctx, op)
	if err != nil {
		return Written{}, explainOld(op, err)
	}
	c.noteExpiry(op)
	a, err := wire.DecodeOpAnswer(body, false)
	if err != nil {
		return Written{}, fmt.Errorf("%w: %w", wire.ErrInDoubt, err)
	}
	w := Written{Context: a.Context, Nodes: c.names(a.Nodes)}
	if op.Kind == wire.KindBatch {
		w.Context = nil
		return w, nil
	}
	w.Version = c.versionOf(op.Key, &a)
	return w, nil
}

// Explain tells where a key is and why it reads as it does.
func (c *ClusterClient) Explain(ctx context.Context, key []byte) (x wire.Explanation, err error) {
	body, err := c.call(ctx, &wire.Op{Kind: wire.KindExplain, Key: key})
	if err != nil {
		return x, err
	}
	return x, json.Unmarshal(body, &x)
}

// Ring returns the cluster as one of its nodes sees it now.
func (c *ClusterClient) Ring(ctx context.Context) (wire.Ring, error) {
	r, err := c.learn(ctx, wire.DeadlineOf(ctx, c.Timeout), true)
	if err == nil && r.Alone {
		err = ErrNoCluster
	}
	if err != nil {
		return wire.Ring{}, err
	}
	return *r, nil
}

// Pair is one of many.
type Pair struct {
	Key, Value []byte
	Expires    time.Time // when the value ends; zero: as WriteOptions say
}

// batchParallel is how many requests of a batch are under way together.
const batchParallel = 64

// PutAll writes many pairs, each by itself: there is no order between them, and an error, the first
// that came, says nothing of the others. Many goroutines at once tell done of the pairs written.
func (c *ClusterClient) PutAll(ctx context.Context, pairs []Pair, o WriteOptions,
	done func(i int)) error {
	return c.each(len(pairs), func(i int) error {
		o := o
		if end := pairs[i].Expires; !end.IsZero() {
			o.TTL, o.Expires = 0, end
		}
		_, err := c.Put(ctx, pairs[i].Key, pairs[i].Value, o)
		if err == nil && done != nil {
			done(i)
		}
		return err
	})
}

// GetAll reads many keys, each by itself. The values are in the order of the keys.
func (c *ClusterClient) GetAll(ctx context.Context, keys [][]byte,
	o ReadOptions) ([]Values, error) {
	all := make([]Values, len(keys))
	err := c.each(len(keys), func(i int) (err error) {
		all[i], err = c.Get(ctx, keys[i], o)
		return err
	})
	return all, err
}

func (c *ClusterClient) each(n int, do func(i int) error) error {
	var wg sync.WaitGroup
	var mu sync.Mutex
	var first error
	next := 0
	for range min(n, batchParallel) {
		wg.Go(func() {
			for {
				mu.Lock()
				i := next
				next++
				stop := first != nil || i >= n
				mu.Unlock()
				if stop {
					return
				}
				if err := do(i); err != nil {
					mu.Lock()
					if first == nil || !strings.Contains(first.Error(), err.Error()) {
						first = errors.Join(first, err) // many fail for one reason
					}
					mu.Unlock()
				}
			}
		})
	}
	wg.Wait()
	return first
}
