package node_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// TestClusterClientWorksWithAStandaloneNode: values, their ends and contexts are as in a cluster.
func TestClusterClientWorksWithAStandaloneNode(t *testing.T) {
	c, node := testnode.Connect(t)
	ctx, key := t.Context(), []byte("cart")
	none, err := c.Get(ctx, key, client.ReadOptions{})
	if err != nil || len(none.All) != 0 || len(none.Context) == 0 {
		t.Fatalf("an absent key: %+v, %v", none, err)
	}
	for _, value := range []string{"apple", "pear"} { // neither has seen the other
		if _, err := c.Put(ctx, key, []byte(value), client.WriteOptions{Context: none.Context}); err != nil {
			t.Fatal(err)
		}
	}
	both, err := c.Get(ctx, key, client.ReadOptions{})
	if err != nil || fmt.Sprintf("%s", both.All) != "[pear apple]" {
		t.Fatalf("%s, %v", both.All, err)
	}
	if _, err := c.Expire(ctx, key, client.WriteOptions{TTL: time.Hour}); err == nil {
		t.Error("one of two values was chosen")
	}
	if _, err := c.Put(ctx, key, []byte("both"), client.WriteOptions{Context: both.Context}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Expire(ctx, key, client.WriteOptions{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	one, err := c.Get(ctx, key, client.ReadOptions{})
	if err != nil || fmt.Sprintf("%s", one.All) != "[both]" || time.Until(one.Expires[0]) < 50*time.Minute {
		t.Fatalf("%s, %v, %v", one.All, one.Expires, err)
	}
	_, err = c.Put(ctx, []byte("other"), nil, client.WriteOptions{Context: one.Context})
	if !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("the context of another key: %v", err)
	}
	if _, err := c.Delete(ctx, key, client.WriteOptions{Context: both.Context}); err != nil {
		t.Fatal(err)
	}
	if after, err := c.Get(ctx, key, client.ReadOptions{}); err != nil || len(after.All) != 1 {
		t.Errorf("a delete took what it had not seen: %s, %v", after.All, err)
	}

	// A scan gives all keys in their order, over several pages.
	var b lsm.Batch
	for i := range 300 {
		b.Put(fmt.Appendf(nil, "{t}%03d", i), make([]byte, 2000))
	}
	if _, err := c.Apply(ctx, &b, client.WriteOptions{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	n, last := 0, ""
	err = c.ScanValues(ctx, []byte("{"), nil, 0, client.ReadOptions{}, func(k []byte, v client.Values) error {
		if string(k) <= last || len(v.Expires) != 1 {
			t.Errorf("%s behind %s: ends %v", k, last, v.Expires)
		}
		n, last = n+1, string(k)
		return nil
	})
	if err != nil || n != 300 {
		t.Errorf("%d keys, %v", n, err)
	}

	// The largest pair may end too.
	large := make([]byte, lsm.MaxKeyBytes)
	if _, err := c.Put(ctx, large, make([]byte, lsm.MaxValueBytes), client.WriteOptions{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	if v, err := c.Get(ctx, large, client.ReadOptions{}); err != nil || len(v.All[0]) != lsm.MaxValueBytes {
		t.Errorf("the largest value: %v", err)
	}

	// What only a cluster has.
	_, noRing := c.Ring(ctx)
	_, paused := c.MembersOrSelf(ctx, &ring.Change{Do: ring.Pause}, false)
	_, converted := c.MembersOrSelf(ctx, &ring.Change{Do: ring.Convert, Node: "n1"}, false)
	for _, err := range []error{noRing, paused, converted} {
		if !errors.Is(err, client.ErrNoCluster) {
			t.Errorf("%v", err)
		}
	}
	if _, err := c.Get(ctx, key, client.ReadOptions{Level: ring.Two}); !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("two replicas: %v", err)
	}
	node.Drain()
	ctx, stop := context.WithTimeout(ctx, 20*time.Millisecond)
	defer stop()
	if _, err := c.Put(ctx, key, nil, client.WriteOptions{TTL: 1}); err == nil {
		t.Error("a node that stops has written")
	}
}

// TestExpiredValueIsGoneForAll on time, although its bytes are there.
func TestExpiredValueIsGoneForAll(t *testing.T) { synctest.Test(t, testExpiredValueIsGoneForAll) }

func testExpiredValueIsGoneForAll(t *testing.T) {
	c, node := testnode.Connect(t)
	ctx, key := t.Context(), []byte("k")
	soon := time.Now().Add(20 * time.Millisecond)
	if _, err := c.Put(ctx, key, []byte("v"), client.WriteOptions{Expires: soon}); err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Until(soon) + time.Millisecond)
	plain := client.NewClient(&testnode.Direct{Node: node}, testnode.ErrLost)
	if v, err := plain.Get(ctx, key, nil); !errors.Is(err, lsm.ErrNotFound) {
		t.Errorf("Get: %q, %v", v, err)
	}
	if v, err := c.Get(ctx, key, client.ReadOptions{}); err != nil || len(v.All) > 0 {
		t.Errorf("Read: %q, %v", v.All, err)
	}
	err := plain.Scan(ctx, nil, nil, 0, func(key, _ []byte) error { return fmt.Errorf("there is %s", key) })
	if err != nil {
		t.Errorf("Scan: %v", err)
	}
	if o, err := node.Store().Object(key); err != nil || len(o.Siblings) != 1 {
		t.Fatalf("the bytes: %v, %v", o, err)
	}
	later := func() int64 { return soon.Add(time.Minute).UnixMilli() }
	if err := node.Store().Sweep(ctx, later); err != nil {
		t.Fatal(err)
	}
	if !standalone.IsEmpty(node.DB()) {
		t.Error("something is left of it")
	}
}

// TestManyPairsAtAStandaloneNode end when they say, else when the options do, and the errors of a write
// of many are those of a client.
func TestManyPairsAtAStandaloneNode(t *testing.T) {
	c, node := testnode.Connect(t)
	ctx, later := t.Context(), time.UnixMilli(4_000_000_000_000).UTC()
	pairs := []client.Pair{{Key: []byte("a")}, {Key: []byte("b"), Expires: later}}
	if err := node.PutAll(ctx, pairs, client.WriteOptions{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	all, err := c.GetAll(ctx, [][]byte{[]byte("a"), []byte("b")}, client.ReadOptions{})
	if err != nil || len(all[0].Expires) != 1 || time.Until(all[0].Expires[0]) > time.Hour ||
		len(all[1].Expires) != 1 || !all[1].Expires[0].Equal(later) {
		t.Errorf("%+v, %v", all, err)
	}
	past := []client.Pair{{Key: []byte("c"), Expires: time.UnixMilli(1)}}
	if err := node.PutAll(ctx, past, client.WriteOptions{}); !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("a time that is past: %v", err)
	}
	if err := node.DB().Close(); err != nil {
		t.Fatal(err)
	}
	if err := node.PutAll(ctx, pairs, client.WriteOptions{}); !errors.Is(err, lsm.ErrClosed) {
		t.Errorf("a closed database: %v", err)
	}
}

// TestDirectoryOfEndedValues is that of a standalone node while they are there, and free for a node of
// a cluster when they were deleted.
func TestDirectoryOfEndedValues(t *testing.T) {
	c, node := testnode.Connect(t)
	ctx, key := t.Context(), []byte("k")
	if _, err := c.Put(ctx, key, nil, client.WriteOptions{TTL: time.Millisecond}); err != nil {
		t.Fatal(err)
	}
	time.Sleep(2 * time.Millisecond)
	if last, err := node.Store().Last(); err != nil || string(last) != "k" {
		t.Errorf("the last key is %q, %v", last, err)
	}
	if _, err := standalone.ClaimForCluster(node.DB(), "n2"); err == nil {
		t.Error("a node of a cluster takes the directory")
	}
	if err := client.NewClient(&testnode.Direct{Node: node}, testnode.ErrLost).Delete(ctx, key, lsm.Sync); err != nil {
		t.Fatal(err)
	}
	if standalone.IsEmpty(node.DB()) {
		t.Error("the index is empty: this tests nothing")
	}
	if _, err := standalone.ClaimForCluster(node.DB(), "n2"); err != nil {
		t.Error(err)
	}
}

// The note of the last versions, which outlives all keys, kept a directory out of clusters.
func TestDirectoryOfDeletedRegisters(t *testing.T) {
	c, node := testnode.Connect(t)
	ctx, key := t.Context(), []byte("atomic/k")
	if _, err := c.Add(ctx, key, 1, client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := standalone.ClaimForCluster(node.DB(), "n2"); err == nil {
		t.Error("a node of a cluster takes a directory with a key")
	}
	if _, err := c.Delete(ctx, key, client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := standalone.ClaimForCluster(node.DB(), "n2"); err != nil {
		t.Error(err)
	}
}
