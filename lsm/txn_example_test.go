package lsm_test

import (
	"errors"
	"fmt"
	"log"
	"strconv"

	"kvd/lsm"
	"kvd/lsm/vfs"
)

func ExampleDB_Update() {
	db, err := lsm.Open("data", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()

	// The function runs again if another writer changes the counter first.
	increment := func(tx *lsm.Txn) error {
		n := 0
		value, err := tx.Get([]byte("visits"))
		if err == nil {
			n, err = strconv.Atoi(string(value))
		}
		if err != nil && !errors.Is(err, lsm.ErrNotFound) {
			return err
		}
		return tx.Put([]byte("visits"), []byte(strconv.Itoa(n+1)))
	}
	fmt.Println(db.Update(increment), db.Update(increment))

	err = db.View(func(tx *lsm.Txn) error {
		value, err := tx.Get([]byte("visits"))
		fmt.Printf("%s visits\n", value)
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output:
	// <nil> <nil>
	// 2 visits
}

func ExampleDB_Begin() {
	db, err := lsm.Open("data", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()

	tx, err := db.Begin(true)
	if err != nil {
		log.Fatal(err)
	}
	defer tx.Discard()
	if taken, err := tx.Has([]byte("seat/7")); err == nil && !taken {
		_ = tx.Put([]byte("seat/7"), []byte("alice"))
	}
	_ = db.Put([]byte("seat/7"), []byte("bob"), lsm.Sync) // another writer is faster
	fmt.Println(tx.Commit(lsm.Sync))
	// Output: transaction conflicts with a concurrent write
}

func ExampleIndexedBatch() {
	db, err := lsm.Open("data", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	_ = db.Put([]byte("apple"), []byte("red"), lsm.NoSync)
	_ = db.Put([]byte("lime"), []byte("green"), lsm.NoSync)

	b := db.NewIndexedBatch()
	_ = b.Delete([]byte("apple"))
	_ = b.Put([]byte("banana"), []byte("yellow"))
	it := b.NewIter(lsm.IterOptions{})
	for key, value := range it.All() {
		fmt.Printf("%s is %s\n", key, value)
	}
	fmt.Println(it.Close(), b.Commit(lsm.Sync))
	// Output:
	// banana is yellow
	// lime is green
	// <nil> <nil>
}
