package lsm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/instance"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/opened"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// Checkpoint creates an independent copy of the database in dir. The copy contains every write that
// completed before the call and a prefix of the concurrent writes. It is durable when Checkpoint
// returns.
//
// dir must be empty or not exist. SSTables are shared through hard links, which makes a checkpoint
// cheap. They are copied instead if dir is on another file system or bind mount, or if hard links
// are not supported or not permitted. Reads, writes, flushes and compactions continue meanwhile.
// Checkpoint fails with an error that wraps [syscall.ENOSPC] if the copy would leave less free
// space than a fifth of its size or 1 GiB, whichever is larger, up to a tenth of the disk. A
// database whose own disk is full can be checkpointed to another disk.
//
// Remote SSTables stay in the object store, and only hard links keep the database from deleting
// their objects. If there are remote SSTables, Checkpoint therefore fails instead of copying.
func (db *DB) Checkpoint(dir string) error {
	return db.CheckpointContext(context.Background(), dir)
}

// CheckpointContext is like [DB.Checkpoint], but stops linking and copying SSTables once ctx is
// done. It then removes what it has created and returns an error that wraps ctx.Err().
func (db *DB) CheckpointContext(ctx context.Context, dir string) error {
	flushErr := db.Flush()
	if flushErr != nil && !errors.Is(flushErr, ErrDiskFull) {
		return flushErr
	}
	if err := db.beginCall(); err != nil {
		return err
	}
	defer db.endCall()

	// s is a read state: the memtables and SSTables at one moment, which it keeps from being freed.
	// After a successful flush, the SSTables suffice. If the disk had no space for the flush, the
	// checkpoint also gets the memtables up to last, as SSTables of its own.
	s, last, _ := db.acquireView()
	defer db.releaseState(s)
	if flushErr == nil {
		last = s.flushed()
	}
	if fixed, ok := ctx.Value(checkpointFixedKey{}).(func()); ok {
		fixed()
	}

	// While a restore has left SSTables in the backup, a checkpoint would lack them; see
	// restore.go.
	err := s.checkRestored()
	if err == nil {
		err = db.checkpoint(ctx, dir, s, last)
	}

	// dir may be on the disk of the database. If that is full, so that not even compactions have
	// space, delete the ballast, a file that holds space for this case (see Options.Ballast), and
	// try again.
	if diskFull(err) && db.disk.Measure().CompactionSpace < 0 {
		if isReleased := db.disk.Release(err); isReleased {
			err = db.checkpoint(ctx, dir, s, last)
		}
	}
	if err != nil {
		return fmt.Errorf("create checkpoint in %s: %w", dir, err)
	}
	return nil
}

type checkpointFixedKey struct{}

// OnCheckpointFixed returns a context with which [DB.CheckpointContext] calls fixed as soon as no
// later write can be in the checkpoint. That is before it links or copies any SSTable.
func OnCheckpointFixed(ctx context.Context, fixed func()) context.Context {
	return context.WithValue(ctx, checkpointFixedKey{}, fixed)
}

// checkpoint writes the SSTables of s to dir, and the entries of its memtables up to the sequence
// number last.
func (db *DB) checkpoint(
	ctx context.Context, dir string, s *readState, last sstable.Seq,
) (err error) {
	outside := db.baseFS // unlike db.opts.FS, it is not bound to the data directory
	v := s.version
	if dir, err = datadir.AbsPath(outside, dir); err != nil {
		return err
	}

	err = checkEmpty(outside, dir)
	isNew := errors.Is(err, fs.ErrNotExist)
	if err != nil && !isNew {
		return err
	}
	if err := datadir.MakeDir(outside, dir, db.opts.FS); err != nil {
		return err
	}

	// Take the lock, because another checkpoint may be writing to the same directory.
	fsys, lock, err := datadir.OpenToWrite(outside, dir)
	if err != nil {
		return err
	}
	defer lock.Close()

	if err := checkEmpty(fsys, dir); err != nil {
		return err
	}

	files := checkpointFiles{from: db.opts.FS, to: fsys, dir: dir, closing: db.ctx}
	m := manifest.Writer{FS: fsys, Dir: dir, DirSync: &datadir.Syncer{FS: fsys, Dir: dir},
		Remover: &datadir.Remover{FS: fsys}, Application: db.Hooks().ApplicationID()}
	defer func() {
		_ = fsys.Remove(filepath.Join(dir, datadir.LockName)) // a leftover lock file is harmless
		m.Abandon()
		if err != nil && !m.MayBeCurrent { // keep the files if CURRENT may exist
			for _, name := range files.created {
				_ = fsys.Remove(name) // so that the next try finds the directory empty
			}
			if isNew {
				_ = outside.Remove(dir) // fails if it contains other files
			}
		}
	}()

	if err := files.addAll(ctx, slices.Concat(v.tables[:]...)); err != nil {
		return err
	}

	if d := opened.Find(db); d != nil {
		if err := files.addOrigin(d.Dir); err != nil {
			return err
		}
	}

	added := v.all()
	for _, mem := range append([]*memtable{s.mem}, s.frozen...) {
		// All sequence numbers of a memtable are above its base, so this one has no entry up to
		// last.
		if mem.base >= last {
			continue
		}
		meta, err := files.addMemtable(db, mem, last)
		if err != nil {
			return err
		}
		if meta != nil {
			added = append(added, LevelTable{Meta: meta})
		}
	}

	// The new manifest needs an upper bound of all sequence numbers that have been flushed. The
	// SSTables cannot provide it, because compactions zero the numbers in the bottom level.
	db.installing.Lock()
	lastSeq := db.lastSeq
	db.installing.Unlock()

	whole := func() *manifest.Edit {
		return &manifest.Edit{DatabaseID: db.databaseID, NextFile: db.fileNum.Load(),
			Added: added, LastSeq: max(lastSeq, last), Deleted: s.ranges.Within(0, last)}
	}
	// There is no edit to append (nil). The writer starts a new manifest with the whole state.
	return m.Append(nil, whole, db.newFileNum)
}

// checkpointFiles puts the local files of SSTables into the directory of a checkpoint. Writing the
// manifest afterward makes their names durable.
type checkpointFiles struct {
	from, to vfs.FS
	dir      string
	closing  context.Context // canceled by DB.Close

	total, remaining int64    // bytes of all files, and of those that have not been added yet
	created          []string // includes a partial copy
	buffer           []byte
}

const checkpointCopyBytes = 1 << 20

// addAll adds the remote SSTables first, so that nothing is copied if they cannot be linked.
func (c *checkpointFiles) addAll(ctx context.Context, tables []*table) error {
	var remote, local []*table
	for _, t := range tables {
		c.total += t.fileBytes()
		if t.meta.IsRemote() {
			remote = append(remote, t)
		} else {
			local = append(local, t)
		}
	}

	c.remaining = c.total
	for _, t := range append(remote, local...) {
		if err := c.add(ctx, t); err != nil {
			return err
		}
		c.remaining -= t.fileBytes()
	}
	return nil
}

// addOrigin records the directory of the database, to which a backup of the checkpoint belongs.
func (c *checkpointFiles) addOrigin(dir string) error {
	origin, err := instance.Of(dir)
	if err != nil {
		return err
	}
	c.created = append(c.created, filepath.Join(c.dir, instance.OriginName))
	return instance.MarkCopy(c.to, c.dir, origin, instance.Copy{Taken: time.Now()})
}

// addMemtable writes the entries of m up to last to an SSTable. It returns nil if there are none.
func (c *checkpointFiles) addMemtable(db *DB, m *memtable, last sstable.Seq) (
	_ *sstable.Meta, err error,
) {
	it := m.newIter(db.sortMemtable(m, last, nil))
	ok := it.First()
	for ok && it.Key().Seq() > last {
		ok = it.Next()
	}
	if !ok {
		return nil, nil
	}

	num := db.newFileNum()
	c.created = append(c.created, datadir.TableName(c.dir, num))
	file, err := c.to.Create(datadir.TableName(c.dir, num))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	// The SSTable has the format of level 0, like that of a flush.
	w := sstable.NewWriter(&tableFile{file: file}, db.tableOptions(num, 0))
	for ; ok && err == nil; ok = it.Next() {
		switch k := it.Key(); {
		case k.Seq() > last:
			// The write is newer than the checkpoint.
		case k.Kind() == sstable.KindDelete:
			// A memtable stores a range deletion as the deletion of its first key, with the upper
			// bound as the value. The checkpoint records the range in its manifest instead.
			err = w.Add(k, nil)
		default:
			err = w.Add(k, it.Value())
		}
	}

	meta, err := w.Finish() // also returns the error of Add
	if err != nil {
		return nil, err
	}
	return &meta, file.Sync()
}

// interrupted returns an error once the database is closing or ctx is done.
func (c *checkpointFiles) interrupted(ctx context.Context) error {
	if c.closing.Err() != nil {
		return ErrClosed
	}
	return ctx.Err()
}

// add links or copies the file of t.
func (c *checkpointFiles) add(ctx context.Context, t *table) error {
	if err := c.interrupted(ctx); err != nil {
		return err
	}

	name := datadir.LocalName(c.dir, t.meta)
	err := vfs.Link(c.from, t.name, c.to, name)
	if err == nil {
		c.created = append(c.created, name)
	}
	// Fall back to a copy only if the file system has refused the link.
	if !datadir.IsRefused(err) {
		return err
	}
	// The database keeps the object of a remote SSTable for a checkpoint only while the local part,
	// the tail file, has a second link. A copy would not protect the object; see isCheckpointed.
	if t.meta.IsRemote() {
		return fmt.Errorf("remote SSTables require hard links, which keep their objects from "+
			"being deleted; use a directory on the same mount as the database, on a file system "+
			"that allows hard links: %w", err)
	}

	if err := c.checkSpace(); err != nil {
		return err
	}
	if err := c.copy(ctx, t.name, name); err != nil {
		return fmt.Errorf("copy %s: %w", t.name, err)
	}
	return nil
}

// checkSpace fails if copying the remaining files would leave too little space for the writes and
// compactions of the database, which may be on the same disk. It runs before every file, because
// they keep using space during the copy.
func (c *checkpointFiles) checkSpace() error {
	used, capacity, err := vfs.Usage(c.to, c.dir)
	if err != nil || capacity == 0 { // usage is unknown
		return nil
	}
	margin := min(max(c.total/5, 1<<30), capacity/10)
	if free := capacity - used; free < c.remaining+margin {
		return fmt.Errorf("without hard links the SSTables must be copied, which needs %d bytes "+
			"and a margin of %d, but %d are free: %w", c.remaining, margin, free, syscall.ENOSPC)
	}
	return nil
}

// copy copies a file and syncs the copy. Like a link, it preserves any corruption.
func (c *checkpointFiles) copy(ctx context.Context, from, to string) error {
	src, size, err := datadir.OpenSized(c.from, from)
	if err != nil {
		return err
	}
	defer src.Close()

	c.created = append(c.created, to)
	dst, err := c.to.Create(to)
	if err != nil {
		return err
	}

	for off := int64(0); off < size && err == nil; off += checkpointCopyBytes {
		n := min(size-off, checkpointCopyBytes)
		c.buffer = slices.Grow(c.buffer[:0], int(n))[:n]
		if err = c.interrupted(ctx); err != nil {
			break
		}
		if _, err = io.ReadFull(io.NewSectionReader(src, off, n), c.buffer); err == nil {
			_, err = dst.WriteAt(c.buffer, off)
		}
	}

	if err == nil {
		err = dst.Sync()
	}
	return errors.Join(err, dst.Close())
}

// checkEmpty fails if dir does not exist or contains anything other than the engine's lock file,
// which is empty.
func checkEmpty(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	isOther := func(name string) bool {
		if name != datadir.LockName {
			return true
		}
		size, _ := fsys.Size(filepath.Join(dir, name)) // taking the lock reports any error
		return size > 0
	}
	if err == nil && slices.ContainsFunc(names, isOther) {
		return fmt.Errorf("%w: the directory is not empty", fs.ErrExist)
	}
	return err
}
