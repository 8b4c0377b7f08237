// Package opened records which databases this process has open on the operating system's file
// system. The engine writes the records and lsm/backup reads them. A file lock shows that a
// directory is open, but not whether it is open for writing. A backup of an open database also
// needs the database's directory and object store, which the engine's API does not expose.
package opened

import (
	"io"
	"os"
	"path/filepath"
	"sync"

	"kvd/lsm/tier"
)

// Database is the record of an open database.
type Database struct {
	Dir      string // Register makes it absolute
	ReadOnly bool
	Tier     tier.Store // nil without tiering

	// Backup is held while a backup of the database is in progress.
	Backup sync.Mutex

	key  any         // the *lsm.DB, whose package imports this one
	dir  os.FileInfo // identifies the directory, even after a rename
	lock io.Closer
}

var databases sync.Map // *lsm.DB to *Database

// Register records db, which holds lock. The result replaces lock: closing it removes the record
// and then releases the lock. A directory that cannot be examined is not recorded.
func Register(db any, d *Database, lock io.Closer) io.Closer {
	var err error
	d.Dir, err = filepath.Abs(d.Dir)
	if err != nil {
		return lock
	}
	d.dir, err = os.Stat(d.Dir)
	if err != nil {
		return lock
	}

	d.key = db
	d.lock = lock
	databases.Store(db, d)
	return d
}

// Close removes the record and releases the lock of the directory.
func (d *Database) Close() error {
	databases.Delete(d.key)
	return d.lock.Close()
}

// IsAt reports whether the name leads to the directory that the database has open.
func (d *Database) IsAt(dir string) bool {
	info, err := os.Stat(dir)
	return err == nil && os.SameFile(info, d.dir)
}

// Find returns the record of db, or nil if there is none.
func Find(db any) *Database {
	d, _ := databases.Load(db)
	record, _ := d.(*Database)
	return record
}

// IsReadOnly reports whether this process has the directory open, and only for reading.
func IsReadOnly(dir string) (isReadOnly bool) {
	for _, value := range databases.Range {
		if d := value.(*Database); d.IsAt(dir) {
			isReadOnly = d.ReadOnly
			if !isReadOnly {
				break
			}
		}
	}
	return isReadOnly
}
