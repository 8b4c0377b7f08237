package vfs

import (
	"errors"
	"fmt"
	"io"
	"sync/atomic"
)

// OpKind identifies an operation on a [Fault]: a method of FS, of a File or of a lock.
type OpKind uint8

const (
	OpCreate OpKind = iota
	OpOpen
	OpOpenReadWrite
	OpRename
	OpLink
	OpRemove
	OpMkdirAll
	OpList
	OpSize // FS.Size
	OpSyncDir
	OpLock
	OpUnlock // Close of a lock
	OpReadAt
	OpWriteAt
	OpFileSize // File.Size
	OpTruncate
	OpSync
	OpClose

	opKinds // number of kinds
)

var opNames = [opKinds]string{"Create", "Open", "OpenReadWrite", "Rename", "Link", "Remove",
	"MkdirAll", "List", "Size", "SyncDir", "Lock", "Unlock", "ReadAt", "WriteAt", "FileSize",
	"Truncate", "Sync", "Close"}

func (k OpKind) String() string {
	if k < opKinds {
		return opNames[k]
	}
	return fmt.Sprintf("OpKind(%d)", uint8(k))
}

// Writes reports whether the operation can change the contents of the disk or their durability.
// That includes Lock, which may create the lock file.
func (k OpKind) Writes() bool {
	switch k {
	case OpCreate, OpRename, OpLink, OpRemove, OpMkdirAll, OpSyncDir, OpLock,
		OpWriteAt, OpTruncate, OpSync:
		return true
	}
	return false
}

// Op describes an operation that is about to happen.
type Op struct {
	Kind    OpKind
	Name    string // file or directory; the old name for Rename and Link
	NewName string // new name for Rename and Link
	Off     int64  // byte offset for ReadAt and WriteAt
	Len     int64  // length for ReadAt and WriteAt; new size for Truncate
	N       uint64 // sequence number of the operation on this Fault, starting at 1
}

// String prints the operation as in "#12 WriteAt 000001.wal [512,1024)".
func (o Op) String() string {
	s := fmt.Sprintf("#%d %s %s", o.N, o.Kind, o.Name)
	switch o.Kind {
	case OpRename, OpLink:
		s += " " + o.NewName
	case OpReadAt, OpWriteAt:
		s += fmt.Sprintf(" [%d,%d)", o.Off, o.Off+o.Len)
	case OpTruncate:
		s += fmt.Sprintf(" %d", o.Len)
	}
	return s
}

// shortError makes a [Fault] perform only part of an operation. See [ShortWrite].
type shortError struct {
	Bytes int   // number of bytes to transfer before failing
	Err   error // error to return
}

func (e *shortError) Error() string {
	return fmt.Sprintf("injected short transfer of %d bytes: %v", e.Bytes, e.Err)
}

// Unwrap lets errors.Is find the injected error.
func (e *shortError) Unwrap() error { return e.Err }

// ShortWrite returns an error for use by an inject function. It makes a WriteAt or ReadAt transfer
// n bytes and then fail with err. Any other operation simply fails with err.
func ShortWrite(n int, err error) error { return &shortError{Bytes: n, Err: err} }

// Fault wraps a file system and injects the failures that a test selects. It adds no locking, and
// is safe for concurrent use if the wrapped file system is.
type Fault struct {
	fs     FS
	inject func(Op) error
	ops    atomic.Uint64
}

// NewFault wraps fs. It calls inject before every operation on the file system, a file or a lock.
// Concurrent operations call inject concurrently. If inject returns an error, the operation is not
// performed and fails with that error. A nil inject allows all operations.
//
// A failed Close still releases the handle, as it does in the kernel, so tests can check for leaks.
func NewFault(fs FS, inject func(Op) error) *Fault { return &Fault{fs: fs, inject: inject} }

// Ops returns the number of operations so far, which is the N of the latest [Op].
func (f *Fault) Ops() uint64 { return f.ops.Load() }

// before numbers an operation and passes it to f.inject. If err is not nil, the operation must fail
// after transferring short bytes. short is 0 unless the error came from ShortWrite.
func (f *Fault) before(o Op) (short int, err error) {
	o.N = f.ops.Add(1)
	if f.inject == nil {
		return 0, nil
	}
	err = f.inject(o)
	if err == nil {
		return 0, nil
	}
	if e, ok := errors.AsType[*shortError](err); ok {
		return int(min(int64(max(e.Bytes, 0)), o.Len)), e.Err
	}
	// A lostSync (see LostSync) makes a failed sync also drop the unsynced changes. Any other
	// operation just fails with the underlying error.
	if lost, ok := errors.AsType[*lostSync](err); ok && o.Kind != OpSync && o.Kind != OpSyncDir {
		err = lost.err
	}
	return 0, err
}

// Create implements FS.
func (f *Fault) Create(name string) (File, error) {
	return f.openAs(Op{Kind: OpCreate, Name: name}, f.fs.Create)
}

// Open implements FS.
func (f *Fault) Open(name string) (File, error) {
	return f.openAs(Op{Kind: OpOpen, Name: name}, f.fs.Open)
}

// OpenReadWrite implements FS.
func (f *Fault) OpenReadWrite(name string) (File, error) {
	return f.openAs(Op{Kind: OpOpenReadWrite, Name: name}, f.fs.OpenReadWrite)
}

func (f *Fault) openAs(o Op, open func(string) (File, error)) (File, error) {
	if _, err := f.before(o); err != nil {
		return nil, err
	}
	file, err := open(o.Name)
	if err != nil {
		return nil, err
	}
	return &faultFile{f: f, file: file, name: o.Name}, nil // see fault_file.go
}

// Rename implements FS.
func (f *Fault) Rename(oldname, newname string) error {
	if _, err := f.before(Op{Kind: OpRename, Name: oldname, NewName: newname}); err != nil {
		return err
	}
	return f.fs.Rename(oldname, newname)
}

// Link implements FS.
func (f *Fault) Link(oldname, newname string) error {
	if _, err := f.before(Op{Kind: OpLink, Name: oldname, NewName: newname}); err != nil {
		return err
	}
	return f.fs.Link(oldname, newname)
}

// Remove implements FS.
func (f *Fault) Remove(name string) error {
	if _, err := f.before(Op{Kind: OpRemove, Name: name}); err != nil {
		return err
	}
	return f.fs.Remove(name)
}

// MkdirAll implements FS.
func (f *Fault) MkdirAll(dir string) error {
	if _, err := f.before(Op{Kind: OpMkdirAll, Name: dir}); err != nil {
		return err
	}
	return f.fs.MkdirAll(dir)
}

// List implements FS.
func (f *Fault) List(dir string) ([]string, error) {
	if _, err := f.before(Op{Kind: OpList, Name: dir}); err != nil {
		return nil, err
	}
	return f.fs.List(dir)
}

// Size implements FS.
func (f *Fault) Size(name string) (int64, error) {
	if _, err := f.before(Op{Kind: OpSize, Name: name}); err != nil {
		return 0, err
	}
	return f.fs.Size(name)
}

// SyncDir implements FS.
func (f *Fault) SyncDir(dir string) error {
	if _, err := f.before(Op{Kind: OpSyncDir, Name: dir}); err != nil {
		return loseDirChanges(f.fs, dir, err) // see lostsync.go
	}
	return f.fs.SyncDir(dir)
}

// Lock implements FS.
func (f *Fault) Lock(name string) (io.Closer, error) {
	if _, err := f.before(Op{Kind: OpLock, Name: name}); err != nil {
		return nil, err
	}
	l, err := f.fs.Lock(name)
	if err != nil {
		return nil, err
	}
	return &faultLock{f: f, lock: l, name: name}, nil // see fault_file.go
}
