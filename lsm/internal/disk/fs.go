package disk

import (
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// FS is a file system that registers reads, writes, syncs, opens and renames with a [Watchdog]
// while they are pending, so that a hung disk is noticed. It also repeats an operation that has
// failed for lack of space, once the ballast has been released. The ballast is a file that only
// holds space, and is deleted in that case; see [Space.Release].
type FS struct {
	vfs.FS
	Watchdog *Watchdog

	// Release, if not nil, is called when an operation lacks space; see [Space.Release]. If it
	// returns true, the operation is repeated once. A failed sync is never repeated, because it may
	// have dropped data that a second sync would not write.
	Release func(cause error) bool
}

// ObservedFS lets package vfs recognize the operating system's file system.
func (s *FS) ObservedFS() vfs.FS { return s.FS }

// watch runs an operation on the named file.
func (s *FS) watch(verb, name string, call func() error) error {
	defer s.Watchdog.begin(&operation{verb: verb, name: name}).end()
	return call()
}

// watchWithRetry is like watch, for an operation that may need space. See FS.Release.
func (s *FS) watchWithRetry(verb, name string, call func() error) error {
	err := s.watch(verb, name, call)
	if s.releaseForRetry(err) {
		err = s.watch(verb, name, call)
	}
	return err
}

// releaseForRetry calls Release if err means a full disk, and reports whether to try again.
func (s *FS) releaseForRetry(err error) bool {
	return err != nil && s.Release != nil && datadir.IsDiskFull(err) && s.Release(err)
}

// OpenWith opens a file with the given function, and observes the operations on it.
func (s *FS) OpenWith(open func(vfs.FS, string) (vfs.File, error), name string) (vfs.File, error) {
	f := &file{fs: s}
	f.read = operation{verb: "read", name: name}
	f.write = operation{verb: "write", name: name}
	f.sync = operation{verb: "sync", name: name}

	err := s.watchWithRetry("open", name, func() (err error) {
		f.File, err = open(s.FS, name)
		return err
	})
	if err != nil {
		return nil, err
	}

	f.tryRead, _ = f.File.(tryReader)
	f.tryWrite, _ = f.File.(durableWriter)
	return f, nil
}

// Create implements vfs.FS.
func (s *FS) Create(name string) (vfs.File, error) { return s.OpenWith(vfs.FS.Create, name) }

// Open implements vfs.FS.
func (s *FS) Open(name string) (vfs.File, error) { return s.OpenWith(vfs.FS.Open, name) }

// OpenReadWrite implements vfs.FS.
func (s *FS) OpenReadWrite(name string) (vfs.File, error) {
	return s.OpenWith(vfs.FS.OpenReadWrite, name)
}

// Rename implements vfs.FS.
func (s *FS) Rename(oldname, newname string) error {
	return s.watchWithRetry("rename", oldname, func() error {
		return s.FS.Rename(oldname, newname)
	})
}

// SyncDir implements vfs.FS.
func (s *FS) SyncDir(dir string) error {
	return s.watch("sync directory", dir, func() error { return s.FS.SyncDir(dir) })
}

// StatInode implements vfs.InodeStater.
func (s *FS) StatInode(name string) (vfs.Inode, error) { return vfs.StatInode(s.FS, name) }

// Usage returns the used and total bytes of the disk. It is the second method of vfs.InodeStater.
func (s *FS) Usage(dir string) (used, capacity int64, err error) {
	defer s.Watchdog.begin(&operation{verb: "statfs", name: dir}).end()
	return vfs.Usage(s.FS, dir)
}

// The optional methods of a vfs.File.
type (
	tryReader interface {
		TryReadAt(p []byte, off int64) (filled, started bool)
	}
	durableWriter interface {
		TryWriteDurably(p []byte, off int64) (done bool, err error)
	}
)

// file is an open file of an FS.
type file struct {
	vfs.File
	fs       *FS
	tryRead  tryReader // nil if File lacks the method
	tryWrite durableWriter

	read, write, sync operation
	unsynced          atomic.Int64 // bytes written since the last sync
}

// Unwrap returns the underlying file, which may have more methods.
func (f *file) Unwrap() vfs.File { return f.File }

func (f *file) ReadAt(p []byte, off int64) (int, error) {
	defer f.fs.Watchdog.begin(&f.read).end()
	return f.File.ReadAt(p, off)
}

// TryReadAt never waits for the disk, so it is not observed.
func (f *file) TryReadAt(p []byte, off int64) (filled, started bool) {
	if f.tryRead == nil {
		return false, false
	}
	return f.tryRead.TryReadAt(p, off)
}

func (f *file) WriteAt(p []byte, off int64) (int, error) {
	defer f.fs.Watchdog.begin(&f.write).end()
	f.unsynced.Add(int64(len(p)))
	n, err := f.File.WriteAt(p, off)
	if f.fs.releaseForRetry(err) {
		return f.File.WriteAt(p, off)
	}
	return n, err
}

// TryWriteDurably writes and syncs p in one step, if the underlying file can. The Watchdog counts
// it as a sync. If done is false, the caller uses WriteAt and Sync instead.
func (f *file) TryWriteDurably(p []byte, off int64) (done bool, err error) {
	if f.tryWrite == nil {
		return false, nil
	}
	defer f.fs.Watchdog.begin(&f.sync).end()
	return f.tryWrite.TryWriteDurably(p, off)
}

// Sync allows the Watchdog extra time, in proportion to the bytes that the sync has to write.
func (f *file) Sync() error {
	grace := time.Duration(f.unsynced.Swap(0)/syncBytesPerSecond) * time.Second
	f.sync.grace.Store(int64(min(grace, maxSyncGrace)))
	defer f.fs.Watchdog.begin(&f.sync).end()
	return f.File.Sync()
}

func (f *file) Truncate(size int64) error {
	defer f.fs.Watchdog.begin(&f.write).end()
	return f.File.Truncate(size)
}

// Around lets package vfs run an operation on the underlying file.
func (f *file) Around(call func(vfs.File) error) error {
	defer f.fs.Watchdog.begin(&f.write).end()
	return call(f.File)
}
