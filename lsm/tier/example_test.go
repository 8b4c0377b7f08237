package tier_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"time"

	"kvd/lsm"
	"kvd/lsm/tier"
)

// Move cold data to an object store, and read it from there.
func Example() {
	dir, err := os.MkdirTemp("", "example")
	check(err)
	defer os.RemoveAll(dir)

	// For S3, use tierurl.Open("s3://BUCKET/PREFIX").
	store, err := tier.OpenDir(filepath.Join(dir, "objects"))
	check(err)
	defer store.Close()

	// A real program sets After to days or weeks.
	options := lsm.Options{Tier: lsm.Tier{Store: store, After: 100 * time.Millisecond}}
	db, err := lsm.Open(filepath.Join(dir, "db"), options)
	check(err)
	check(db.Put([]byte("greeting"), []byte("hello"), lsm.Sync))

	// Only the deepest level moves, and it does so in the background.
	check(db.Compact(context.Background(), nil, nil))
	for db.Metrics().Tier.Tables == 0 {
		time.Sleep(10 * time.Millisecond)
	}
	check(db.Close())

	// From now on, the database needs its store.
	_, err = lsm.Open(filepath.Join(dir, "db"), lsm.Options{})
	fmt.Println("needs the store:", errors.Is(err, lsm.ErrNoTier))

	db, err = lsm.Open(filepath.Join(dir, "db"), options)
	check(err)
	defer db.Close()
	value, err := db.Get([]byte("greeting")) // fails with lsm.ErrTierAway during an outage
	check(err)
	fmt.Println(string(value))
	// Output:
	// needs the store: true
	// hello
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
