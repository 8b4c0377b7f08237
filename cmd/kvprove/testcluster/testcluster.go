// Package testcluster runs members of a cluster inside a test's process, on real engines with their
// files in memory. The test supplies the network, if it needs one. Only tests import this package,
// and it is not API. Those of package cluster itself cannot, and have their own helpers in
// member_test.go. For clusters of processes, see package kvdtest.
package testcluster

import (
	"context"
	"fmt"
	"reflect"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/cluster"
	"kvd/replication/ring"
)

// Placement returns a placement of the members n1, n2 and so on, with up to three replicas. Nothing
// listens at their addresses.
func Placement(t testing.TB, size int) *ring.Placement {
	t.Helper()
	var members []ring.Member
	for i := range size {
		members = append(members, ring.Member{ID: ring.NodeID(fmt.Sprint("n", i+1)),
			Addr: fmt.Sprint("127.0.0.1:", i+1)})
	}
	place, err := ring.NewPlacement(1, members, min(size, 3))
	if err != nil {
		t.Fatal(err)
	}
	return place
}

// Member is a member of a cluster, and the owner of its database.
type Member struct {
	*cluster.Cluster
	db   *lsm.DB
	stop func() error
}

// New is like Open, but closes the member when the test ends.
func New(t testing.TB, engine lsm.Options, o cluster.Options) *Member {
	t.Helper()
	m := Open(t, engine, o)
	t.Cleanup(func() {
		if err := m.Close(); err != nil {
			t.Error(err)
		}
	})
	return m
}

// Open returns a member that is not running yet, and that the caller must close. By default it is
// n1 in a cluster of one, has an empty disk, and cannot send messages.
func Open(t testing.TB, engine lsm.Options, o cluster.Options) *Member {
	t.Helper()
	if engine.FS == nil {
		engine.FS = vfs.NewMem()
	}
	if o.Placement == nil {
		o.Placement = Placement(t, 1)
	}

	db, err := lsm.Open("/db", engine)
	if err != nil {
		t.Fatal(err)
	}
	return On(t, db, o)
}

// On is like Open, for a database that is open already. The placement has no default.
func On(t testing.TB, db *lsm.DB, o cluster.Options) *Member {
	t.Helper()
	if o.Self == "" {
		o.Self = "n1"
	}
	if o.Send == nil {
		o.Send = func(ring.NodeID, uint8, []byte) bool { return false }
	}

	c, err := cluster.New(db, o)
	if err != nil {
		_ = db.Close()
		t.Fatal(err)
	}
	return &Member{Cluster: c, db: db, stop: func() error { return nil }}
}

// Launch calls Run in the background.
func (m *Member) Launch() {
	ctx, cancel := context.WithCancel(context.Background())
	result := make(chan error, 1)
	go func() { result <- m.Run(ctx) }()
	m.stop = sync.OnceValue(func() error {
		cancel()
		return <-result
	})
}

// RunUntilEnd launches the member until the test ends or calls stop, which is [Member.Stop].
func (m *Member) RunUntilEnd(t testing.TB) (stop func() error) {
	m.Launch()
	t.Cleanup(func() { _ = m.Stop() })
	return m.Stop
}

// SetClockOffset makes the wall clock of a member wrong by the given time. Reflection keeps this
// hook out of the API of package cluster.
func SetClockOffset(c *cluster.Cluster, offset time.Duration) {
	field := reflect.ValueOf(c).Elem().FieldByName("clock").FieldByName("offset")
	(*atomic.Int64)(field.Addr().UnsafePointer()).Store(offset.Milliseconds())
}

// Stop ends Run and returns its result. The database stays open.
func (m *Member) Stop() error { return m.stop() }

// Close stops the member and returns the result of closing its database.
func (m *Member) Close() error {
	_ = m.stop()
	return m.db.Close()
}
