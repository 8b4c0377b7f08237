package vfs

import (
	"io/fs"
	"syscall"
)

// The methods in this file bypass the FS interface. They inspect and change the disk immediately
// and durably, as a failing disk or another program would.

// FlipByte corrupts a file by XORing the byte at off with xor. It changes both the visible and the
// durable contents, and open handles see the change. It fails with syscall.EINVAL if off is past
// the end of the file.
func (m *Mem) FlipByte(name string, off int64, xor byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	n, err := m.fileLocked(name)
	if err == nil {
		n.mu.Lock()
		defer n.mu.Unlock()
		if off < 0 || off >= n.size {
			err = syscall.EINVAL
		}
	}

	if err != nil {
		return &fs.PathError{Op: "flip", Path: name, Err: err}
	}

	i := int(off / pageBytes)
	at := int(off % pageBytes)
	n.written = m.tick()
	n.ownLocked(i, at, at+1, n.written)[at] ^= xor

	var durable block
	if d := n.pages[i].durable; d != nil {
		durable = *d
	}

	durable[at] ^= xor
	n.pages[i].durable = &durable
	return nil
}

// ReadFile returns the content of a file.
func (m *Mem) ReadFile(name string) ([]byte, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	n, err := m.fileLocked(name)
	if err != nil {
		return nil, &fs.PathError{Op: "read", Path: name, Err: err}
	}
	n.mu.RLock()
	defer n.mu.RUnlock()
	data := make([]byte, n.size)
	n.readLocked(data, 0)
	return data, nil
}

// WriteFile replaces the contents of a file, creating it if necessary. The contents and the name
// become durable immediately, but the parent directory itself does not. Other links and open
// handles to an existing file see the new contents.
func (m *Mem) WriteFile(name string, data []byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	n, err := m.createLocked(name)
	if err == nil {
		err = m.overwriteLocked(n, data)
	}
	if err != nil {
		return &fs.PathError{Op: "write", Path: name, Err: err}
	}
	d, base, _ := m.locateLocked(name) // cannot fail after createLocked
	e := edit{d, base, entry{file: n}}
	e.apply(d.durable)
	m.supersedeLocked(len(m.pending), e)
	return nil
}

func (m *Mem) overwriteLocked(n *inode, data []byte) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if int64(len(data)) > maxFileBytes {
		return syscall.EFBIG
	}
	if !m.space.resize(n.size, int64(len(data))) {
		return syscall.ENOSPC
	}
	now := m.tick()
	n.truncateLocked(0, now)
	n.writeLocked(data, 0, now)
	n.syncLocked()
	return nil
}
