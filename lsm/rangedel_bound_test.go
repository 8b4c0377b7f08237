package lsm

import (
	"errors"
	"testing"

	"kvd/lsm/vfs"
)

// An empty bound usually comes from a missing setting, and must not delete all later keys.
func TestEmptyUpperBoundDeletesNothing(t *testing.T) {
	db := mustOpen(t, "d", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	check(t, db.Put([]byte("user/1"), []byte("name"), NoSync))

	for name, deleteRange := range map[string]func(lower, upper []byte) error{
		"DB": func(lower, upper []byte) error { return db.DeleteRange(lower, upper, NoSync) },
		"Batch": func(lower, upper []byte) error {
			var b Batch
			b.DeleteRange(lower, upper)
			return db.Apply(&b, NoSync)
		},
		"IndexedBatch": db.NewIndexedBatch().DeleteRange,
		"Txn": func(lower, upper []byte) error {
			return db.Update(func(tx *Txn) error { return tx.DeleteRange(lower, upper) })
		},
	} {
		for _, lower := range [][]byte{[]byte("event/"), {}, nil} {
			err := deleteRange(lower, []byte{})
			if _, ok := errors.AsType[*RangeError](err); !ok {
				t.Errorf("%s from %q: %v", name, lower, err)
			}
		}
	}
	if _, err := db.Get([]byte("user/1")); err != nil {
		t.Error(err)
	}
}

// The WAL stores a missing upper bound as an empty one.
func TestUnboundedRangeDeletionIsReplayed(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", Options{FS: disk})
	defer mustClose(t, db)
	check(t, errors.Join(db.Put([]byte("a"), nil, NoSync), db.Put([]byte("z"), nil, NoSync)))
	check(t, db.DeleteRange([]byte("b"), nil, Sync))

	crashed := disk.Crash(nil, vfs.KeepAll)
	_, err := Salvage(t.Context(), crashed, "d", "salvaged", SalvageOptions{})
	check(t, err)
	for _, dir := range []string{"d", "salvaged"} {
		replayed := mustOpen(t, dir, Options{FS: crashed})
		_, before := replayed.Get([]byte("a"))
		_, after := replayed.Get([]byte("z"))
		if before != nil || !errors.Is(after, ErrNotFound) {
			t.Errorf("%s: before the range: %v; in it: %v", dir, before, after)
		}
		mustClose(t, replayed)
	}
}
