package lsm

import "kvd/lsm/internal/manifest"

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

// ApplicationID returns the ID most recently set by [DB.SetApplicationID]. A checkpoint or a
// salvaged database inherits the ID of its source.
func (db *DB) ApplicationID() ApplicationID {
	db.installing.Lock()
	defer db.installing.Unlock()
	return db.manifest.Application
}

// ID returns the random number that identifies the database. Checkpoints and copies have the same
// ID as their source. A salvaged database has a new ID.
func (db *DB) ID() uint64 { return db.databaseID }

// SetApplicationID durably records which application owns the records in the database.
func (db *DB) SetApplicationID(id ApplicationID) error {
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
