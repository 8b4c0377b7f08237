package repair

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"syscall"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// source reads a file on a disk that may be failing. Unreadable pages read as zeros, which fail
// every checksum. One bad sector therefore neither stops the salvage nor loses a whole
// megabyte-sized read.
type source struct {
	file interface {
		io.ReaderAt
		io.Closer
	}
	name      string
	size      int64
	badOffset int64 // offset of the first unreadable page, or -1
}

const sourcePageBytes = 4096

// isMediaError reports whether a read failed because of the disk, so that a retry would not help.
// Other errors, such as a lack of file descriptors, are not corruption.
func isMediaError(err error) bool { return errors.Is(err, syscall.EIO) }

// openSource opens a file for salvage. If the file is missing or the disk fails, it returns the
// reason instead of an error.
func openSource(fsys vfs.FS, name string) (f *source, reason string, err error) {
	file, size, err := datadir.OpenSized(fsys, name)
	switch {
	case err == nil:
		return &source{file: file, name: name, size: size, badOffset: -1}, "", nil
	case errors.Is(err, fs.ErrNotExist):
		return nil, "the file is missing", nil
	case isMediaError(err):
		return nil, err.Error(), nil
	}
	return nil, "", err
}

// ReadAt implements io.ReaderAt.
func (f *source) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.file.ReadAt(p, off)
	if err == nil || !isMediaError(err) {
		return n, err
	}

	// Read again page by page, to lose only the pages that fail.
	for at := 0; at < len(p); {
		end := min(len(p), at+sourcePageBytes-int(off+int64(at))%sourcePageBytes)
		n, err := f.file.ReadAt(p[at:end], off+int64(at))
		switch {
		case err == nil:
			// The page is intact.
		case isMediaError(err):
			clear(p[at:end])
			if f.badOffset < 0 || off+int64(at) < f.badOffset {
				f.badOffset = off + int64(at)
			}
		default:
			return at + n, err
		}
		at = end
	}

	return len(p), nil
}

// Close closes the file. It was opened only for reading, so errors are ignored.
func (f *source) Close() { _ = f.file.Close() }

var _ io.ReaderAt = (*source)(nil)

// openObject is openSource for a remote SSTable. Its object contains the complete original file.
func (s *salvage) openObject(t *salvageTable) (f *source, reason string, err error) {
	if s.store == nil {
		return nil, "the SSTable is in an object store, but no object store is configured", nil
	}
	name := manifest.ObjectName(t.meta.Num, t.meta.Object)
	size, err := s.store.Size(s.ctx, name)
	if errors.Is(err, tier.ErrNotFound) {
		return nil, fmt.Sprintf("object %s is missing", name), nil
	}
	if err != nil {
		return nil, "", err
	}
	return &source{file: &salvageObject{s, name}, name: t.name, size: size, badOffset: -1}, "", nil
}

// salvageObject reads an object like a file.
type salvageObject struct {
	s    *salvage
	name string
}

// ReadAt implements io.ReaderAt.
func (o *salvageObject) ReadAt(p []byte, off int64) (int, error) {
	if err := o.s.store.ReadAt(o.s.ctx, o.name, p, off); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Close implements io.Closer.
func (o *salvageObject) Close() error { return nil }
