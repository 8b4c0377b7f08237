// Package storetest provides helpers for the tests of front ends: a node to serve, and a [Terminal]
// that sends commands as a client would.
//
// The tests of each protocol extend Terminal with a parser for replies, and compare the replies
// with the expected text.
package storetest

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Node returns an in-memory standalone node. It is closed after any cleanup that the test registers
// later.
func Node(t testing.TB) *node.Node {
	t.Helper()
	db := openDB(t)
	if _, err := node.RaiseLevel(db); err != nil {
		t.Fatal(err)
	}
	return node.New(db, node.Options{})
}

// HeldNode is Node at the feature level of version 1.2.
func HeldNode(t testing.TB) *node.Node { return node.New(openDB(t), node.Options{}) }

func openDB(t testing.TB) *lsm.DB {
	t.Helper()
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err := errors.Join(err, node.InitStandalone(db)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := db.Close(); err != nil {
			t.Error(err)
		}
	})
	return db
}

// SetRule changes the rule of a bucket through a store of package frontend.
func SetRule(t testing.TB, store frontend.Store, bucket, rule string) {
	t.Helper()
	admin := store.(interface {
		MembersOrSelf(context.Context, *ring.Change, bool) (wire.ClusterMembers, error)
	})
	change := &ring.Change{Do: ring.Bucket, Bucket: bucket, Rule: rule}
	if _, err := admin.MembersOrSelf(t.Context(), change, false); err != nil {
		t.Fatal(err)
	}
}

// Terminal is a raw text connection to a front end.
type Terminal struct {
	T testing.TB
	net.Conn
	In *bufio.Reader
}

// Talk returns a Terminal for an existing connection.
func Talk(t testing.TB, conn net.Conn) *Terminal {
	return &Terminal{t, conn, bufio.NewReader(conn)}
}

// Dial connects to a front end. The connection has a deadline of one minute.
func Dial(t testing.TB, addr string) *Terminal {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	return Talk(t, conn)
}

// Send writes text to the connection.
func (c *Terminal) Send(text string) {
	if _, err := io.WriteString(c, text); err != nil {
		c.T.Error(err)
	}
}
