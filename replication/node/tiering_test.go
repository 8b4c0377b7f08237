package node_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/compaction"
	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	. "kvd/replication/node"
	"kvd/replication/ring"
)

// hangingStore is an object store that stops responding.
type hangingStore struct {
	tier.Store
	hangs bool
}

func (s *hangingStore) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	if s.hangs {
		<-ctx.Done()
		return ctx.Err()
	}
	return s.Store.ReadAt(ctx, name, p, off)
}

// A standalone node takes every write that does not depend on what was there, whatever its object
// store does. A request that waited for that had the locks for which all others wait.
func TestStandaloneNodeWritesWhileItsObjectStoreHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, err := tier.OpenDir(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		store := &hangingStore{Store: dir}
		db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), ScrubPeriod: -1, CacheBytes: -1,
			Compaction: compaction.Config{TableBytes: 64 << 10},
			Tier:       lsm.Tier{Store: store, After: time.Minute, Keep: time.Hour}})
		if err == nil {
			err = InitStandalone(db)
		}
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		node := New(db, Options{})
		key := func(i int) []byte { return fmt.Appendf(nil, "key %d", i) }
		atomic := func(i int) []byte { return fmt.Appendf(nil, "atomic/%d", i) }
		set := func(key []byte, ttl time.Duration) error {
			value, r := make([]byte, 300), rand.New(rand.NewPCG(ring.KeyHash(key), 1))
			for i := range value {
				value[i] = byte(r.Uint32())
			}
			return node.PutAll(t.Context(), []client.Pair{{Key: key, Value: value}},
				client.WriteOptions{TTL: ttl})
		}
		for i := range 1000 {
			if err := errors.Join(set(key(i), 0), set(atomic(i), 0)); err != nil {
				t.Fatal(err)
			}
		}
		if err := db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(3 * time.Minute)
		if db.Metrics().Tier.Tables < 2 {
			t.Fatal("nothing has moved")
		}
		store.hangs = true
		add := func(i int) error {
			return node.Update(t.Context(), func(txn localtxn.Txn) error {
				txn.Put(atomic(i), txn.Get(atomic(i)).Value, 0)
				return txn.Step()
			})
		}
		slow := make(chan error)
		for _, do := range []func() error{
			func() error { return set(key(1), time.Hour) },
			func() error { return set(atomic(1), time.Hour) },
			func() error {
				return node.Update(t.Context(), func(txn localtxn.Txn) error {
					txn.Delete(atomic(2))
					txn.Put(atomic(3), nil, time.Now().Add(time.Hour).UnixMilli())
					return txn.Step()
				})
			},
			func() error {
				if err := add(4); !errors.Is(err, lsm.ErrTierAway) {
					return fmt.Errorf("a change of what cannot be read: %v", err)
				}
				return nil
			},
		} {
			go func() { slow <- do() }()
		}
		for range 20 {
			time.Sleep(time.Second)
			began := time.Now()
			if err := errors.Join(set(key(5), 0), set(atomic(5), 0), add(5)); err != nil {
				t.Error(err)
			}
			if took := time.Since(began); took > 0 {
				t.Errorf("a write that needs nothing has waited for %v", took)
			}
		}
		for range 4 {
			if err := <-slow; err != nil {
				t.Error(err)
			}
		}
	})
}
