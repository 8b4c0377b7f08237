package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"kvd/lsm"
	"kvd/replication"
)

// checkDataDir refuses to make a database beside other people's files.
func checkDataDir(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		if to, linkErr := os.Readlink(dir); linkErr == nil {
			return fmt.Errorf("data directory: %s is a symbolic link to %s, which does not exist",
				dir, to)
		}
		return nil
	}
	if err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	if hasDatabase(dir) {
		return nil // the engine knows its own
	}
	// Beside files of the engine it is the number of the disk, and the engine says what is missing.
	hasNumber := slices.ContainsFunc(entries, func(e fs.DirEntry) bool {
		return lsm.OwnsName(e.Name())
	})
	for _, e := range entries {
		if !belongs(e) && !(hasNumber && e.Name() == "disk") {
			return fmt.Errorf("%s is not empty and is not a kvd data directory (it contains %s); "+
				"choose another directory with --data", dir, e.Name())
		}
	}
	return nil
}

// hasDatabase reports whether there is one, or one that is being restored.
func hasDatabase(dir string) bool {
	return slices.ContainsFunc([]string{"CURRENT", lsm.RestoringName}, func(name string) bool {
		_, err := os.Stat(filepath.Join(dir, name))
		return err == nil
	})
}

// belongs reports whether something may be where a database is to be made: what a start that was
// cut short left, the node's key, and what systems put into directories that people call empty.
func belongs(e fs.DirEntry) bool {
	switch e.Name() {
	case "tls", "lost+found", ".snapshot":
		return e.IsDir() || e.Type() == fs.ModeSymlink
	case ".DS_Store":
		return true
	}
	return lsm.OwnsName(e.Name()) && e.Type().IsRegular()
}

// claimOffline refuses the database of a node of a cluster, and makes one that may be written that
// of a node by itself.
func claimOffline(db *lsm.DB) error {
	if err := replication.CheckUnowned(db); err != nil {
		return err
	}
	return claimAgain(db)
}

// claimAgain does what ClaimAlone asks for before a database is closed. One that takes no writes
// stays as it is.
func claimAgain(db *lsm.DB) error {
	err := replication.ClaimAlone(db)
	if errors.Is(err, lsm.ErrReadOnly) {
		return nil
	}
	return err
}
