package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"slices"

	"kvd/lsm"
	"kvd/lsm/internal/filelock"
	"kvd/lsm/internal/opened"
	"kvd/lsm/internal/pacing"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// source is the directory that a Save reads. It is never written to.
type source struct {
	dir     string
	layout  *lsm.Layout // layout of dir
	locks   []*os.File  // open for their locks
	unlocks []func()

	// A backup stores remote SSTables as ordinary files, so it needs a different manifest from the
	// one in dir. localize builds that manifest in memory.
	saved   *lsm.Layout // layout of the backup
	savedFS vfs.FS      // holds the manifest and CURRENT of saved
	tier    tier.Store
	remote  map[string]lsm.Elsewhere // remote SSTables, by file name
}

// openSource locks dir against writers and checks that it holds a consistent database.
func openSource(dir string, objects tier.Store) (_ *source, err error) {
	dir, err = filepath.Abs(dir)
	if err != nil {
		return nil, err
	}

	s := &source{dir: dir, tier: objects, savedFS: vfs.OS}
	defer func() {
		if err != nil {
			s.close()
		}
	}()

	isReader := opened.IsReadOnly(dir) // this process has it open, and only for reading
	isLocked := s.lock()               // another open database holds the exclusive lock
	s.layout, err = lsm.InspectLayout(vfs.OS, dir)

	// If the lock is held, find out whether by a writer. A writer starts a WAL segment when it
	// opens the database (LogSegment), and records the end of the WAL when it closes it (LogEnd).
	// In any other state, the holder of the lock can only be a reader.
	mayHaveWriter := err != nil || (s.layout.LogSegment != 0 && s.layout.LogEnd == 0)
	if isLocked && !isReader && mayHaveWriter {
		return nil, fmt.Errorf("cannot back up %s: it is open for writing (use SaveDB, or save a "+
			"checkpoint): %w", dir, lsm.ErrLocked)
	}

	if err == nil {
		err = s.localize()
	}

	// checkLog opens the database, which is unnecessary if this process has it open already.
	if err == nil && !isReader {
		err = s.checkLog()
	}
	return s, err
}

// lock takes shared locks on the directory and the LOCK file, which the engine locks exclusively.
// It reports whether either is already held exclusively. It creates no file. On file systems
// without working locks, checkUnchanged still detects a writer.
func (s *source) lock() (isHeld bool) {
	for _, name := range []string{s.dir, filepath.Join(s.dir, lockName)} {
		f, err := os.Open(name)
		if err != nil {
			continue
		}
		s.locks = append(s.locks, f)
		unlock, err := filelock.Shared(f)
		if err == nil {
			s.unlocks = append(s.unlocks, unlock)
		}
		isHeld = isHeld || errors.Is(err, filelock.ErrHeld)
	}
	return isHeld
}

func (s *source) close() {
	for _, unlock := range s.unlocks {
		unlock()
	}
	s.unlocks = nil
	for _, f := range s.locks {
		_ = f.Close() // it was only read
	}
}

// checkUnchanged fails if a writer has used the directory since openSource. Opening a database for
// writing starts a new manifest.
func (s *source) checkUnchanged() error {
	now, err := lsm.InspectLayout(vfs.OS, s.dir)
	if err == nil && (now.Manifest != s.layout.Manifest || now.Edits != s.layout.Edits) {
		return fmt.Errorf("%s changed during the backup (use SaveDB, or save a checkpoint): %w",
			s.dir, lsm.ErrLocked)
	}
	return err
}

// checkLog fails if the WAL is missing or corrupt, because the restored database would not open.
func (s *source) checkLog() error {
	if s.layout.LogSegment == 0 && len(s.layout.Logs) == 0 {
		return nil // a checkpoint
	}

	db, err := lsm.Open(s.dir, lsm.Options{FS: noLockFS{vfs.OS}, ReadOnly: true, CacheBytes: -1,
		Tier: lsm.Tier{Store: s.tier}})
	corrupt, ok := errors.AsType[*lsm.CorruptError](err)
	if ok && s.layout.Table(corrupt.File) != nil {
		return nil // a corrupt SSTable is saved and reported
	}
	if err != nil {
		return fmt.Errorf("cannot back up %s: it is not a consistent database: %w", s.dir, err)
	}
	return db.Close()
}

// noLockFS is a file system whose Lock does nothing, for callers that already hold the lock.
type noLockFS struct{ vfs.FS }

func (noLockFS) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }

// localize sets s.saved. If the database has remote SSTables, it copies the manifest into memory
// and rewrites the copy so that it lists them as local files.
func (s *source) localize() error {
	s.saved = s.layout
	isRemote := func(t lsm.LevelTable) bool { return t.Meta.IsRemote() }
	if !slices.ContainsFunc(s.layout.Tables, isRemote) {
		return nil
	}
	if s.tier == nil {
		return fmt.Errorf("cannot back up %s: it has SSTables in an object store; set "+
			"Source.Tier to that store", s.dir)
	}

	const dir = "saved"
	s.savedFS = vfs.NewMem()
	s.remote = map[string]lsm.Elsewhere{}
	err := s.savedFS.MkdirAll(dir)
	for _, name := range []string{filepath.Base(s.layout.Manifest), currentName} {
		if err == nil {
			err = copyFile(filepath.Join(s.dir, name), s.savedFS, filepath.Join(dir, name))
		}
	}

	if err != nil {
		return err
	}

	tables, err := lsm.Localize(s.savedFS, dir)
	if err != nil {
		return err
	}

	for _, t := range tables {
		s.remote[t.File] = t
	}
	s.saved, err = lsm.InspectLayout(s.savedFS, dir)
	return err
}

func copyFile(from string, fsys vfs.FS, to string) error {
	data, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	f, err := fsys.Create(to)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(data, 0)
	return errors.Join(err, f.Close())
}

// files lists the database's SSTables, WAL segments, manifest and CURRENT, without their hashes.
func (s *source) files() (all []File, err error) {
	for _, t := range s.saved.Tables {
		m := t.Meta
		all = append(all, File{Name: filepath.Base(s.saved.TableName(t)), Bytes: int64(m.Bytes),
			UID: fmt.Sprintf("%016x", m.UID), From: m.Smallest.User, To: m.Largest.User,
			Entries: m.Entries})
	}

	for _, name := range slices.Concat(s.layout.Logs, []string{s.saved.Manifest, currentName}) {
		f := File{Name: filepath.Base(name)}
		fsys, name := s.locate(f.Name)
		f.Bytes, err = fsys.Size(name)
		if err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return all, nil
}

// locate returns the file system and path of a file other than a remote SSTable.
func (s *source) locate(name string) (vfs.FS, string) {
	if name == currentName || name == filepath.Base(s.saved.Manifest) {
		return s.savedFS, filepath.Join(s.saved.Dir, name)
	}
	return vfs.OS, filepath.Join(s.dir, name)
}

// open opens a file of the database. A remote SSTable is first downloaded to a temporary file.
func (s *source) open(ctx context.Context, name string) (vfs.File, error) {
	t, ok := s.remote[name]
	if !ok {
		fsys, name := s.locate(name)
		return fsys.Open(name)
	}

	file, err := s.tempFile()
	if err != nil {
		return nil, err
	}
	if err := s.download(ctx, t, file); err != nil {
		_ = file.Close() // the first error is the one to report
		return nil, fmt.Errorf("fetch remote SSTable %s: %w", name, err)
	}
	return file, nil
}

// tempFile returns an unlinked temporary file, so that a crash leaves nothing behind. It tries the
// parent of s.dir first, because that is usually on the data disk, whereas the system's temporary
// directory may be in memory.
func (s *source) tempFile() (vfs.File, error) {
	f, err := os.CreateTemp(filepath.Dir(s.dir), "backup-table-")
	if err != nil {
		f, err = os.CreateTemp("", "backup-table-")
	}
	if err != nil {
		return nil, err
	}
	if runtime.GOOS != "windows" {
		return unlinkedFile{f}, os.Remove(f.Name())
	}
	// On Windows, a handle from package os prevents the removal, but one from vfs.OS does not.
	file, err := vfs.OS.OpenReadWrite(f.Name())
	_ = f.Close() // nothing was written
	return file, errors.Join(err, vfs.OS.Remove(f.Name()))
}

// unlinkedFile adapts a temporary file to vfs.File.
type unlinkedFile struct{ *os.File }

func (f unlinkedFile) Size() (int64, error) { return f.Seek(0, io.SeekEnd) }

// download copies a remote SSTable from the tier to a local file.
func (s *source) download(ctx context.Context, t lsm.Elsewhere, to io.WriterAt) error {
	buf := make([]byte, min(t.Bytes, chunkBytes))
	for off := int64(0); off < t.Bytes; off += int64(len(buf)) {
		buf = buf[:min(t.Bytes-off, int64(len(buf)))]
		err := withRetry(ctx, func() error {
			err := s.tier.ReadAt(ctx, t.Object, buf, off)
			if errors.Is(err, tier.ErrNotFound) {
				return s.confirmLoss(ctx, t.Object)
			}
			return err
		})

		if err == nil {
			// The copy to the disk is paced like the backup's other I/O. The wait for the object
			// store is not charged; see pacing.Reader.
			fetched := pacing.Reader(ctx, bytes.NewReader(buf))
			_, err = io.Copy(io.NewOffsetWriter(to, off),
				io.NewSectionReader(fetched, 0, int64(len(buf))))
		}

		if err != nil {
			return err
		}
	}

	return nil
}

// lostTableError means that the object of a remote SSTable no longer exists.
type lostTableError struct{ object string }

func (e *lostTableError) Error() string { return "object " + e.object + " is missing" }

// confirmLoss checks an object that the tier reported as missing. It returns *lostTableError only
// if a listing also omits the object and shows other objects of the database. A database always
// keeps at least a marker object in its tier, so an empty listing means the wrong store or an
// unmounted one.
func (s *source) confirmLoss(ctx context.Context, object string) error {
	siblings, err := listOnce(ctx, s.tier, path.Dir(object)+"/")
	switch _, isListed := findObject(siblings, object); {
	case err != nil:
		return err
	case isListed:
		return inconsistent(object)
	case len(siblings) == 0:
		return errors.New("the object store has no objects of this database; check that it is " +
			"the database's tier and that its disk is mounted")
	}
	return &lostTableError{object}
}

// checkTable reads a whole SSTable and describes the corruption that it finds, or returns "".
func (s *source) checkTable(ctx context.Context, name string, file vfs.File) string {
	m := s.saved.Table(name).Meta
	size, err := file.Size()
	if err == nil && size != int64(m.Bytes) {
		return fmt.Sprintf("the file has %d bytes, but the manifest records %d", size, m.Bytes)
	}

	var r *sstable.Reader
	if err == nil {
		id := sstable.ID{Num: m.Num, UID: m.UID}
		r, err = sstable.NewReader(pacing.Reader(ctx, file), size, id, nil)
	}
	if err == nil {
		defer r.Close()
		err = errors.Join(r.Failures(1)...)
	}
	if err != nil {
		return err.Error()
	}
	return ""
}
