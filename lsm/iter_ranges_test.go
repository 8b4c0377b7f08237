package lsm

import (
	"fmt"
	"slices"
	"testing"

	"kvd/lsm/vfs"
)

// The ranges end within runs of an SSTable, within tombstones, and at keys of the memtable.
func TestMovesWithALimitReturnExactlyTheirRange(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	key := func(i int) []byte { return fmt.Appendf(nil, "%04d", i) }
	for i := range 3000 {
		check(t, db.Put(key(i), key(i), NoSync))
	}
	check(t, db.Flush())
	for i := 1000; i < 2000; i++ {
		check(t, db.Delete(key(i), NoSync))
	}
	check(t, db.Put(key(1500), key(1500), NoSync))

	for _, width := range []int{0, 1, 7, 150} {
		it := db.NewIter(IterOptions{Upper: key(9999)})
		for from := 0; from < 3100; from += 250 {
			var got, want []string
			for i := from; i < min(from+width, 3000); i++ {
				if i < 1000 || i == 1500 || i >= 2000 {
					want = append(want, string(key(i)))
				}
			}
			limit := key(from + width)
			for ok := db.Hooks().SeekBefore(it, key(from), limit); ok; ok = db.Hooks().NextBefore(it, limit) {
				got = append(got, string(it.Value()))
			}
			if !slices.Equal(got, want) {
				t.Errorf("%d keys from %d: %v", width, from, got)
			}
		}

		// The tombstones before a limit must not have been recorded as reaching beyond it.
		count := 0
		for range it.All() {
			count++
		}
		if err := it.Close(); err != nil || count != 2001 {
			t.Errorf("%d keys without a limit, %v", count, err)
		}
	}
}
