package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/compaction"
	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// flakyStore is an object store that can be made unavailable.
type flakyStore struct {
	tier.Store
	isUnavailable atomic.Bool
}

func (s *flakyStore) err() error {
	if s.isUnavailable.Load() {
		return errors.New("connection refused")
	}
	return nil
}

func (s *flakyStore) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	if err := s.err(); err != nil {
		return err
	}
	return s.Store.ReadAt(ctx, name, p, off)
}

func (s *flakyStore) Size(ctx context.Context, name string) (int64, error) {
	if err := s.err(); err != nil {
		return 0, err
	}
	return s.Store.Size(ctx, name)
}

func (s *flakyStore) List(ctx context.Context, prefix string) iter.Seq2[tier.Object, error] {
	if err := s.err(); err != nil {
		return func(yield func(tier.Object, error) bool) { yield(tier.Object{}, err) }
	}
	return s.Store.List(ctx, prefix)
}

// Three nodes have tiered their cold data. While one object store is unavailable, the other nodes
// serve reads. While all are, cold keys cannot be read, writes continue, and nothing is reported as
// corrupt. A crashed node restarts without accessing its object store.
func TestClusterWithColdData(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const pairs = 3000
		stores := make([]*flakyStore, 3)
		options := func(i int) lsm.Options {
			_, upper := replica.ObjectKeys()
			return lsm.Options{FS: vfs.NewMem(), ScrubPeriod: -1, CacheBytes: -1,
				Compaction: compaction.Config{TableBytes: 64 << 10},
				Tier: lsm.Tier{Store: stores[i], Upper: upper, After: time.Minute, Keep: time.Hour,
					Stub: replica.ObjectStub}}
		}
		for i := range stores {
			dir, err := tier.OpenDir(t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			stores[i] = &flakyStore{Store: dir}
		}
		disks := make([]*vfs.Mem, 3)
		l := newLocalClusterOn(t, 3, func(i int) lsm.Options {
			o := options(i)
			disks[i] = o.FS.(*vfs.Mem)
			return o
		})
		c := l.client()
		key := func(i int) []byte { return fmt.Appendf(nil, "key %d", i) }
		writes := map[int]uint64{}
		value := func(i int) []byte {
			r, b := rand.New(rand.NewPCG(uint64(i), writes[i])), make([]byte, 300)
			for j := range b {
				b[j] = byte(r.Uint32())
			}
			return b
		}
		put := func(i int) error {
			writes[i]++
			_, err := c.Put(t.Context(), key(i), value(i), client.WriteOptions{Level: ring.All})
			return err
		}
		get := func(i int) error {
			got, err := c.Get(t.Context(), key(i), client.ReadOptions{Level: ring.Two})
			if err == nil && (len(got.All) != 1 || string(got.All[0]) != string(value(i))) {
				t.Fatalf("key %d has %d values", i, len(got.All))
			}
			return err
		}
		isUnavailable := func(err error) bool {
			_, ok := errors.AsType[*wire.UnavailableError](err)
			return ok
		}
		for i := range pairs {
			if err := put(i); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range l.nodes {
			if err := n.node.DB().Compact(t.Context(), nil, nil); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(3 * time.Minute)
		for i, n := range l.nodes {
			if m := n.node.DB().Metrics().Tier; m.Bytes < pairs*300*8/10 || !n.replica.HasRemoteTables() {
				t.Fatalf("%d bytes of node %d are in its store", m.Bytes, i+1)
			}
		}

		requests := func() (n uint64) {
			for _, node := range l.nodes {
				n += node.node.DB().Metrics().Tier.Requests
			}
			return n
		}
		before := requests()
		for i := 100; i < 200; i++ {
			if err := put(i); err != nil {
				t.Fatal(err)
			}
		}
		if n := requests() - before; n > 0 {
			t.Errorf("%d object store requests for writes to cold keys", n)
		}

		for i, s := range stores {
			s.isUnavailable.Store(true)
			if err := get(i); err != nil {
				t.Errorf("one of three stores is unavailable: %v", err)
			}
			s.isUnavailable.Store(false)
		}
		for _, s := range stores {
			s.isUnavailable.Store(true)
		}
		if err := get(pairs / 2); !isUnavailable(err) {
			t.Errorf("a cold key without a store: %v", err)
		}
		for i := pairs - 300; i < pairs+300; i++ { // both existing and new keys
			if err := errors.Join(put(i), get(i)); err != nil {
				t.Fatalf("key %d without a store: %v", i, err)
			}
		}
		deleted, kept := key(pairs-301), key(pairs-302)
		if _, err := c.Delete(t.Context(), deleted, client.WriteOptions{Level: ring.All}); err != nil {
			t.Errorf("a cold key is deleted without a store: %v", err)
		}
		// The context is empty, so the cold value must be kept as a sibling.
		beside := client.WriteOptions{Level: ring.All,
			Context: version.EncodeContext(nil, 0, l.nodes[0].id, kept)}
		if _, err := c.Put(t.Context(), kept, nil, beside); !isUnavailable(err) {
			t.Errorf("a sibling of a cold value without a store: %v", err)
		}
		time.Sleep(time.Minute)
		for i, n := range l.nodes {
			if m := n.node.DB().Metrics(); m.Damaged > 0 {
				t.Errorf("node %d reports an unavailable store as corruption: %v", i+1, m.DamagedFiles)
			}
		}

		o := options(0)
		o.FS = disks[0].Crash(nil, vfs.KeepAll)
		db := testnode.OpenDB(t, "data", o)
		n := newMember(t, db, Options{Placement: l.place,
			Authority: 1, Send: func(ring.NodeID, uint8, []byte) bool { return true }})
		// The only request is the probe of the store, which reads no data.
		m := db.Metrics().Tier
		if left := len(repair.Inspect(n.core.Repair).Unbuilt); left > 0 || m.Requests > 1 || m.FetchedBytes > 0 {
			t.Errorf("after a crash, %d trees must be rebuilt, after %d requests", left, m.Requests)
		}
		_ = db.Close()
		for _, s := range stores {
			s.isUnavailable.Store(false)
		}
		for i := range pairs + 300 {
			if i == pairs-301 {
				continue
			}
			if err := get(i); err != nil {
				t.Fatalf("key %d, with the stores: %v", i, err)
			}
		}
		if _, err := c.Put(t.Context(), kept, nil, beside); err != nil {
			t.Error(err)
		}
		for key, want := range map[string]int{string(deleted): 0, string(kept): 2} {
			if got, err := c.Get(t.Context(), []byte(key), client.ReadOptions{Level: ring.All}); len(got.All) != want {
				t.Errorf("%s has %d values, not %d: %v", key, len(got.All), want, err)
			}
		}
		for _, n := range l.nodes {
			made, _ := fixture.TreesOf(n.replica.Store())
			for part := range ring.Partition(ring.Partitions) {
				if n.replica.Root(part) != cmp.Or(made[part], new(ring.Tree)).Root() {
					t.Fatalf("the tree of partition %d does not match its objects", part)
				}
			}
		}
	})
}
