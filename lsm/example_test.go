package lsm_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	"kvd/lsm"
	"kvd/lsm/vfs"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

// fruits opens an in-memory database with a few pairs. Omit FS to store the files on disk.
func fruits() *lsm.DB {
	db := must(lsm.Open("data", lsm.Options{FS: vfs.NewMem()}))
	for _, fruit := range []string{"apple", "banana", "cherry", "damson", "elder"} {
		check(db.Put([]byte(fruit), []byte("a "+fruit), lsm.NoSync))
	}
	return db
}

func Example() {
	db, err := lsm.Open("data", lsm.Options{FS: vfs.NewMem()})
	check(err)
	check(db.Put([]byte("apple"), []byte("red"), lsm.Sync))

	value, err := db.Get([]byte("apple"))
	fmt.Printf("%s, %v\n", value, err)

	check(db.Delete([]byte("apple"), lsm.Sync))
	_, err = db.Get([]byte("apple"))
	fmt.Println(errors.Is(err, lsm.ErrNotFound))

	check(db.Close())
	// Output:
	// red, <nil>
	// true
}

// The zero Durability is Sync. Stronger levels acknowledge later and survive more kinds of failure.
func ExampleDurability() {
	db := fruits()
	key := []byte("apple")
	check(db.Put(key, []byte("survives a clean Close"), lsm.NoSync))
	check(db.Put(key, []byte("survives a process crash"), lsm.Async))
	check(db.Put(key, []byte("survives a power loss"), lsm.Sync))
	// An empty batch with Sync makes all earlier writes durable.
	check(db.Put(key, []byte("red"), lsm.NoSync))
	check(db.Apply(new(lsm.Batch), lsm.Sync))
	fmt.Printf("%s\n", must(db.Get(key)))
	check(db.Close())
	// Output: red
}

func ExampleDB_Apply() {
	db := fruits()
	var b lsm.Batch
	b.Delete([]byte("apple"))
	b.Put([]byte("pear"), []byte("was an apple"))
	check(db.Apply(&b, lsm.Sync)) // applies both writes atomically
	_, err := db.Get([]byte("apple"))
	fmt.Println(err)
	fmt.Printf("%s\n", must(db.Get([]byte("pear"))))

	b.Reset() // reuses the batch's memory
	b.Put(nil, []byte("a key must not be empty"))
	fmt.Println(db.Apply(&b, lsm.Sync))
	check(db.Close())
	// Output:
	// key not found
	// was an apple
	// invalid key of 0 bytes: must be 1 to 65536
}

// GetTo appends the value to a buffer that the caller provides.
func ExampleDB_GetTo() {
	db := fruits()
	buf := make([]byte, 0, 64)
	for _, key := range []string{"apple", "banana"} {
		value, err := db.GetTo(buf[:0], []byte(key))
		check(err)
		fmt.Printf("%s\n", value)
	}
	check(db.Close())
	// Output:
	// a apple
	// a banana
}

func ExampleDB_NewIter() {
	db := fruits()
	it := db.NewIter(lsm.IterOptions{Lower: []byte("b"), Upper: []byte("e")})
	for ok := it.First(); ok; ok = it.Next() {
		fmt.Printf("%s: %s\n", it.Key(), it.Value())
	}
	for ok := it.Last(); ok; ok = it.Prev() {
		fmt.Printf("before the end: %s\n", it.Key())
	}
	if it.SeekGE([]byte("c")) {
		fmt.Printf("at or after c: %s\n", it.Key())
	}
	check(it.Close()) // Close returns any iteration error
	check(db.Close())
	// Output:
	// banana: a banana
	// cherry: a cherry
	// damson: a damson
	// before the end: damson
	// before the end: cherry
	// before the end: banana
	// at or after c: cherry
}

func ExampleIter_All() {
	db := fruits()
	it := db.NewIter(lsm.IterOptions{Upper: []byte("c")})
	for key, value := range it.All() {
		fmt.Printf("%s: %s\n", key, value)
	}
	check(it.Close())
	check(db.Close())
	// Output:
	// apple: a apple
	// banana: a banana
}

func ExampleIterOptions_prefix() {
	db := fruits()
	it := db.NewIter(lsm.IterOptions{Prefix: []byte("b")})
	for key := range it.All() {
		fmt.Printf("%s\n", key)
	}
	check(it.Close())
	check(db.Close())
	// Output:
	// banana
}

func ExampleDB_DeleteRange() {
	db := fruits()
	check(db.DeleteRange([]byte("b"), []byte("d"), lsm.Sync))
	it := db.NewIter(lsm.IterOptions{})
	for key := range it.All() {
		fmt.Printf("%s\n", key)
	}
	check(it.Close())
	check(db.Close())
	// Output:
	// apple
	// damson
	// elder
}

func ExampleDB_NewSnapshot() {
	db := fruits()
	before := db.NewSnapshot()
	check(db.Put([]byte("apple"), []byte("eaten"), lsm.NoSync))
	fmt.Printf("%s\n", must(before.Get([]byte("apple"))))
	fmt.Printf("%s\n", must(db.Get([]byte("apple"))))
	check(before.Close())
	check(db.Close())
	// Output:
	// a apple
	// eaten
}

func ExampleDB_Checkpoint() {
	disk := vfs.NewMem()
	db := must(lsm.Open("data", lsm.Options{FS: disk}))
	check(db.Put([]byte("apple"), []byte("red"), lsm.NoSync))
	check(db.Checkpoint("copy")) // cheap, because SSTables are shared through hard links
	check(db.Put([]byte("apple"), []byte("green"), lsm.NoSync))

	copied := must(lsm.Open("copy", lsm.Options{FS: disk, ReadOnly: true}))
	fmt.Printf("%s\n", must(copied.Get([]byte("apple"))))
	fmt.Println(errors.Is(copied.Put([]byte("apple"), nil, lsm.Sync), lsm.ErrReadOnly))
	check(copied.Close())
	check(db.Close())
	// Output:
	// red
	// true
}

func ExampleDB_EstimateSize() {
	db := fruits()
	defer db.Close()
	check(db.Flush()) // the estimate covers only SSTables

	all := must(db.Size()) // also counts the WAL and the manifest
	some := must(db.EstimateSize([]byte("a"), []byte("z")))
	none := must(db.EstimateSize([]byte("z"), nil))
	fmt.Println(all.Local > some.Local, some.Local > 0, none.Local)
	// Output: true true 0
}

func ExampleSalvage() {
	disk := vfs.NewMem()
	db := must(lsm.Open("/fruits", lsm.Options{FS: disk}))
	check(db.Put([]byte("apple"), []byte("red"), lsm.Sync))
	check(db.Flush()) // writes an SSTable
	check(db.Put([]byte("banana"), []byte("yellow"), lsm.Sync))
	check(db.Close())
	check(disk.Remove("/fruits/CURRENT")) // the database can no longer be opened

	report := must(lsm.Salvage(context.Background(), disk, "/fruits", "/saved", lsm.SalvageOptions{}))
	fmt.Println("keys:", report.Keys, "losses:", len(report.Losses))
	for _, l := range report.Losses {
		fmt.Printf("%s: %s: keys %q to %q\n", l.File, l.Reason, l.From, l.To)
	}
	db = must(lsm.Open("/saved", lsm.Options{FS: disk}))
	fmt.Printf("%s\n", must(db.Get([]byte("banana"))))
	check(db.Close())
	// Output:
	// keys: 2 losses: 0
	// yellow
}
