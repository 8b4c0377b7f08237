package lsm

import (
	"testing"

	"kvd/lsm/vfs"
)

func TestScansMergeTheLayersOfRangeTombstones(t *testing.T) {
	const keys = 3000
	for _, isReadOnly := range []bool{false, true} {
		o := Options{FS: vfs.NewMem()}
		db := mustOpen(t, "d", o)
		for i := range keys {
			check(t, db.Put(coldKey(i), nil, NoSync))
		}
		check(t, db.Flush())
		var halfway *Snapshot
		for i := range keys / 3 {
			if i == keys/6 && !isReadOnly {
				halfway = db.NewSnapshot()
			}
			first := i * 7 % (keys / 3) * 3
			check(t, db.DeleteRange(coldKey(first), coldKey(first+1), NoSync))
		}
		if isReadOnly {
			mustClose(t, db)
			o.ReadOnly = true
			db = mustOpen(t, "d", o)
		}
		expect := func(it *Iter, want int) {
			t.Helper()
			for range it.All() {
				want--
			}
			if err := it.Close(); err != nil || want != 0 {
				t.Errorf("the scan has missed %d keys: %v", want, err)
			}
		}
		before := len(db.state.Load().ranges)
		for range 10 {
			expect(db.NewIter(IterOptions{}), keys*2/3)
		}
		if after := len(db.state.Load().ranges); after >= before || after > 4 {
			t.Errorf("scans have turned %d layers into %d", before, after)
		}
		if !isReadOnly {
			expect(halfway.NewIter(IterOptions{}), keys*5/6)
			check(t, halfway.Close(), db.Flush())
			expect(db.NewIter(IterOptions{}), keys*2/3)
		}
		mustClose(t, db)
	}
}
