package lsm

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"kvd/lsm/tier"
)

// lyingStore gives some wrong responses, and then none any more.
type lyingStore struct {
	tier.Store
	lies atomic.Int32 // left
}

func (s *lyingStore) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	err := s.Store.ReadAt(ctx, name, p, off)
	if err == nil && s.lies.Add(-1) >= 0 {
		p[len(p)/2] ^= 1
	}
	return err
}

// One corrupt response from the object store must not stay in the cache and quarantine an SSTable
// whose object is intact.
func TestCorruptResponseIsNotCached(t *testing.T) {
	_, store, o := coldClosed(t)
	liar := &lyingStore{Store: store}
	liar.lies.Store(1)
	o.Tier.Store, o.CacheBytes = liar, -1
	db := mustOpen(t, "d", o)
	defer mustClose(t, db)
	scan := func() error {
		it := db.NewIter(IterOptions{})
		for range it.All() {
		}
		return it.Close()
	}
	if _, ok := errors.AsType[*CorruptError](scan()); !ok {
		t.Fatal("a wrong answer was taken for the data")
	}
	for deadline := time.Now().Add(20 * time.Second); scan() != nil; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal(scan())
		}
	}
	awaitMetrics(t, db, "the table is whole", func(m Metrics) bool { return m.Damaged == 0 })
	checkCold(t, db)
}
