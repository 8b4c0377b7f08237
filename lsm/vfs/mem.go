package vfs

import (
	"io"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
)

// Mem is an in-memory file system that tracks which changes are durable, following the model in the
// package comment. It behaves like a Unix file system and returns the same errors, with these
// differences: relative paths start at the root, paths are cleaned lexically before lookup, files
// are limited to 16 GiB, and there are no permissions.
//
// Each file page and directory has two states: the live one, which reads see, and the durable one,
// which survives a crash. A sync copies the former to the latter. [Mem.Crash] builds a new Mem from
// the durable state and a selection of the unsynced changes.
//
// All methods are safe for concurrent use. Reads of one file run in parallel.
type Mem struct {
	space space         // has its own mutex, which is last in the lock order
	clock atomic.Uint64 // counts changes to the contents or to their durability

	windowsRules bool   // immutable; see NewWindowsMem
	mount        uint64 // immutable; see Inode.Mount

	// Guarded by mu, which is taken before inode.mu. Operations that change a file's contents hold
	// mu for reading, so that Crash sees a consistent state of the whole disk.
	mu      sync.RWMutex
	root    *dirNode
	pending []*change // directory changes that are not yet durable, oldest first; see mem_entry.go
	lost    bool      // a failed sync has dropped a pending change
	open    int       // see OpenFiles
}

// NewMem returns an empty file system with no limit on its size.
func NewMem() *Mem {
	return &Mem{root: newDirNode(), space: space{limit: -1}, mount: mounts.Add(1)}
}

// mounts counts the instances of Mem.
var mounts atomic.Uint64

// NewWindowsMem is like [NewMem], but the file system and the results of its [Mem.Crash] also
// enforce the rules for Windows in the package comment. A forbidden rename fails with
// fs.ErrPermission, and a forbidden link with syscall.EMLINK.
func NewWindowsMem() *Mem {
	m := NewMem()
	m.windowsRules = true
	return m
}

// maxWindowsLinks is the number of names that NTFS allows a file.
const maxWindowsLinks = 1024

// lastInodeID is the most recently assigned inode ID. IDs are unique across all Mems.
var lastInodeID atomic.Uint64

// Version counts the operations that changed the contents or their durability. While it is
// unchanged, [Mem.Crash] returns the same result for the same mode and seed.
func (m *Mem) Version() uint64 { return m.clock.Load() }

// tick advances the logical clock and returns the timestamp for a change.
func (m *Mem) tick() uint64 { return m.clock.Add(1) }

// SetCapacity limits the total size of all files. A negative value, the default, means no limit. A
// write that would exceed the limit writes the part that fits and fails with syscall.ENOSPC. A
// removed file counts toward the limit until its last handle is closed. Directory entries and
// overwrites use no space.
func (m *Mem) SetCapacity(bytes int64) {
	m.space.mu.Lock()
	defer m.space.mu.Unlock()
	m.space.limit = bytes
}

// UsedBytes returns the total size of all files, as counted by [Mem.SetCapacity].
func (m *Mem) UsedBytes() int64 {
	m.space.mu.Lock()
	defer m.space.mu.Unlock()
	return m.space.used
}

// OpenFiles returns the number of files and locks that are not closed.
func (m *Mem) OpenFiles() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.open
}

// Create implements FS.
func (m *Mem) Create(name string) (File, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	n, err := m.createLocked(name)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	m.space.resize(n.size, 0)
	n.truncateLocked(0, m.tick())
	return m.openLocked(n, name, true), nil
}

// createLocked returns the named file, creating it if it does not exist.
func (m *Mem) createLocked(name string) (*inode, error) {
	d, base, err := m.locateLocked(name)
	if err != nil {
		return nil, err
	}
	e, ok := d.live[base]
	switch {
	case base == "" || e.dir != nil: // an empty base name means the root; see locateLocked
		return nil, syscall.EISDIR
	case !ok:
		e.file = &inode{id: lastInodeID.Add(1)}
		m.changeLocked(edit{d, base, e})
	}
	return e.file, nil
}

// Open implements FS.
func (m *Mem) Open(name string) (File, error) { return m.openExisting(name, false) }

// OpenReadWrite implements FS.
func (m *Mem) OpenReadWrite(name string) (File, error) { return m.openExisting(name, true) }

func (m *Mem) openExisting(name string, writable bool) (File, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	n, err := m.fileLocked(name)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	return m.openLocked(n, name, writable), nil
}

func (m *Mem) openLocked(n *inode, name string, writable bool) *memFile {
	m.open++
	n.handles++
	return &memFile{m: m, n: n, name: name, writable: writable}
}

// closeLocked releases one handle of n.
func (m *Mem) closeLocked(n *inode) {
	m.open--
	n.handles--
	m.releaseLocked(n)
}

// releaseLocked frees the space of n if it has no links and no handles. The contents are kept,
// because a crash may undo the removal.
func (m *Mem) releaseLocked(n *inode) {
	if n.links == 0 && n.handles == 0 {
		n.mu.RLock()
		defer n.mu.RUnlock()
		m.space.resize(n.size, 0)
	}
}

// Rename implements FS.
func (m *Mem) Rename(oldname, newname string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.renameLocked(oldname, newname); err != nil {
		return &os.LinkError{Op: "rename", Old: oldname, New: newname, Err: err}
	}
	return nil
}

func (m *Mem) renameLocked(oldname, newname string) error {
	from, oldbase, err := m.locateLocked(oldname)
	if err != nil {
		return err
	}

	to, newbase, err := m.locateLocked(newname)
	if err != nil {
		return err
	}

	e, ok := from.live[oldbase]
	switch {
	case oldbase == "":
		return syscall.EBUSY
	case !ok:
		return syscall.ENOENT
	}

	replaced, exists := to.live[newbase]
	switch {
	case newbase == "" || replaced.dir != nil:
		return syscall.EEXIST
	case m.windowsRules && windowsForbidsRename(e, replaced):
		return syscall.EACCES
	case exists && replaced == e: // links to the same file: POSIX specifies a no-op
		return nil
	case e.dir != nil && e.dir.contains(to):
		return syscall.EINVAL
	case exists && e.dir != nil:
		return syscall.ENOTDIR
	}
	m.changeLocked(edit{to, newbase, e}, edit{from, oldbase, entry{}})
	return nil
}

// windowsForbidsRename reports whether Windows refuses a rename because a file is in use: the one
// to be replaced, or one below the directory to be moved.
func windowsForbidsRename(moved, replaced entry) bool {
	return replaced.isInUse() || (moved.dir != nil && moved.isInUse())
}

// Link implements FS.
func (m *Mem) Link(oldname, newname string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.linkLocked(oldname, newname); err != nil {
		return &os.LinkError{Op: "link", Old: oldname, New: newname, Err: err}
	}
	return nil
}

func (m *Mem) linkLocked(oldname, newname string) error {
	e, err := m.lookupLocked(oldname)
	if err != nil {
		return err
	}

	d, base, err := m.locateLocked(newname)
	if err != nil {
		return err
	}
	if _, exists := d.live[base]; exists || base == "" {
		return syscall.EEXIST
	}
	if e.dir != nil {
		return syscall.EPERM
	}
	if m.windowsRules && e.file.links >= maxWindowsLinks {
		return syscall.EMLINK
	}
	m.changeLocked(edit{d, base, e})
	return nil
}

// Remove implements FS.
func (m *Mem) Remove(name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	d, base, err := m.locateLocked(name)
	if err == nil {
		e, ok := d.live[base]
		switch {
		case base == "":
			err = syscall.EBUSY
		case !ok:
			err = syscall.ENOENT
		case e.dir != nil && len(e.dir.live) > 0:
			err = syscall.ENOTEMPTY
		}
	}

	if err != nil {
		return &fs.PathError{Op: "remove", Path: name, Err: err}
	}
	m.changeLocked(edit{d, base, entry{}})
	return nil
}

// Size implements FS.
func (m *Mem) Size(name string) (int64, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	n, err := m.fileLocked(name)
	if err != nil {
		return 0, &fs.PathError{Op: "stat", Path: name, Err: err}
	}
	n.mu.RLock()
	defer n.mu.RUnlock()
	return n.size, nil
}

// Lock implements FS.
func (m *Mem) Lock(name string) (io.Closer, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	n, err := m.createLocked(name)
	switch {
	case err != nil:
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	case n.locked:
		return nil, &fs.PathError{Op: "lock", Path: name, Err: ErrLocked}
	}
	n.locked = true
	m.open++
	n.handles++
	return &memLock{m: m, n: n, name: name}, nil
}

// memLock is a held lock.
type memLock struct {
	m    *Mem
	n    *inode
	name string

	closed bool // guarded by m.mu
}

func (l *memLock) Close() error {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	if l.closed {
		return &fs.PathError{Op: "unlock", Path: l.name, Err: os.ErrClosed}
	}
	l.closed = true
	l.n.locked = false
	l.m.closeLocked(l.n)
	return nil
}
