//go:build unix && !linux

package vfs

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// This file has the parts of [OS] for Unix systems other than Linux. They lack direct reads,
// writeback hints and fallocate here, so those methods fall back or do nothing; see os_linux.go.

// Sync is os.File.Sync: F_FULLFSYNC on macOS, fsync elsewhere.
func (f *osFile) Sync() error {
	err := f.file.Sync()
	if err == nil && f.checkLinked {
		err = asPathError("sync", f.file.Name(), f.control("sync", checkLinked))
	}
	return err
}

func (s osFS) openDirect(name string) (File, error) { return s.Open(name) }

func (s osFS) SyncDir(dir string) error {
	d, err := s.openFile(dir, os.O_RDONLY)
	if err != nil {
		return err
	}
	err = d.file.Sync()
	if closeErr := d.Close(); err == nil {
		err = closeErr
	}
	return err
}

func (*osFile) startWriting(int64, int64) {}

func (*osFile) isLastReference() bool { return false }

func (*osFile) allocate(int64) error { return errors.ErrUnsupported }

// checkLinked returns errRemoved if the open file has been unlinked.
func checkLinked(fd int) error {
	var info unix.Stat_t
	if err := unix.Fstat(fd, &info); err != nil {
		return err
	}
	if info.Nlink == 0 {
		return errRemoved
	}
	return nil
}

// StatInode implements InodeStater.
func (s osFS) StatInode(name string) (Inode, error) { return s.statLinks(name) }
