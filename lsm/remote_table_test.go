package lsm

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/lsm/internal/remote"
	"kvd/lsm/vfs"
)

func TestRemoteCompactionReadBypassesTheCacheDuringALookup(t *testing.T) {
	o := coldOptions(vfs.NewMem(), newMemoryStore(t))
	o.CacheBytes, o.Compaction.TableBytes = -1, 8<<20
	db := mustOpen(t, "d", o)
	large := make([]byte, remote.BulkBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(large)
	for i := range 2 {
		if err := db.Put(coldKey(i), large, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	moveAll(t, db)
	mustClose(t, db)
	db = mustOpen(t, "d", o) // with an empty cache
	defer mustClose(t, db)
	if cold, all := db.countCold(); cold != 1 || all != 1 {
		t.Fatalf("%d of %d SSTables are remote", cold, all)
	}
	table := slices.Concat(db.state.Load().version.tables[:]...)[0]

	table.remote.lookups.Add(1)
	it, err := table.newIter()
	if err != nil {
		t.Fatal(err)
	}
	for ok := it.First(); ok; ok = it.Next() {
	}
	if err := it.Close(); err != nil {
		t.Fatal(err)
	}
	table.remote.lookups.Add(-1)

	// The lookup of a large value still fills the cache.
	for i, wantsRequest := range []bool{true, false} {
		before := db.tiering.cache.Requests.Load()
		if got, err := db.Get(coldKey(0)); err != nil || !bytes.Equal(got, large) {
			t.Fatalf("%d bytes, %v", len(got), err)
		}
		if n := db.tiering.cache.Requests.Load() - before; (n > 0) != wantsRequest {
			t.Errorf("lookup %d made %d requests", i, n)
		}
	}
}
