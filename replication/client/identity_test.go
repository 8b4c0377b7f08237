package client

import (
	"context"
	"encoding/json"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/wire"
)

// checkedNode runs the client's check before every call, as if each had a new connection.
type checkedNode struct {
	scriptedNode
	check  func(func([]byte) ([]byte, error)) (bool, error)
	writes atomic.Int64
}

func (n *checkedNode) CheckServer(check func(func([]byte) ([]byte, error)) (bool, error)) {
	n.check = check
}

func (n *checkedNode) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if _, err := n.check(func(req []byte) ([]byte, error) { return n.scriptedNode.Call(ctx, req, nil) }); err != nil {
		return dst, err
	}
	if wire.Kind(req[0]) == wire.KindWrite {
		n.writes.Add(1)
	}
	return n.scriptedNode.Call(ctx, req, dst)
}

// twoNodes returns a client of the nodes a and b. Both name a as the first owner of all keys, and
// differ by what edit does to their rings.
func twoNodes(t *testing.T, edit func(a, b *wire.Ring), seeds ...string) (*ClusterClient, *checkedNode) {
	rings, nodes := map[string]*wire.Ring{}, map[string]*checkedNode{}
	for _, addr := range []string{"a", "b"} {
		rings[addr], _ = decodeRing(scriptedRing(1, "a", "b"))
		rings[addr].Cluster, rings[addr].Generation = "1", new(uint64(5))
		rings[addr].Members[0].Connected, rings[addr].Members[1].Connected = false, false
	}
	rings["a"].Self, rings["b"].Self = "na", "nb"
	edit(rings["a"], rings["b"])
	for addr, r := range rings {
		text, _ := json.Marshal(r)
		nodes[addr] = &checkedNode{scriptedNode: scriptedNode{closed: make(chan struct{}),
			respond: servesAll(append([]byte{byte(wire.StatusOK)}, text...))}}
	}
	c := NewClusterClient(seeds, func(addr string) (Caller, error) { return nodes[addr], nil }, errors.New("never"))
	t.Cleanup(func() { _ = c.Close() })
	return c, nodes["a"]
}

func TestClientDoesNotFollowRingIntoAnotherCluster(t *testing.T) {
	for name, x := range map[string]struct {
		edit  func(a, b *wire.Ring)
		usesA bool
	}{
		"same cluster":          {func(_, _ *wire.Ring) {}, true},
		"no generation":         {func(a, _ *wire.Ring) { a.Generation = nil }, true},
		"recovered since":       {func(a, _ *wire.Ring) { *a.Generation = 6 }, true},
		"restarted since":       {func(a, _ *wire.Ring) { a.Members[0].Incarnation = 9 }, true},
		"bootstrapped again":    {func(a, _ *wire.Ring) { a.Cluster = "2" }, false},
		"a is a copy":           {func(a, _ *wire.Ring) { a.Restored = true }, false},
		"b is a copy":           {func(_, b *wire.Ring) { b.Restored = true }, false},
		"b is a recovered copy": {func(_, b *wire.Ring) { *b.Generation = 6 }, false},
		"b is of a clone":       {func(_, b *wire.Ring) { b.Members[0].Incarnation = 9 }, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			c, a := twoNodes(t, x.edit, "b")
			for range 3 {
				if _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); err != nil {
					t.Fatalf("%s: %v", name, err)
				}
				time.Sleep(refreshEvery)
			}
			if got := a.writes.Load(); (got > 0) != x.usesA {
				t.Errorf("%s: %d writes went to a", name, got)
			}
		})
	}
}

func TestClientRefusesSeedsOfTwoClusters(t *testing.T) {
	for _, edit := range []func(a, b *wire.Ring){
		func(a, _ *wire.Ring) { a.Cluster = "2" },
		func(_, b *wire.Ring) { b.Restored = true },
	} {
		synctest.Test(t, func(t *testing.T) {
			c, a := twoNodes(t, edit, "a", "b")
			_, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{})
			if !errors.Is(err, ErrOtherCluster) || a.writes.Load() > 0 {
				t.Errorf("%d writes, %v", a.writes.Load(), err)
			}
		})
	}
}

func TestClientAcceptsSeedsOfOnePartlyRestoredCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := twoNodes(t, func(a, b *wire.Ring) { // a has started empty
			a.Members[1].Connected, b.Members[0].Connected, b.Restored = true, true, true
		}, "a", "b")
		if _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); err != nil {
			t.Error(err)
		}
	})
}
