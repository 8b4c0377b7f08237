package vfs

import "errors"

// Inode holds the identity and link count of a file.
type Inode struct {
	// ID distinguishes the file from its copies for as long as it has a name. Hard links share an
	// ID. 0 means that the file system provides no IDs.
	ID uint64
	// Links is the number of hard links. 0 means that the file system does not count them.
	Links int
	// Mount distinguishes the mounted file system from its clones, whose files have the same IDs.
	// It may change when the machine restarts. 0 means that it is unknown.
	Mount uint64
}

// InodeStater is an optional interface of an [FS] that reports inodes and disk usage.
type InodeStater interface {
	// StatInode describes an existing file.
	StatInode(name string) (Inode, error)
	// Usage returns the used and total bytes of the disk that contains dir. Both are 0 if the
	// capacity is unlimited.
	Usage(dir string) (used, capacity int64, err error)
}

// StatInode calls fsys.StatInode if fsys implements [InodeStater]. Otherwise it returns a zero
// Inode and no error.
func StatInode(fsys FS, name string) (Inode, error) {
	if s, ok := fsys.(InodeStater); ok {
		return s.StatInode(name)
	}
	return Inode{}, nil
}

// Usage calls fsys.Usage if fsys implements [InodeStater]. Otherwise it returns an error.
func Usage(fsys FS, dir string) (used, capacity int64, err error) {
	if s, ok := fsys.(InodeStater); ok {
		return s.Usage(dir)
	}
	return 0, 0, errors.ErrUnsupported
}

// StatInode implements InodeStater.
func (m *Mem) StatInode(name string) (Inode, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	n, err := m.fileLocked(name)
	if err != nil {
		return Inode{}, err
	}
	return Inode{ID: n.id, Links: n.links, Mount: m.mount}, nil
}

// Usage implements InodeStater.
func (m *Mem) Usage(string) (used, capacity int64, err error) {
	m.space.mu.Lock()
	defer m.space.mu.Unlock()
	return m.space.used, max(m.space.limit, 0), nil
}

// StatInode implements InodeStater. It is not subject to fault injection.
func (f *Fault) StatInode(name string) (Inode, error) { return StatInode(f.fs, name) }

// Usage implements InodeStater. It is not subject to fault injection.
func (f *Fault) Usage(dir string) (used, capacity int64, err error) { return Usage(f.fs, dir) }
