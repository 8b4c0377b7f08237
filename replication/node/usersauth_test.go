package node_test

import (
	"errors"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/access"
	"kvd/replication/internal/sim/fixture"
	. "kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The request has passed the gate, and the administrator is removed before it commits.
func TestStandaloneNodeAuthorizesChangesWhenTheyCommit(t *testing.T) {
	_, node := openWithUsers(t, vfs.NewMem(), "/db")
	protect(t, usersOf(node))
	call := func(req []byte) error {
		resp, _ := node.Call(t.Context(), req, nil)
		_, err := wire.DecodeResponse(resp)
		return err
	}
	add := fixture.AddAdmin("second")
	requests := []func(*access.Caller) []byte{func(caller *access.Caller) []byte {
		add.Caller = caller
		return (&wire.UsersRequest{Change: &add}).AppendTo(nil)
	}}
	for _, change := range []ring.Change{{Do: ring.Bucket, Bucket: "b", Rule: "lww"}, {Do: ring.Convert, Node: "n1"},
		{Do: ring.Abort}} {
		requests = append(requests, func(caller *access.Caller) []byte {
			change.Caller = caller
			return fixture.MembersOp(change).AppendTo(nil)
		})
	}
	for _, request := range requests {
		if err := call(request(&access.Caller{Certificate: "former"})); !errors.Is(err, access.ErrUnauthenticated) {
			t.Errorf("%q by a removed administrator: %v", request(nil), err)
		}
		if err := call(request(&access.Caller{Certificate: "root"})); err != nil {
			t.Errorf("%q by an administrator: %v", request(nil), err)
		}
	}
}

// Each write to the disk during a change fails in turn, and so do all later ones.
func TestStandaloneChangeOfUsersReportsDiskFaultsTruthfully(t *testing.T) {
	for _, cause := range []error{syscall.EIO, syscall.ENOSPC} {
		for _, change := range []access.Change{fixture.EnableUsers, fixture.AddUser("app"), {Do: access.Disable}} {
			for writes := int64(0); !changeWithFault(t, change, cause, writes); writes++ {
			}
		}
	}
}

// changeWithFault lets the given number of writes succeed. It returns true if the change needed no more.
func changeWithFault(t *testing.T, change access.Change, cause error, writes int64) (isComplete bool) {
	var left atomic.Int64
	left.Store(1 << 40)
	mem := vfs.NewMem()
	db, node := openWithUsers(t, vfs.NewFault(mem, func(o vfs.Op) error {
		if o.Kind.Writes() && left.Add(-1) < 0 {
			return cause
		}
		return nil
	}), "/db")
	if change.Do != access.Enable {
		protect(t, usersOf(node))
	} else if _, err := usersOf(node).Change(t.Context(), fixture.AddUser("root")); err != nil {
		t.Fatal(err)
	}
	before := node.Guard().Policy().Version()
	left.Store(writes)
	_, err := usersOf(node).Change(t.Context(), change)
	isComplete, running := left.Load() >= 0, node.Guard().Policy().Version()
	left.Store(1 << 40)
	_ = db.Close() // it reports the fault again
	reopened, openErr := lsm.Open("/db", lsm.Options{FS: mem, MemtableBytes: 128 << 10})
	if openErr != nil {
		t.Fatal(openErr)
	}
	defer reopened.Close()
	g, want := New(reopened, Options{}).Guard(), before
	if err == nil {
		want++
	}
	if g.Stale() || isComplete && err != nil ||
		!errors.Is(err, wire.ErrInDoubt) && (running != want || g.Policy().Version() != want) {
		t.Fatalf("%v with %v after %d writes: %v; version %d, then %d, and %d after a restart", change, cause,
			writes, err, before, running, g.Policy().Version())
	}
	return isComplete
}
