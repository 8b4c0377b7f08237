package vfs

import "errors"

// wrappedFS is a file system that only observes another. The functions of this package that treat
// [OS] specially look through it.
type wrappedFS interface{ ObservedFS() FS }

// asOS returns the operating system's file system, if fsys is or wraps it.
func asOS(fsys FS) (osFS, bool) {
	if w, ok := fsys.(wrappedFS); ok {
		fsys = w.ObservedFS()
	}
	s, ok := fsys.(osFS)
	return s, ok
}

// wrappedFile is a file of a wrappedFS. Around runs call with the underlying file.
type wrappedFile interface {
	Around(call func(File) error) error
}

// around runs call with f, or with the file that f wraps.
func around(f File, call func(File) error) error {
	if w, ok := f.(wrappedFile); ok {
		return w.Around(call)
	}
	return call(f)
}

// StartWriting asks the operating system to start writing back n bytes at off. It is only a hint
// and guarantees nothing. A later Sync reports any write error.
func StartWriting(f File, off, n int64) {
	_ = around(f, func(f File) error {
		if f, ok := f.(*osFile); ok {
			f.startWriting(off, n)
		}
		return nil
	})
}

// IsLastReference reports whether it is certain that f has no name and is not open elsewhere. It
// trusts only ext4 and XFS, because network file systems may not count hard links.
func IsLastReference(f File) (is bool) {
	_ = around(f, func(f File) error {
		local, ok := f.(*osFile)
		is = ok && local.isLastReference()
		return nil
	})
	return is
}

// Allocate extends f to size bytes and allocates their space without writing them. The error
// matches errors.ErrUnsupported if the file system cannot do that. On file systems other than [OS],
// Allocate is File.Truncate.
func Allocate(f File, size int64) error {
	return around(f, func(f File) error {
		if f, ok := f.(*osFile); ok {
			return f.allocate(size)
		}
		return f.Truncate(size)
	})
}

// Map maps all of f into memory for reading. The mapping stays valid after f is closed, until it is
// passed to syscall.Munmap. On Windows, and on file systems other than [OS], Map returns
// errors.ErrUnsupported.
func Map(f File) (data []byte, err error) {
	err = around(f, func(f File) error {
		plain, ok := f.(*osFile)
		if !ok {
			return errors.ErrUnsupported
		}
		size, err := plain.Size()
		if err != nil {
			return err
		}
		return plain.control("mmap", func(fd int) (err error) {
			data, err = mapFile(fd, int(size))
			return err
		})
	})
	return data, err
}
