package node_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testcluster"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	. "kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func usersOf(n *Node) client.Users {
	return client.NewClient(&testnode.Direct{Node: n}, testnode.ErrLost).Users()
}

// openWithUsers opens a standalone node, and returns it with its database.
func openWithUsers(t *testing.T, fsys vfs.FS, dir string) (*lsm.DB, *Node) {
	t.Helper()
	db, err := lsm.Open(dir, lsm.Options{FS: fsys, MemtableBytes: 128 << 10})
	if err == nil {
		t.Cleanup(func() { _ = db.Close() })
		err = errors.Join(InitStandalone(db), ClaimStandalone(db))
	}
	if err != nil {
		t.Fatal(err)
	}
	return db, New(db, Options{})
}

// protect adds the administrator root, enables authentication, and returns the token.
func protect(t *testing.T, users client.Users) string {
	t.Helper()
	token, err := users.Add(t.Context(), access.NewUser{Name: "root", Admin: true})
	if err == nil {
		_, err = users.Change(t.Context(), fixture.EnableUsers)
	}
	if err != nil {
		t.Fatal(err)
	}
	return token
}

func expectProtected(t *testing.T, when string, g *access.Guard, token string) {
	t.Helper()
	user, other := testnode.LoginWith(g, token), testnode.LoginWith(g, "")
	if user != nil || !errors.Is(other, access.ErrUnauthenticated) {
		t.Errorf("%s: the user: %v; an anonymous caller: %v", when, user, other)
	}
}

// The application ID holds both the feature level and whether authentication is enabled.
func TestAuthenticationKeepsTheFeatureLevel(t *testing.T) {
	db, node := openWithUsers(t, vfs.NewMem(), "/db")
	if hasRisen, err := RaiseLevel(db); !hasRisen || err != nil {
		t.Fatal(hasRisen, err)
	}
	token := protect(t, usersOf(node))
	restarted := New(db, Options{})
	expectProtected(t, "after a restart", restarted.Guard(), token)
	if level := restarted.Store().Level(); level != ring.Features {
		t.Errorf("level %d", level)
	}
}

func TestUsersSurviveCheckpointAndConversion(t *testing.T) {
	fsys := vfs.NewMem()
	db, node := openWithUsers(t, fsys, "/db")
	unprotected := db.Hooks().ApplicationID()
	token := protect(t, usersOf(node))
	if err := node.Checkpoint("/copy"); err != nil {
		t.Fatal(err)
	}
	if it := replication.PairsOf(db).Iter(nil, nil); it.Next() || it.Close() != nil {
		t.Error("the users are visible as a key")
	}

	copied, restored := openWithUsers(t, fsys, "/copy")
	expectProtected(t, "in a checkpoint", restored.Guard(), token)
	if copied.Hooks().ApplicationID() == unprotected {
		t.Error("older versions would serve the checkpoint")
	}
	if _, err := cluster.New(copied, cluster.Options{Self: "n1", Placement: fixture.Placement(3, 3, 0)}); err == nil {
		t.Error("a node has joined a cluster and discarded its users")
	}
	if _, err := usersOf(restored).Change(t.Context(), access.Change{Do: access.Disable}); err != nil ||
		copied.Hooks().ApplicationID() != unprotected {
		t.Errorf("older versions cannot open the database after disabling: %v", err)
	}

	if err := node.Store().StartConversion(t.Context(), "n1", nil); err != nil {
		t.Fatal(err)
	}
	(&converter{t: t, db: db, node: node}).becomeMember()
	c := testcluster.On(t, db, cluster.Options{Node: Options{Guard: node.Guard()}})
	expectProtected(t, "after the conversion", node.Guard(), token)
	stop := c.RunUntilEnd(t)
	users := client.NewClient(cluster.LocalCaller{Cluster: c.Cluster}, testnode.ErrLost).Users()
	next, err := users.Rotate(t.Context(), "root", 0)
	if stop() != context.Canceled || err != nil || testnode.LoginWith(node.Guard(), token) == nil {
		t.Fatalf("a rotation on the member: %v", err)
	}
	if _, err := users.Rotate(t.Context(), "root", 0); !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a change on a stopped member: %v", err)
	}
	restarted, err := cluster.New(db, cluster.Options{Self: "n1"})
	if err != nil || restarted.Ring().Level < ring.Features {
		t.Fatal(err)
	}
	expectProtected(t, "after a restart of the member", restarted.Node().Guard(), next)
}

func TestStandaloneNodeWithCorruptUsersFailsClosed(t *testing.T) {
	db, node := openWithUsers(t, vfs.NewMem(), "/db")
	token, err := usersOf(node).Add(t.Context(), access.NewUser{Name: "first", Admin: true})
	if err != nil {
		t.Fatal(err)
	}
	disabled := node.Guard().Policy().Encode()
	protect(t, usersOf(node))
	if err := db.Put(replica.UsersKey, disabled, lsm.Sync); err != nil {
		t.Fatal(err)
	}
	expectProtected(t, "with an earlier record", New(db, Options{}).Guard(), token)
	for _, corrupt := range []func() error{
		func() error { return db.Put(replica.UsersKey, []byte("x"), lsm.Sync) },
		func() error { return db.Delete(replica.UsersKey, lsm.Sync) },
	} {
		if err := corrupt(); err != nil {
			t.Fatal(err)
		}
		node = New(db, Options{})
		users := usersOf(node)
		_, listed := users.List(t.Context())
		_, added := users.Change(t.Context(), fixture.AddUser("root"))
		if !node.Guard().Stale() || listed == nil || added == nil || !strings.Contains(added.Error(), "auth reset") {
			t.Errorf("stale: %v; list: %v; add: %v", node.Guard().Stale(), listed, added)
		}
		if _, err := users.Change(t.Context(), access.Change{Do: access.Reset,
			Users: []access.NewUser{{Name: "root", Admin: true, Token: access.HashToken(token)}}}); err != nil {
			t.Fatal(err)
		}
		expectProtected(t, "after a reset", node.Guard(), token)
	}
	if err := errors.Join(db.Hooks().SetApplicationID(0), RecognizeObjects(db)); err != nil {
		t.Fatal(err)
	}
	expectProtected(t, "after the loss of the manifest", New(db, Options{}).Guard(), token)
}

// In the plain layout, a client can write the key under which other layouts store the users.
func TestLegacyLayoutHasNoUsers(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	p, _ := new(access.Policy).Apply(fixture.AddUser("root"))
	if err := db.Put(replica.UsersKey, p.Encode(), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	node := New(db, Options{})
	_, err = usersOf(node).Change(t.Context(), fixture.AddUser("app"))
	if node.Guard().Policy().Len() > 0 || err == nil || !strings.Contains(err.Error(), "kvd adopt") {
		t.Errorf("%d users; a change: %v", node.Guard().Policy().Len(), err)
	}
}
