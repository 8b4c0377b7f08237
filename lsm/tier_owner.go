package lsm

import (
	"fmt"
	"path/filepath"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/vfs"
)

// The owner ID is a random number with which the names of a database's objects begin. A database
// deletes only objects with its own ID (tier_gc.go), so that a copy cannot delete the original's.
// The copy protects those that it reads with a claim (tier_claims.go).

// chooseOwner makes sure that no copy of this database shares its owner ID, and initializes the
// state of loop (tier.go). The first manifest edit after Open makes the ID durable before any
// object is written.
//
// A copy of the directory has the same manifest, but its lock file has another inode number. The
// manifest therefore records that number with the ID, and the ID is valid only while it matches.
func (tm *tierManager) chooseOwner() error {
	if tm.db.opts.Tier.Store == nil {
		return nil
	}

	lock, err := vfs.StatInode(tm.db.opts.FS, filepath.Join(tm.db.dir, datadir.LockName))
	if err != nil {
		return fmt.Errorf("stat the lock file: %w", err)
	}

	recorded := tm.db.objects
	if !recorded.BelongsTo(lock.ID) {
		// Dropped lists the objects that no SSTable refers to, which the owner will delete. A copy
		// gives up that list together with the ID.
		if len(recorded.Dropped) > 0 {
			tm.db.log.Warn("this database is a copy; it will not delete the original's objects")
		}
		// The low bit keeps the ID from being 0, which means that there is none.
		tm.db.objects = manifest.Objects{Owner: datadir.RandomID() | 1, Inode: lock.ID}
	}

	tm.owner.Store(tm.db.objects.Owner)
	tm.windowStart = tm.db.age()
	tm.lastPersisted = tm.db.age()
	tm.lastReconciled = tm.db.age() - seconds(tm.db.opts.Tier.Keep) // reconcile soon

	// Find the newest marker, the object by which tier_gc.go recognizes the store. No SSTable
	// refers to a marker, so the manifest lists even the current one in Dropped. Markers appear
	// there oldest first, under the SSTable number markerTable.
	for _, d := range tm.db.objects.Dropped {
		if d.Table == markerTable {
			tm.marker.Store(d.Object)
		}
	}
	return nil
}
