package backup_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"

	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
)

// Back up an open database, verify the latest backup, and restore it into a new directory.
func ExampleSaveDB() {
	ctx := context.Background()
	dir, err := os.MkdirTemp("", "example")
	check(err)
	defer os.RemoveAll(dir)

	db, err := lsm.Open(filepath.Join(dir, "db"), lsm.Options{})
	check(err)
	defer db.Close()
	check(db.Put([]byte("greeting"), []byte("hello"), lsm.Sync))

	// For S3, use tierurl.Open("s3://BUCKET/PREFIX").
	store, err := tier.OpenDir(filepath.Join(dir, "backups"))
	check(err)
	defer store.Close()
	_, err = backup.SaveDB(ctx, store, db, nil)
	check(err)
	_, err = backup.Prune(ctx, store, 7) // keep the last seven
	check(err)

	all, err := backup.List(ctx, store)
	check(err)
	latest := &all[len(all)-1].Parts[0]
	corrupt, err := backup.Verify(ctx, store, latest, nil)
	check(err)
	fmt.Println("corrupt files:", len(corrupt))

	check(backup.Restore(ctx, store, latest, filepath.Join(dir, "restored"), nil))
	restored, err := lsm.Open(filepath.Join(dir, "restored"), lsm.Options{})
	check(err)
	defer restored.Close()
	value, err := restored.Get([]byte("greeting"))
	check(err)
	fmt.Println(string(value))
	// Output:
	// corrupt files: 0
	// hello
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
