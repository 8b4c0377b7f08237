package replica

import (
	"fmt"
	"slices"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The bucket a-b follows the bucket a by name, but precedes it by key.
func TestRecordIteratorVisitsLinearizableBucketsInKeyOrder(t *testing.T) {
	db, err := lsm.Open("db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	st := &objectStore{store: EngineStore{db}}
	keys := []string{string(cas.CommitKey(1))}
	for i := range 200 {
		keys = append(keys, fmt.Sprint([]string{"a/", "a-b/", "b/", "a", "c"}[i%5], i))
	}
	slices.Sort(keys)
	for _, key := range keys {
		if err := put(st.store, DataKey(1, []byte(key)), nil); err != nil {
			t.Fatal(err)
		}
	}
	for _, buckets := range [][]string{nil, {"a", "a-b"}, {"", "b"}} {
		var rules ring.Rules
		for _, name := range buckets {
			rules = rules.With(name, ring.Steady(version.Linearizable))
		}
		st.rules.Store(&rules)
		for _, bounds := range [][2]string{{"", "z"}, {"a-b/5", "b/3"}} {
			want := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
				return key < bounds[0] || key >= bounds[1] || !st.isRecord([]byte(key), nil)
			})
			var got []string
			it := st.records(1, []byte(bounds[0]), []byte(bounds[1]))
			for it.Next() {
				got = append(got, string(it.Key()[DataHeadBytes:]))
			}
			if err := it.Close(); err != nil || !slices.Equal(got, want) {
				t.Errorf("buckets %q within %q: %q, %v; want %q", buckets, bounds, got, err, want)
			}
		}
	}
}
