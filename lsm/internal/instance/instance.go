// Package instance tells a data directory from its copies, which have the same database ID.
//
// An instance is a directory in which a database has been opened for writing. It is identified by
// its lock file, which the first open creates and nothing ever replaces. A copy, whether a restore
// or cp has made it, has another lock file. Renaming the directory keeps the instance.
//
// A checkpoint has no lock file until it is opened. Until then it holds nothing but the data of its
// source, whose instance the file [OriginName] records.
package instance

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// OriginName is the file that marks a directory as a checkpoint or a restored backup.
const OriginName = "ORIGIN"

// originFormat is the contents of that file: Instance.ID, and Instance.Since in Unix seconds.
const originFormat = "kvd-origin %q %d\n"

// Instance identifies a data directory. The zero value is an unknown one.
type Instance struct {
	ID string
	// Since is when the directory was created. It is zero if the directory is known to be a copy.
	Since time.Time
}

// Of returns the instance whose data dir holds.
func Of(dir string) (Instance, error) {
	origin, isCopy, err := readOrigin(dir)
	if err != nil {
		return Instance{}, err
	}

	lock := filepath.Join(dir, datadir.LockName)
	inode, err := vfs.StatInode(vfs.OS, lock)
	if errors.Is(err, fs.ErrNotExist) {
		return origin, nil
	}
	if err != nil {
		return Instance{}, err
	}

	// The inode number alone is not enough: file systems reuse it, and count alike on all machines.
	created, err := creationTime(lock)
	if err != nil {
		return Instance{}, err
	}
	own := Instance{ID: fmt.Sprintf("%x-%x", inode.ID, created.UnixNano())}
	if !isCopy {
		own.Since = created
	}
	return own, nil
}

// MarkCopy records that dir is a copy of origin, which may be unknown. It does not sync dir.
func MarkCopy(dir string, origin Instance) error {
	f, err := vfs.OS.Create(filepath.Join(dir, OriginName))
	if err != nil {
		return err
	}
	_, err = f.WriteAt(fmt.Appendf(nil, originFormat, origin.ID, origin.Since.Unix()), 0)
	return errors.Join(err, f.Sync(), f.Close())
}

func readOrigin(dir string) (origin Instance, isCopy bool, err error) {
	text, err := datadir.ReadSmall(vfs.OS, filepath.Join(dir, OriginName))
	if errors.Is(err, fs.ErrNotExist) {
		return origin, false, nil
	}
	if err != nil {
		return origin, false, err
	}

	var since int64
	if _, err := fmt.Sscanf(text, originFormat, &origin.ID, &since); err != nil {
		return Instance{}, false, nil // the file belongs to another program
	}
	origin.Since = time.Unix(since, 0)
	return origin, true, nil
}

// modificationTime is the creation time of a lock file, because nothing writes to it. Unlike a
// birth time, it can be carried over to a copy. Some file systems store only whole seconds.
func modificationTime(name string) (time.Time, error) {
	info, err := os.Stat(name)
	if err != nil {
		return time.Time{}, err
	}
	return info.ModTime().Truncate(time.Second), nil
}
