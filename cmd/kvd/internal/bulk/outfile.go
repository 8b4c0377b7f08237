package bulk

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"sync"

	"kvd/cmd/kvd/internal/platform"
	"kvd/lsm/vfs"
)

// outputFile is a new file that is written as NAME.partial and renamed when it is complete. A lock
// excludes other writers, and no unrelated file is overwritten.
type outputFile struct {
	*os.File
	name, partial string
}

// createOutput creates an outputFile. Output of this kind always starts with the same text, which
// the caller passes in begins. An existing NAME.partial is overwritten only if it starts with that
// text, which identifies it as the leftover of an earlier run.
func createOutput(name, begins string) (*outputFile, error) {
	if err := MustBeNew(name); err != nil {
		return nil, err
	}

	partial := name + ".partial"
	f, err := os.OpenFile(partial, os.O_RDWR|os.O_CREATE, 0o666)
	if err != nil {
		return nil, err
	}

	err = lockOutput(f, name)
	if err == nil { // the previous holder of the lock may have completed the file
		err = MustBeNew(name)
	}
	if err == nil {
		err = checkLeftover(f, partial, begins)
	}
	if err == nil {
		err = f.Truncate(0)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &outputFile{f, name, partial}, nil
}

// MustBeNew returns an error if name exists, even as a dangling symbolic link.
func MustBeNew(name string) error {
	_, err := os.Lstat(name)
	if err == nil {
		return fmt.Errorf("%s already exists; remove it, or choose another name", name)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// lockOutput locks f until it is closed, and fails if another process holds the lock. It succeeds
// on a file system without locks.
func lockOutput(f *os.File, name string) error {
	if platform.Lock(f) == platform.ErrLocked {
		return fmt.Errorf("%s is locked by another process; wait for that process to finish, or "+
			"choose another name", name)
	}
	return nil
}

// servesData reports whether dir is the data directory of a running kvd, including this process. An
// export must not write there, and an import would read files while they change.
func servesData(root *os.Root, dir string) bool {
	name := path.Join(dir, "LOCK")
	info, err := root.Lstat(name)
	if err != nil || !info.Mode().IsRegular() {
		return false
	}
	f, err := root.Open(name)
	if err != nil {
		return false
	}
	defer f.Close()
	return platform.LockShared(f) == platform.ErrLocked
}

// checkLeftover returns an error unless f is still the file at name and was left by an earlier run.
func checkLeftover(f *os.File, name, begins string) error {
	opened, err := f.Stat()
	if err != nil {
		return err
	}

	named, err := os.Lstat(name)
	if err == nil && !os.SameFile(opened, named) {
		err = fmt.Errorf("%s was replaced while it was being opened; try again", name)
	}
	if err != nil {
		return err
	}

	start := make([]byte, len(begins))
	n, err := io.ReadFull(io.NewSectionReader(f, 0, int64(len(begins))), start)
	// The earlier run may have ended before it wrote all of begins, so a shorter file is accepted.
	isShort := errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
	isLeftover := opened.Mode().IsRegular() && bytes.HasPrefix([]byte(begins), start[:n])
	if !isLeftover || (err != nil && !isShort) {
		return fmt.Errorf("%s already exists and was not left by an earlier run; rename it, or "+
			"choose another output file", name)
	}
	return nil
}

// finish closes the file, and renames it to its final name if it is complete. If it is not, finish
// returns an error that names the partial file.
func (o *outputFile) finish(complete bool) error {
	closeOnce := sync.OnceValue(o.Close)
	err := o.Sync()
	if err == nil && !platform.CanRenameOpenFile {
		// This releases the lock early, but the rename fails if another writer has the file open.
		err = closeOnce()
	}
	if err == nil && complete {
		err = MustBeNew(o.name)
	}

	if err == nil && complete {
		if err = vfs.OS.Rename(o.partial, o.name); err == nil {
			SyncDir(filepath.Dir(o.name))
			return closeOnce()
		}
	}

	if err = errors.Join(err, closeOnce()); err != nil {
		return fmt.Errorf("the output so far is in %s: %w", o.partial, err)
	}
	return fmt.Errorf("the output so far is in %s", o.partial)
}

// SyncDir syncs a directory. It ignores all errors, because some file systems do not support that.
func SyncDir(name string) { _ = vfs.OS.SyncDir(name) }
