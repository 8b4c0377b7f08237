package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/cluster"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/node"
)

// CheckDataDir returns an error if dir holds unrelated files and no database, so that a database is
// never created among them. A directory that does not exist passes. Open makes this check itself.
func CheckDataDir(dir string) error {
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
		return nil // lsm.Open validates the directory
	}

	// A file named "disk" holds the engine's disk number, but the name is common, so it is accepted
	// only next to other engine files. lsm.Open then reports what is missing.
	hasNumber := slices.ContainsFunc(entries, func(e fs.DirEntry) bool {
		return lsm.OwnsName(e.Name())
	})
	for _, e := range entries {
		if !isAllowedEntry(e) && !(hasNumber && e.Name() == "disk") {
			return fmt.Errorf("%s is not empty and is not a kvd data directory (it contains %s); "+
				"choose another directory with --data", dir, e.Name())
		}
	}
	return nil
}

// hasDatabase reports whether dir contains a database, including one that is being restored.
func hasDatabase(dir string) bool {
	return slices.ContainsFunc([]string{"CURRENT", lsm.RestoringName}, func(name string) bool {
		_, err := os.Stat(filepath.Join(dir, name))
		return err == nil
	})
}

// isAllowedEntry reports whether e may exist in a directory where a database is to be created: the
// leftovers of an interrupted start, the node's key, and entries that operating systems add to
// empty directories.
func isAllowedEntry(e fs.DirEntry) bool {
	switch e.Name() {
	case "tls", "lost+found", ".snapshot":
		return e.IsDir() || e.Type() == fs.ModeSymlink
	case ".DS_Store":
		return true
	}
	return lsm.OwnsName(e.Name()) && e.Type().IsRegular()
}

// reclaimStandalone marks the database as that of a standalone node again, which is required before
// it is closed; see node.ClaimStandalone. A read-only database is left unchanged.
func reclaimStandalone(db *lsm.DB) error {
	err := node.ClaimStandalone(db)
	if errors.Is(err, lsm.ErrReadOnly) {
		return nil
	}
	return err
}

// openDatabase opens the database, waiting briefly for a previous process to release it.
func (s *settings) openDatabase(ctx context.Context) (db *lsm.DB, err error) {
	o := s.Engine
	o.Logger = cmp.Or(o.Logger, s.Logger)
	o.RejectWhenStalled = true // clients go to another node
	o.NoMappedReads = true     // a node must respond while its disk hangs
	o.Ballast = true           // holds back disk space for when the disk is full

	// claimDatabase may find from the data that a presumed member is a standalone node. With an
	// object store, the database must then be reopened without the tier options of a member.
	wasMember := s.inCluster()
	if wasMember {
		// Only objects move to the object store. Their stubs and the node's other records stay on
		// disk, so that the node starts and accepts writes while the store is unreachable.
		_, o.Tier.Upper = cluster.ObjectKeys()
		o.Tier.Stub = replica.ObjectStub
	}

	isCopy := isUnopenedCopy(s.Dir)
	err = RetryInUse(ctx, func() (err error) {
		db, err = lsm.Open(s.Dir, o)
		return err
	})
	if err != nil {
		return nil, err
	}
	if err := s.claimDatabase(db); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	if isCopy {
		standalone.SkipVersionsOfCopy(db)
	}

	if wasMember && !s.inCluster() && o.Tier.Store != nil { // the tier options were a member's
		if err := db.Close(); err != nil {
			return nil, err
		}
		return s.openDatabase(ctx)
	}
	return db, nil
}

// isUnopenedCopy reports whether dir has a database but no lock file, which every open leaves
// behind. Nothing else identifies a checkpoint of version 1.2, or the clone of a volume.
func isUnopenedCopy(dir string) bool {
	_, current := os.Stat(filepath.Join(dir, "CURRENT"))
	_, lock := os.Stat(filepath.Join(dir, "LOCK"))
	return current == nil && errors.Is(lock, fs.ErrNotExist)
}

// claimDatabase decides whether the node is standalone, and if so records that in the database.
func (s *settings) claimDatabase(db *lsm.DB) error {
	if err := node.CheckRecords(db); err != nil {
		return err
	}
	// If only the presence of certificates has suggested a member (isImplied), the data decides.
	if s.isImplied && (isStandalone(db) || s.isSecureStandalone(db)) {
		s.becomeStandalone()
		// settings.check has validated the configuration as that of a member, and so has not
		// checked that a standalone node is protected from other machines.
		if err := s.checkExposure(); err != nil {
			return err
		}
	}
	if s.inCluster() {
		return nil
	}
	return errors.Join(node.InitStandalone(db), node.ClaimStandalone(db))
}

// isStandalone reports whether db holds the data of a standalone node. Cluster certificates can
// exist next to such a database if a conversion is in progress, or if the node was restored from a
// backup that predates its conversion.
func isStandalone(db *lsm.DB) bool {
	if node.CheckUnowned(db) != nil {
		return false
	}
	pairs := replication.PairsOf(db)
	// The data is a standalone node's if it has a key or a conversion in progress (MemberID).
	// Unreadable data counts as a key.
	last, err := pairs.Last()
	return err != nil || last != nil || pairs.MemberID() != ""
}
