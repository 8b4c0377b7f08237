package lsm

import (
	"testing"
	"time"

	"kvd/lsm/vfs"
)

// pairReader is what a DB, a Snapshot, an IndexedBatch and a Txn have in common.
type pairReader interface {
	Get(key []byte) ([]byte, error)
	GetTo(dst, key []byte) ([]byte, error)
	NewIter(IterOptions) *Iter
}

// checkEmptyValues reads keys, which are all that r has, in every way.
func checkEmptyValues(t *testing.T, where string, r pairReader, keys [][]byte) {
	expect := func(method string, value []byte, err error) {
		t.Helper()
		if value == nil || len(value) > 0 || err != nil {
			t.Errorf("%s, %T.%s: %#v, %v", where, r, method, value, err)
		}
	}

	for _, key := range keys {
		value, err := r.Get(key)
		expect("Get", value, err)
		value, err = r.GetTo(nil, key)
		expect("GetTo", value, err)
	}
	if m, ok := r.(interface {
		MultiGet([][]byte) ([][]byte, error)
	}); ok {
		values, err := m.MultiGet(keys)
		check(t, err)
		for _, value := range values {
			expect("MultiGet", value, nil)
		}
	}

	it, pairs := r.NewIter(IterOptions{}), 0
	for ok := it.Last(); ok; ok = it.Prev() {
		expect("Prev", it.Value(), nil)
		pairs++
	}
	for ok := it.First(); ok; ok = it.Next() {
		expect("Next", it.Value(), nil)
		pairs++
	}
	if err := it.Close(); err != nil || pairs != 2*len(keys) {
		t.Errorf("%s, %T: %d pairs, %v", where, r, pairs, err)
	}
}

// An iterator returned nil for an empty value when it moved backward, and so did GetTo.
func TestEmptyValueIsNeverNil(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	var keys [][]byte
	for i := range 20 {
		keys = append(keys, coldKey(i))
	}
	type writer interface {
		Put(key, value []byte) error
		PutExpiring(key, value []byte, expires time.Time) error
	}
	write := func(w writer) {
		for _, key := range keys[1:] {
			check(t, w.Put(key, nil))
		}
		check(t, w.PutExpiring(keys[0], nil, time.Now().Add(time.Hour)))
	}

	batch := db.NewIndexedBatch()
	write(batch)
	checkEmptyValues(t, "own writes", batch, keys)
	check(t, db.Update(func(tx *Txn) error {
		write(tx)
		checkEmptyValues(t, "own writes", tx, keys)
		return nil
	}))

	for _, where := range []string{"memtable", "SSTable"} {
		snapshot := db.NewSnapshot()
		for _, r := range []pairReader{db, snapshot, db.NewIndexedBatch()} {
			checkEmptyValues(t, where, r, keys)
		}
		check(t, snapshot.Close(), db.Flush())
	}
}
