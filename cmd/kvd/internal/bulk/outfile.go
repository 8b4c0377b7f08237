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

	"golang.org/x/sys/unix"
)

// outputFile is a new file. It has its name when it is complete; until then it is NAME.partial.
// A second process that wants to write it is refused, and no file of somebody else is replaced.
type outputFile struct {
	*os.File
	name, partial string
}

// createOutput begins a new file. begins is how one starts that an earlier run has left: such a
// NAME.partial is written anew.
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
	if err == nil { // whoever had the lock before may be done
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

// lockOutput refuses a file or a directory that another process writes. The lock ends with f. Where
// a file system has no locks nobody is refused.
func lockOutput(f *os.File, name string) error {
	if unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB) == unix.EWOULDBLOCK {
		return fmt.Errorf("%s is locked by another process; wait for that process to finish, or "+
			"choose another name", name)
	}
	return nil
}

// servesData reports whether a directory below root is the data directory of a running kvd, this
// one included: no place to export to, and an import would read its files while they change.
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
	return unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB) == unix.EWOULDBLOCK
}

// checkLeftover refuses an opened file that no earlier run has left at its name.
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
	ours := opened.Mode().IsRegular() && bytes.HasPrefix([]byte(begins), start[:n])
	if !ours || err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%s already exists and was not left by an earlier run; rename it, or "+
			"choose another output file", name)
	}
	return nil
}

// finish closes the file, and gives it its name if it is complete.
func (o *outputFile) finish(complete bool) error {
	err := o.Sync()
	if err == nil && complete {
		err = MustBeNew(o.name)
	}
	if err == nil && complete {
		if err = os.Rename(o.partial, o.name); err == nil {
			SyncDir(filepath.Dir(o.name))
			return o.Close()
		}
	}
	if err = errors.Join(err, o.Close()); err != nil {
		return fmt.Errorf("the output so far is in %s: %w", o.partial, err)
	}
	return fmt.Errorf("the output so far is in %s", o.partial)
}

// SyncDir makes the names in a directory durable, where the file system can.
func SyncDir(name string) {
	if d, err := os.Open(name); err == nil {
		_ = d.Sync()
		_ = d.Close()
	}
}
