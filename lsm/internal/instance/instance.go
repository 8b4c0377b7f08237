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
	"strings"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// OriginName is the file that marks a directory as a checkpoint or a restored backup.
const OriginName = "ORIGIN"

// That file has two lines, with the fields of an Instance and of a Copy. Times are Unix seconds.
const (
	originFormat = "kvd-origin %q %d %q\n"
	copyFormat   = "taken %d parts %d\n"
)

// Copy describes the checkpoint or the backup from which a directory was made.
type Copy struct {
	Taken time.Time // when it was taken; for a backup, its timestamp
	Parts int       // the number of nodes in the backup; 0 for a checkpoint
}

// Instance identifies a data directory. The zero value is an unknown one.
type Instance struct {
	ID string
	// Since is when the directory was created. It is zero if the directory is known to be a copy.
	Since time.Time
	// Dir is the directory. It is empty if a checkpoint's source is no longer where it was.
	Dir string
}

// Of returns the instance whose data dir holds.
func Of(dir string) (Instance, error) {
	origin, isCopy, err := readOrigin(dir)
	if err != nil {
		return Instance{}, err
	}

	id, created, err := identifyLock(dir)
	if errors.Is(err, fs.ErrNotExist) {
		if id, _, _ := identifyLock(origin.Dir); id != origin.ID {
			origin.Dir = ""
		}
		return origin, nil
	}

	own := Instance{ID: id, Dir: dir}
	if !isCopy {
		own.Since = created
	}
	return own, err
}

func identifyLock(dir string) (id string, created time.Time, err error) {
	lock := filepath.Join(dir, datadir.LockName)
	inode, err := vfs.StatInode(vfs.OS, lock)
	if err != nil {
		return "", created, err
	}

	// The inode number alone is not enough: file systems reuse it, and count alike on all machines.
	created, err = creationTime(lock)
	return fmt.Sprintf("%x-%x", inode.ID, created.UnixNano()), created, err
}

// MarkCopy records that dir is a copy of origin, which may be unknown. It does not sync dir.
func MarkCopy(fsys vfs.FS, dir string, origin Instance, c Copy) error {
	f, err := fsys.Create(filepath.Join(dir, OriginName))
	if err != nil {
		return err
	}
	text := fmt.Appendf(nil, originFormat, origin.ID, origin.Since.Unix(), origin.Dir)
	text = fmt.Appendf(text, copyFormat, c.Taken.Unix(), c.Parts)
	_, err = f.WriteAt(text, 0)
	return errors.Join(err, f.Sync(), f.Close())
}

// CopyOf returns what dir was made from. isCopy is false if it has no file [OriginName], and c is
// zero if that file is damaged.
func CopyOf(dir string) (c Copy, isCopy bool, err error) {
	text, err := os.ReadFile(filepath.Join(dir, OriginName))
	if errors.Is(err, fs.ErrNotExist) {
		return c, false, nil
	}
	return parseCopy(string(text)), err == nil, err
}

func parseCopy(text string) (c Copy) {
	_, line, _ := strings.Cut(text, "\n") // the first line has only quoted strings
	var taken int64
	if _, err := fmt.Sscanf(line, copyFormat, &taken, &c.Parts); err != nil || c.Parts < 0 {
		return Copy{}
	}
	c.Taken = time.Unix(taken, 0)
	return c
}

func readOrigin(dir string) (origin Instance, isCopy bool, err error) {
	text, err := os.ReadFile(filepath.Join(dir, OriginName))
	if errors.Is(err, fs.ErrNotExist) {
		return origin, false, nil
	}
	if err != nil {
		return origin, false, err
	}

	var since int64
	_, err = fmt.Sscanf(string(text), originFormat, &origin.ID, &since, &origin.Dir)
	if err != nil {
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
