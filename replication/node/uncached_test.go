package node_test

import (
	"bytes"
	"errors"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/localtxn"
	. "kvd/replication/node"
)

func TestUncachedReadsOfAStandaloneBatchOverlap(t *testing.T) {
	disk := testnode.NewColdDisk()
	db := testnode.OpenDB(t, "data", lsm.Options{FS: disk})
	if err := InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	node := New(db, Options{})
	err := node.Update(t.Context(), func(txn localtxn.Txn) error {
		for i := range 2 * testnode.ColdKeys {
			txn.Put(account(i), testnode.ColdValue, 0)
		}
		return nil
	})
	if err := errors.Join(err, db.Compact(t.Context(), nil, nil)); err != nil {
		t.Fatal(err)
	}
	var found int
	read := func(txn localtxn.Txn, first int) {
		found = 0
		for i := range testnode.ColdKeys {
			if bytes.Equal(txn.Get(account(first+i)).Value, testnode.ColdValue) {
				found++
			}
		}
	}
	if err := node.ViewBatch(func(txn localtxn.Txn) { read(txn, 0) }); err != nil || found != testnode.ColdKeys {
		t.Errorf("a view found %d values: %v", found, err)
	}
	disk.CheckOverlap(t, "a view")
	err = node.Update(t.Context(), func(txn localtxn.Txn) error { read(txn, testnode.ColdKeys); return nil })
	if err != nil || found != testnode.ColdKeys {
		t.Errorf("an update found %d values: %v", found, err)
	}
	disk.CheckOverlap(t, "an update")
}
