package backup

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// chunkBytes are asked for by one request.
const chunkBytes = 8 << 20

// Restore writes the database of a part into dir. dir must be empty, not exist, or contain an
// interrupted restore of the same part. p may come from [List], and show may be nil.
//
// CURRENT is put in place last, after all files are verified and durable. Until then, opening dir
// fails with [lsm.ErrRestoring]. SSTables that were corrupt when they were backed up are restored
// unchanged.
func Restore(ctx context.Context, s tier.Store, p *Part, dir string, progress *Progress) error {
	progress = cmp.Or(progress, new(Progress))
	p, err := p.withFiles(ctx, s)
	if err != nil {
		return err
	}
	unlock, err := beginRestore(ctx, s, p, dir, progress)
	if err != nil {
		return err
	}
	defer unlock.Close()
	err = p.forEachFile(ctx, progress, func(f *File) bool { return f.Name != currentName },
		func(ctx context.Context, f *File) error { return restore(ctx, s, f, dir, progress) })
	if err == nil {
		err = syncDir(dir)
	}
	if err != nil {
		return err
	}
	name := filepath.Join(dir, currentName)
	if err := os.Rename(name+restoringSuffix, name); err != nil {
		return err
	}
	if err := syncDir(dir); err != nil {
		return err
	}
	err = os.Remove(filepath.Join(dir, restoreName)) // it has no use beside CURRENT
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return syncDir(filepath.Dir(dir))
}

// begin makes a directory known as one that is being restored, and locks it: a node may go on with
// what a Prepare has begun. The caller ends the lock.
func beginRestore(ctx context.Context, s tier.Store, p *Part, dir string, progress *Progress) (
	unlock io.Closer, err error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	if err := checkTarget(p, dir); err != nil { // before a lock is left where it does not belong
		return nil, err
	}
	i := slices.IndexFunc(p.Files, func(f File) bool { return f.Name == currentName })
	if i < 0 {
		return nil, errors.New("the backup has no " + currentName)
	}
	lock, err := vfs.OS.Lock(filepath.Join(dir, lockName))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", dir, err)
	}
	if err = checkTarget(p, dir); err == nil {
		err = markRestoring(dir)
	}
	if err == nil {
		err = retryOnDamage(progress, func(progress *Progress) error {
			return replaceFile(filepath.Join(dir, lsm.RestoringName), func(w io.Writer) error {
				return fetch(ctx, s, &p.Files[i], w, progress)
			})
		})
	}
	if err != nil {
		_ = lock.Close()
		return nil, err
	}
	progress.Total.Add(p.Files[i].Bytes)
	return lock, nil
}

const (
	currentName = "CURRENT"
	lockName    = "LOCK"

	// restoringSuffix is that of a file which is not whole. With it CURRENT is lsm.RestoringName.
	restoringSuffix = ".restoring"
)

// each calls do for every file that is wanted, some at a time.
func (p *Part) forEachFile(ctx context.Context, progress *Progress, wanted func(*File) bool,
	do func(context.Context, *File) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxTransfers)
	for i := range p.Files {
		if wanted(&p.Files[i]) {
			progress.Total.Add(p.Files[i].Bytes)
		}
	}
	for i := range p.Files {
		if wanted(&p.Files[i]) {
			group.Go(func() error { return do(ctx, &p.Files[i]) })
		}
	}
	return group.Wait()
}

func anyFile(*File) bool { return true }

// checkTarget refuses a directory with anything that is not of this part.
func checkTarget(p *Part, dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	if err := checkUnfinished(p, dir); err != nil {
		return err
	}
	ours := map[string]bool{"tls": true, "lost+found": true, lockName: true, restoreName: true,
		restoreName + tempSuffix: true, lsm.RestoringName + tempSuffix: true}
	for _, f := range p.Files {
		ours[f.Name], ours[f.Name+restoringSuffix] = true, true
	}
	isBegun := slices.ContainsFunc(entries, func(e os.DirEntry) bool {
		return e.Name() == lsm.RestoringName
	})
	for _, e := range entries {
		if isBegun && !ours[e.Name()] {
			return fmt.Errorf("%s contains files from an interrupted restore of another backup, "+
				"such as %s; resume that restore or use a new directory", dir, e.Name())
		}
		if !ours[e.Name()] || e.Name() == currentName {
			return fmt.Errorf("%s is not empty (it contains %s); use a new directory",
				dir, e.Name())
		}
	}
	return nil
}

// checkUnfinished refuses a directory that a Prepare of another part has made, or that a node goes
// on with.
func checkUnfinished(p *Part, dir string) error {
	u, err := Resume(dir)
	if err != nil || u == nil {
		return err
	}
	if u.Part.Sum != p.Sum || !u.Part.Moment.Equal(p.Moment) || u.Part.Node != p.Node {
		return fmt.Errorf("%s is being restored from another backup (node %s at %s); resume that "+
			"restore or use a new directory", dir, u.Part.Node,
			u.Part.Moment.Format(time.RFC3339))
	}
	i := slices.IndexFunc(p.Files, func(f File) bool { return f.Name == currentName })
	if i >= 0 && !fileMatches(filepath.Join(dir, lsm.RestoringName), &p.Files[i]) {
		return fmt.Errorf("a node has already started serving from %s; start that node to finish "+
			"the restore, or use a new directory", dir)
	}
	return nil
}

// restore writes one file, unless it is there already.
func restore(ctx context.Context, s tier.Store, f *File, dir string, progress *Progress) error {
	if f.Name != filepath.Base(f.Name) || strings.HasPrefix(f.Name, ".") {
		return fmt.Errorf("the backup contains an invalid file name %q", f.Name)
	}
	if f.Object == "" {
		return nil // it could not be read when the backup was made
	}
	name := filepath.Join(dir, f.Name)
	if fileMatches(name, f) {
		progress.Done.Add(f.Bytes)
		return nil
	}
	if err := download(ctx, s, f, dir, progress); err != nil {
		return err
	}
	return os.Rename(name+restoringSuffix, name)
}

// write writes a file under the name of one that is not whole.
func download(ctx context.Context, s tier.Store, f *File, dir string, progress *Progress) error {
	return retryOnDamage(progress, func(progress *Progress) error {
		return writeFile(filepath.Join(dir, f.Name+restoringSuffix), func(w io.Writer) error {
			return fetch(ctx, s, f, w, progress)
		})
	})
}

// mark has the engine know a directory as one that is being restored.
func markRestoring(dir string) error {
	name := filepath.Join(dir, lsm.RestoringName)
	if _, err := os.Stat(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return errors.Join(writeFile(name, func(io.Writer) error { return nil }), syncDir(dir))
}

// tempSuffix is that of the next content of a file.
const tempSuffix = ".tmp"

// replace gives a file another content, all of it or none.
func replaceFile(name string, fill func(io.Writer) error) error {
	err := writeFile(name+tempSuffix, fill)
	if err == nil {
		err = os.Rename(name+tempSuffix, name)
	}
	return errors.Join(err, syncDir(filepath.Dir(name)))
}

// writeFile makes a file durable.
func writeFile(name string, fill func(io.Writer) error) error {
	file, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o644)
	if err != nil {
		return err
	}
	if err = fill(file); err == nil {
		err = file.Sync()
	}
	return errors.Join(err, file.Close())
}

// isThere reports whether an earlier Restore has written the file.
func fileMatches(name string, f *File) bool {
	file, err := os.Open(name)
	if err != nil {
		return false
	}
	defer file.Close()
	hash := sha256.New()
	n, err := io.Copy(hash, file)
	return err == nil && n == f.Bytes && hex.EncodeToString(hash.Sum(nil)) == f.Sum
}

const (
	reasonChecksum = "the object does not match its checksum"
	reasonMissing  = "the object is missing"
)

// damageError says that the store has something else than was written.
type damageError struct {
	file   *File
	reason string
}

func (e *damageError) Error() string {
	return fmt.Sprintf("the backup is corrupt: %s (%s): %s", e.file.Name, e.file.Object, e.reason)
}

// twice does a fetch again that has found damage: it may have been one answer that was wrong. What
// is done again is not shown.
func retryOnDamage(progress *Progress, do func(*Progress) error) error {
	err := do(progress)
	if _, isDamage := errors.AsType[*damageError](err); isDamage {
		err = do(new(Progress))
	}
	return err
}

// fetch writes a file of a part to w. It fails with *damageError if that is not what was saved.
func fetch(ctx context.Context, s tier.Store, f *File, w io.Writer, progress *Progress) error {
	if f.Object == "" {
		return &damageError{f, "the file was unreadable when the backup was taken"}
	}
	hash := sha256.New()
	buf := make([]byte, min(f.Bytes, chunkBytes))
	for off := int64(0); off < f.Bytes; off += int64(len(buf)) {
		buf = buf[:min(f.Bytes-off, int64(len(buf)))]
		if err := asDamage(f, readAt(ctx, s, f.Object, buf, off)); err != nil {
			return err
		}
		_, _ = hash.Write(buf) // never fails
		if _, err := w.Write(buf); err != nil {
			return err
		}
		progress.Done.Add(int64(len(buf)))
	}
	if hex.EncodeToString(hash.Sum(nil)) != f.Sum {
		return &damageError{f, reasonChecksum}
	}
	return nil
}

// damageOf makes damage of an answer which says that the object is not what it was.
func asDamage(f *File, err error) error {
	switch {
	case errors.Is(err, tier.ErrNotFound):
		return &damageError{f, reasonMissing}
	case errors.Is(err, io.ErrUnexpectedEOF) && !errors.Is(err, tier.ErrAway):
		return &damageError{f, "the object is truncated"}
	}
	return err
}

func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
