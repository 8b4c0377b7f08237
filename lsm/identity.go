package lsm

import (
	"fmt"
	"path/filepath"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/instance"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/opened"
)

// ApplicationID identifies the application whose records a database holds, so that a program can
// refuse a database that belongs to another. The ID is not stored as a key. Zero means that no ID
// has been set.
//
// The ID is stored in the manifest header, in the field that a WAL segment uses for its log ID.
// Versions of this package without application IDs open the database and discard the ID. If
// discarding it is unsafe, set the [ApplicationOnly] bit.
type ApplicationID = manifest.ApplicationID

// ApplicationOnly is a bit of an [ApplicationID]. Setting it changes the format name in CURRENT, so
// that versions without application IDs refuse the database with [ErrFormat].
const ApplicationOnly = manifest.ApplicationOnly

// ApplicationChecked is a bit of an [ApplicationID]. Setting it changes the format of the
// database's backups, so that versions that restore a backup without checking its ID refuse it.
const ApplicationChecked ApplicationID = 1 << 55

// ApplicationID returns the ID most recently set by [Hooks.SetApplicationID]. A checkpoint or a
// salvaged database inherits the ID of its source.
func (h Hooks) ApplicationID() ApplicationID {
	h.db.installing.Lock()
	defer h.db.installing.Unlock()
	return h.db.manifest.Application
}

// ID returns the random number that identifies the database. Checkpoints and copies have the same
// ID as their source. A salvaged database has a new ID.
func (db *DB) ID() uint64 { return db.databaseID }

// SetApplicationID durably records which application owns the records in the database.
func (h Hooks) SetApplicationID(id ApplicationID) error {
	db := h.db
	db.installing.Lock() // held throughout, because the scrubber compares CURRENT with the ID
	defer db.installing.Unlock()
	was := db.manifest.Application
	if was == id {
		return nil
	}
	db.manifest.Application = id
	err := db.rotateManifestLocked()
	if err != nil {
		db.manifest.Application = was
	}
	return err
}

// DiskNumber returns a random, nonzero number that identifies this instance of the database. The
// number is stable for the lifetime of the database, and checkpoints and salvaged databases get
// different numbers. A consensus protocol can use it to detect a member that was restored from a
// copy and has therefore lost its later promises.
//
// The first call generates the number and stores it durably in the file "disk" in the data
// directory. If you copy the whole directory, delete that file from the copy.
func (h Hooks) DiskNumber() (uint64, error) {
	db := h.db
	if err := db.beginCall(); err != nil {
		return 0, err
	}
	defer db.endCall()

	db.installing.Lock() // serializes concurrent first calls
	defer db.installing.Unlock()

	number, isCorrupt, err := datadir.ReadDiskNumber(db.opts.FS, db.dir, db.databaseID)
	if err != nil || number != 0 {
		return number, err
	}

	if isCorrupt {
		db.log.Warn("disk number file is corrupt; assigning a new number",
			"file", filepath.Join(db.dir, datadir.DiskName))
	}
	if db.opts.ReadOnly {
		return 0, fmt.Errorf("%w: cannot assign a disk number", ErrReadOnly)
	}
	return datadir.AssignDiskNumber(db.dirSync, db.databaseID)
}

// HasDiskNumber reports whether [Hooks.DiskNumber] has assigned a number to this directory.
func (h Hooks) HasDiskNumber() (bool, error) {
	number, _, err := datadir.ReadDiskNumber(h.db.opts.FS, h.db.dir, h.db.databaseID)
	return number != 0, err
}

// Origin describes the checkpoint or the backup from which a directory was made.
type Origin struct {
	IsCopy bool      // the directory is known to be such a copy
	Taken  time.Time // when the checkpoint or the backup was taken; zero if that is unknown
	Parts  int       // the number of nodes in the backup; 0 for a checkpoint
}

// Origin returns the origin of the directory. It is zero for a database that is read-only, or is
// not on the operating system's file system.
func (h Hooks) Origin() (Origin, error) {
	d := opened.Find(h.db)
	if d == nil || d.ReadOnly {
		return Origin{}, nil
	}
	c, isCopy, err := instance.CopyOf(d.Dir)
	return Origin{IsCopy: isCopy, Taken: c.Taken, Parts: c.Parts}, err
}

// RenewDiskNumber durably replaces the disk number, for a database that was reverted to a snapshot.
func (h Hooks) RenewDiskNumber() error {
	db := h.db
	if err := db.beginCall(); err != nil {
		return err
	}
	defer db.endCall()
	if db.opts.ReadOnly {
		return fmt.Errorf("%w: cannot assign a disk number", ErrReadOnly)
	}

	db.installing.Lock()
	defer db.installing.Unlock()
	_, err := datadir.AssignDiskNumber(db.dirSync, db.databaseID)
	return err
}
