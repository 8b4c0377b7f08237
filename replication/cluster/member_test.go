package cluster

import (
	"context"
	"sync"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/ring"
)

// These helpers do for this package what package testcluster, which imports it, does for the others.

// newMember returns a member that is not running yet. By default it is n1, has an empty database, and cannot send
// messages.
func newMember(t testing.TB, db *lsm.DB, o Options) *Cluster {
	t.Helper()
	if db == nil {
		db = testnode.OpenDB(t, "data", lsm.Options{})
	}
	if o.Self == "" {
		o.Self = "n1"
	}
	if o.Send == nil {
		o.Send = func(ring.NodeID, uint8, []byte) bool { return false }
	}
	c, err := New(db, o)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// runMember runs c until the test ends or calls stop, which returns the result of Run.
func runMember(t testing.TB, c *Cluster) (stop func() error) {
	ctx, cancel := context.WithCancel(context.Background())
	result := make(chan error, 1)
	go func() { result <- c.Run(ctx) }()
	stop = sync.OnceValue(func() error {
		cancel()
		return <-result
	})
	t.Cleanup(func() { _ = stop() })
	return stop
}
