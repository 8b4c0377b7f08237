package cluster

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// Batches work through the cluster client and through the single-node client.
func TestClusterAppliesBatches(t *testing.T) {
	l := newLocalCluster(t, 3)
	c := l.client()
	one := client.NewClient(localCaller{LocalCaller{l.nodes[1]}, &l.down[1], l}, nil)
	ctx, cancel := context.WithTimeout(t.Context(), testnode.HangTimeout)
	defer cancel()
	reads := func(key, want string) {
		t.Helper()
		v, err := c.Get(ctx, []byte(key), client.ReadOptions{})
		if err != nil || len(v.All) > 1 || string(slices.Concat(v.All...)) != want {
			t.Errorf("%s is %q, %v; want %q", key, v.All, err, want)
		}
	}
	var b client.Batch
	b.Put([]byte("{cart7}items"), []byte("apple"))
	b.Put([]byte("{cart7}total"), []byte("3"))
	w, err := c.Apply(ctx, &b, client.WriteOptions{Level: ring.All})
	if err != nil || len(w.Nodes) != 3 || w.Context != nil {
		t.Fatalf("%+v, %v", w, err)
	}
	reads("{cart7}items", "apple")
	reads("{cart7}total", "3")
	b.Reset()
	b.Delete([]byte("{cart7}items"))
	b.Put([]byte("{cart7}total"), []byte("0"))
	if err := one.Apply(ctx, &b, client.Sync); err != nil {
		t.Fatal(err)
	}
	reads("{cart7}items", "")
	reads("{cart7}total", "0")
	b.Put([]byte("{cart8}total"), []byte("1"))
	_, err = c.Apply(ctx, &b, client.WriteOptions{})
	for _, err := range []error{err, one.Apply(ctx, &b, client.Sync)} {
		const both = `"{cart7}items" and "{cart8}total"`
		if !errors.Is(err, client.ErrBadRequest) || !strings.Contains(err.Error(), both) {
			t.Error(err)
		}
	}
	if _, err := c.Apply(ctx, &b, client.WriteOptions{Context: []byte("any")}); !errors.Is(err, client.ErrBadRequest) {
		t.Errorf("with a context: %v", err)
	}
	reads("{cart8}total", "")
	b.Reset()
	b.Delete([]byte("{cart7}total"))
	b.Put([]byte("{cart7}items"), []byte("pear"))
	if _, err := c.Apply(ctx, &b, client.WriteOptions{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	v, err := c.Get(ctx, []byte("{cart7}items"), client.ReadOptions{})
	if err != nil || len(v.Expires) != 1 || time.Until(v.Expires[0]) > time.Hour {
		t.Errorf("%+v, %v", v, err)
	}
}
