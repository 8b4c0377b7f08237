// Package testnode has the fixtures that the tests of packages node and cluster share: a standalone
// node with a client that needs no network, disks that are cold or full, and a copy that follows a
// change feed. Only tests import this package, and it is not API. For members of a cluster, see
// package testcluster.
package testnode

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// OpenOn opens a database on a disk until the test ends.
func OpenOn(t *testing.T, disk vfs.FS, dir string) *lsm.DB {
	t.Helper()
	return OpenDB(t, dir, lsm.Options{FS: disk, MemtableBytes: 1 << 20})
}

// PutAll durably writes keys and values, which alternate, directly to the engine.
func PutAll(t *testing.T, db *lsm.DB, pairs ...string) {
	t.Helper()
	var b lsm.Batch
	for i := 0; i < len(pairs); i += 2 {
		b.Put([]byte(pairs[i]), []byte(pairs[i+1]))
	}
	if err := db.Apply(&b, lsm.Sync); err != nil {
		t.Fatal(err)
	}
}

// HangTimeout is how long a test waits before it assumes a hang. A busy machine may take far longer
// than usual.
const HangTimeout = 5 * time.Minute

// OpenDB opens a database until the test ends. By default it is empty and in memory.
func OpenDB(t testing.TB, dir string, o lsm.Options) *lsm.DB {
	t.Helper()
	if o.FS == nil {
		o.FS = vfs.NewMem()
	}
	db, err := lsm.Open(dir, o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() }) // the tests in which the error matters close it themselves
	return db
}

// The sizes in the tests of the memory budget.
const (
	BudgetBytes = 8 << 20
	ValueBytes  = 512 << 10
	Values      = 24 // more than the budget holds
)

// PairsInPartitions returns n pairs with different hash tags in the first few partitions.
func PairsInPartitions(n int, partitions ring.Partition) (pairs []client.Pair) {
	for i := 0; len(pairs) < n; i++ {
		if key := fmt.Append(nil, "key", i); ring.PartitionOf(key) < partitions {
			pairs = append(pairs, client.Pair{Key: key, Value: fmt.Appendf(nil, "%0100d", i)})
		}
	}
	return pairs
}

// Direct is a Caller without a network: it gives the request to the node as a transport would.
type Direct struct {
	Node *node.Node
	Fail error // instead of a response, after the node has worked
}

func (d *Direct) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	out, ok := d.Node.TryCall(req, dst)
	if !ok {
		var tag byte
		if out, tag, ok = d.Node.TryDefer(req, dst); ok {
			tags, arrived := []byte{tag}, []time.Time{time.Now()}
			if instead := d.Node.Settle(tags, arrived); instead != nil {
				out = append(dst, instead...)
			}
		}
	}
	var err error
	if !ok {
		out, err = d.Node.Call(ctx, req, dst)
	}
	if d.Fail != nil {
		return dst, d.Fail
	}
	return out, err
}

func (d *Direct) Close() error { return nil }

// New returns a new standalone node, its client, and the caller between the two.
func New(t testing.TB) (*client.Client, *node.Node, *Direct) {
	t.Helper()
	return NewWith(t, node.InitStandalone)
}

// NewWith is like New, but initializes the database with begin.
func NewWith(t testing.TB, begin func(*lsm.DB) error) (*client.Client, *node.Node, *Direct) {
	t.Helper()
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err == nil {
		err = begin(db)
	}
	if err != nil {
		t.Fatal(err)
	}
	node := node.New(db, node.Options{Version: "test"})
	d := &Direct{Node: node}
	t.Cleanup(func() {
		if err := db.Close(); err != nil && !errors.Is(err, lsm.ErrClosed) {
			t.Error(err)
		}
	})
	return client.NewClient(d, ErrLost), node, d
}

// ErrLost is the error of a client whose request has had no response.
var ErrLost = errors.New("the response was lost")

// Connect returns a new standalone node, and a ClusterClient of it.
func Connect(t *testing.T) (*client.ClusterClient, *node.Node) {
	db := OpenDB(t, "/db", lsm.Options{MemtableBytes: 128 << 10})
	if err := errors.Join(node.InitStandalone(db), node.ClaimStandalone(db)); err != nil {
		t.Fatal(err)
	}
	n := node.New(db, node.Options{})
	dial := func(string) (client.Caller, error) { return &Direct{Node: n}, nil }
	c := client.NewClusterClient([]string{"here"}, dial, wire.ErrInDoubt)
	t.Cleanup(func() { _ = c.Close() })
	return c, n
}

// LoginWith logs in with a token, and returns an error unless that identifies a user.
func LoginWith(g *access.Guard, token string) error {
	s, _ := g.Login("test", "", access.Credentials{Token: token})
	return s.AllowUser()
}
