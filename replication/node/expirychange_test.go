package node_test

import (
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/wire"
)

func connectAtLevel(t *testing.T, hasNewFeatures bool) *client.ClusterClient {
	db := testnode.OpenDB(t, "/db", lsm.Options{})
	err := errors.Join(node.InitStandalone(db), node.ClaimStandalone(db))
	if err == nil && hasNewFeatures {
		_, err = node.RaiseLevel(db)
	}
	if err != nil {
		t.Fatal(err)
	}
	n := node.New(db, node.Options{})
	dial := func(string) (client.Caller, error) { return &testnode.Direct{Node: n}, nil }
	c := client.NewClusterClient([]string{"here"}, dial, wire.ErrInDoubt)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestExpireWorksAtBothLevels(t *testing.T) {
	for _, hasNewFeatures := range []bool{false, true} {
		c, ctx := connectAtLevel(t, hasNewFeatures), t.Context()
		for _, key := range [][]byte{[]byte("k"), []byte("atomic/k")} {
			if _, err := c.Expire(ctx, key, client.WriteOptions{}); err != lsm.ErrNotFound {
				t.Errorf("%s is absent: %v", key, err)
			}
			if _, err := c.Put(ctx, key, []byte("v"), client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			for _, ttl := range []time.Duration{time.Hour, 0, time.Minute} {
				_, err := c.Expire(ctx, key, client.WriteOptions{TTL: ttl})
				v, readErr := c.Get(ctx, key, client.ReadOptions{Detail: true})
				if err != nil || readErr != nil || len(v.All) != 1 || v.TTL.Round(time.Minute) != ttl {
					t.Errorf("%s, %v: %q for %v, %v, %v", key, ttl, v.All, v.TTL, err, readErr)
				}
			}
		}
	}
}

func TestExpireUndoesNoDelete(t *testing.T) {
	c, ctx := connectAtLevel(t, true), t.Context()
	hour := client.WriteOptions{TTL: time.Hour}
	for _, name := range []string{"change first", "delete first", "atomic/delete first"} {
		key := []byte(name)
		_, err := c.Put(ctx, key, []byte("v"), client.WriteOptions{TTL: time.Minute})
		read, readErr := c.Get(ctx, key, client.ReadOptions{})
		if name == "change first" {
			_, changeErr := c.Expire(ctx, key, hour)
			err = errors.Join(err, changeErr)
		}
		_, deleteErr := c.Delete(ctx, key, client.WriteOptions{Context: read.Context})
		if err := errors.Join(err, readErr, deleteErr); err != nil {
			t.Fatal(err)
		}

		if _, err := c.ExpireRead(ctx, key, read, hour); err != lsm.ErrNotFound {
			t.Errorf("%s: %v", key, err)
		}
		if v, err := c.Get(ctx, key, client.ReadOptions{}); err != nil || len(v.All) > 0 {
			t.Errorf("%s has %q, %v", key, v.All, err)
		}
	}
}

func TestContextOfExpireCoversNoUnreadValue(t *testing.T) {
	for _, hasNewFeatures := range []bool{false, true} {
		c, ctx, key := connectAtLevel(t, hasNewFeatures), t.Context(), []byte("k")
		must := func(w client.Written, err error) []byte {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
			return w.Context
		}
		read := func() client.Values {
			t.Helper()
			v, err := c.Get(ctx, key, client.ReadOptions{})
			must(client.Written{}, err)
			return v
		}
		// Each expiry differs from the one before, so that a value that is written back changes.
		ttl := time.Hour
		expireAndPut := func(seen []byte, value string) {
			t.Helper()
			ttl += time.Hour
			seen = must(c.Expire(ctx, key, client.WriteOptions{TTL: ttl, Context: seen}))
			must(c.Put(ctx, key, []byte(value), client.WriteOptions{Context: seen}))
		}

		must(c.Put(ctx, key, []byte("first"), client.WriteOptions{}))
		none := must(c.Expire(ctx, key, client.WriteOptions{TTL: ttl}))
		if _, err := c.Put(ctx, key, nil, client.WriteOptions{Context: none}); len(none) > 0 || err == nil {
			t.Errorf("new features %v: a caller that has read nothing writes with %x: %v", hasNewFeatures, none, err)
		}

		expireAndPut(read().Context, "second")
		stale := read()
		if len(stale.All) != 1 {
			t.Fatalf("new features %v: the value that was read remains: %q", hasNewFeatures, stale.All)
		}

		must(c.Put(ctx, key, []byte("unread"), client.WriteOptions{}))
		expireAndPut(stale.Context, "third")
		if v := read(); len(v.All) != 2 {
			t.Errorf("new features %v: the values are %q", hasNewFeatures, v.All)
		}
	}
}
