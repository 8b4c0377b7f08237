package ingest_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"

	"kvd/lsm"
	"kvd/lsm/ingest"
)

// Build tables from sorted pairs, and add them to a database atomically.
func Example() {
	dir, err := os.MkdirTemp("", "example")
	check(err)
	defer os.RemoveAll(dir)

	b, err := ingest.NewBuilder(filepath.Join(dir, "tables"), ingest.Options{})
	check(err)
	defer b.Abort()
	for i := range 1000 { // in ascending key order
		check(b.Put(fmt.Appendf(nil, "user/%04d", i), fmt.Appendf(nil, "name %d", i)))
	}
	paths, err := b.Finish()
	check(err)

	db, err := lsm.Open(filepath.Join(dir, "db"), lsm.Options{})
	check(err)
	defer db.Close()
	check(db.Ingest(context.Background(), paths, lsm.IngestOptions{}))

	value, err := db.Get([]byte("user/0042"))
	check(err)
	fmt.Println(string(value))
	// Output: name 42
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
