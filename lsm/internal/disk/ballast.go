package disk

import (
	"errors"
	"syscall"

	"kvd/lsm/vfs"
)

// ballast is a file that only occupies space. When the disk is full, releasing that space lets the
// database flush and compact. The file stays open, so that the release needs no free descriptor. It
// is never synced, because its loss in a crash is harmless.
type ballast struct {
	fs   vfs.FS
	name string

	file        vfs.File // nil while the file does not exist
	bytes       int64
	released    int64 // size before the last release; 0 once the space has been allocated again
	unsupported bool  // the file system cannot allocate space without writing it
}

// adopt opens the file of an earlier run, if there is one.
func (b *ballast) adopt() {
	if f, err := b.fs.OpenReadWrite(b.name); err == nil {
		b.file = f
		b.bytes, _ = f.Size() // if this fails, grow allocates all of it
	}
}

// create creates the empty file, unless it is open already.
func (b *ballast) create() error {
	if b.file != nil {
		return nil
	}
	f, err := b.fs.Create(b.name)
	if err == nil {
		b.file = f
	}
	return err
}

// grow extends the file to the given size. After a failure it keeps its previous size.
func (b *ballast) grow(bytes int64) error {
	if err := b.create(); err != nil {
		return err
	}
	if err := vfs.Allocate(b.file, bytes); err != nil {
		b.unsupported = errors.Is(err, errors.ErrUnsupported)
		return errors.Join(err, b.file.Truncate(b.bytes))
	}
	b.bytes = bytes
	return nil
}

// shrink reduces the file to the given size. After a failure it keeps its previous size.
func (b *ballast) shrink(bytes int64) {
	if bytes < b.bytes && b.file.Truncate(bytes) == nil {
		b.bytes = bytes
	}
}

// release frees the space, and reports whether there was any. [Space.Release] calls it when a write
// lacks space, and Space.adjustBallast later grows the file again.
func (b *ballast) release() bool {
	if b.bytes == 0 {
		return false
	}
	if err := b.file.Truncate(0); err != nil {
		// With an exhausted quota, btrfs refuses to truncate a file, but still deletes it.
		if !errors.Is(err, syscall.EDQUOT) || vfs.RemoveFile(b.fs, b.name) != nil {
			return false
		}
		_ = b.file.Close() // it holds no data
		b.file = nil
	}

	b.released = max(b.bytes, b.released)
	b.bytes = 0
	return true
}

// close closes the file, and deletes it unless keep is set. A file that remains is harmless.
func (b *ballast) close(keep bool) {
	if b.file == nil {
		return
	}
	_ = b.file.Close()
	if !keep {
		_ = vfs.RemoveFile(b.fs, b.name)
	}
	b.file = nil
	b.bytes = 0
	b.released = 0
}
