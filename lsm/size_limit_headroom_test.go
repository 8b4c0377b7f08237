package lsm

import (
	"bytes"
	"context"
	"errors"
	"testing"

	"kvd/lsm/kv"
	"kvd/lsm/vfs"
)

// The engine's limits leave space for a higher layer to add a prefix to the largest keys and values
// that its users may write.
func TestHeadroomForLayersAbove(t *testing.T) {
	disk := vfs.NewMem()
	open := func() *DB {
		db, err := Open("db", Options{FS: disk})
		if err != nil {
			t.Fatal(err)
		}
		return db
	}
	db := open()
	under, head := bytes.Repeat([]byte("u"), kv.KeyExtra), bytes.Repeat([]byte("h"), kv.ValueExtra)
	key, value := bytes.Repeat([]byte("k"), MaxKeyBytes), bytes.Repeat([]byte("v"), MaxValueBytes)
	var b Batch
	kv.PutUnder(&b, under, key, head, value)
	kv.PutUnder(&b, under, []byte("gone"), head, nil)
	kv.DeleteUnder(&b, under, []byte("gone"))
	if err := db.Apply(&b, Sync); err != nil {
		t.Fatal(err)
	}
	check := func(when string) {
		t.Helper()
		got, err := db.Get(append(bytes.Clone(under), key...))
		if err != nil || !bytes.Equal(got, append(bytes.Clone(head), value...)) {
			t.Errorf("%s: %d bytes, %v", when, len(got), err)
		}
		if _, err := db.Get(append(bytes.Clone(under), "gone"...)); !errors.Is(err, ErrNotFound) {
			t.Errorf("%s: a deleted key has a value: %v", when, err)
		}
	}
	check("in memory")
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	db = open()
	check("from the log")
	if err := errors.Join(db.Flush(), db.Compact(context.Background(), nil, nil)); err != nil {
		t.Fatal(err)
	}
	check("from a table")
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	db = open()
	defer db.Close()
	check("after the next start")

	b.Reset()
	kv.PutUnder(&b, under, append(key, 'k'), head, nil)
	if _, ok := errors.AsType[*KeySizeError](b.Err()); !ok {
		t.Errorf("a key above the limit: %v", b.Err())
	}
}
