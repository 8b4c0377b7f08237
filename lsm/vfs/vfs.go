package vfs

import (
	"errors"
	"io"
)

// ErrLocked means that [FS.Lock] failed because the lock is already held.
var ErrLocked = errors.New("file is locked")

// FS is a file system. All methods may be called concurrently.
//
// Names are paths with slashes; a name's directory must exist. Errors match fs.ErrNotExist,
// fs.ErrExist, syscall.ENOSPC and the like by errors.Is.
type FS interface {
	// Create opens name for reading and writing, truncating an existing file. The name is durable
	// only after SyncDir of its directory, and the contents only after File.Sync.
	Create(name string) (File, error)

	// Open opens an existing file for reading.
	Open(name string) (File, error)

	// OpenReadWrite opens an existing file for reading and writing without truncating it.
	OpenReadWrite(name string) (File, error)

	// Rename moves a file, replacing any existing file at newname. After a power loss, newname
	// refers to either the previous file or the renamed one, and never disappears if it existed.
	// SyncDir makes the rename durable. If the names are in different directories, sync both,
	// starting with the destination.
	Rename(oldname, newname string) error

	// Link creates a hard link. newname must not exist.
	Link(oldname, newname string) error

	// Remove deletes a file or an empty directory. Open handles remain usable. Until SyncDir, a
	// power loss may undo the removal.
	Remove(name string) error

	// MkdirAll creates dir and any missing parents. Each new directory is durable after SyncDir of
	// its parent.
	MkdirAll(dir string) error

	// List returns the base names of everything in dir, sorted.
	List(dir string) ([]string, error)

	// Size returns the size of a file in bytes.
	Size(name string) (int64, error)

	// SyncDir makes all earlier creations, renames, links and removals in dir durable. It does not
	// sync file contents or dir's own entry in its parent.
	SyncDir(dir string) error

	// Lock locks the named file, creating it if necessary. It fails with [ErrLocked] if any
	// process, including this one, holds the lock. Closing the result or exiting the process
	// releases the lock and leaves the file in place. Read permission may be enough to lock an
	// existing file.
	Lock(name string) (io.Closer, error)
}

// File is an open file. All methods are safe for concurrent use. After Close they fail with
// os.ErrClosed, although zero-length reads and writes may succeed. A File has no current position,
// so every read and write takes a byte offset.
type File interface {
	// ReadAt implements io.ReaderAt. A short read returns an error, which is io.EOF at the end of
	// the file.
	io.ReaderAt

	// WriteAt implements io.WriterAt. Writing past the end extends the file, and any gap reads as
	// zeros. After a failure, any part of p may have been written.
	io.WriterAt

	// Size returns the current size in bytes.
	Size() (int64, error)

	// Truncate shrinks the file to size bytes or extends it with zeros.
	Truncate(size int64) error

	// Sync makes every earlier WriteAt and Truncate durable. It covers the contents and size, but
	// not the name, timestamps or other attributes. After a failure, the state of unsynced data is
	// unknown, and a later successful Sync does not make that data durable.
	Sync() error

	// Close releases the handle. It makes nothing durable.
	Close() error
}
