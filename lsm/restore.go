package lsm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// RestoreSource is the backup from which a directory is being restored. A database opened with a
// RestoreSource serves requests before its SSTables are local. It reads missing SSTables directly
// from the backup and downloads them in the background, starting with those that are being read.
//
// Until all SSTables are local, CURRENT is named [RestoringName], which prevents the directory from
// being opened without the backup. The manifest does not record which SSTables have been
// downloaded. An SSTable whose file is missing is read from the backup.
//
// All methods except Done may be called concurrently. If the source also has a method
// AwaitReaders(context.Context), background downloads start only after that method returns.
type RestoreSource interface {
	// Bytes returns the total size of the SSTables in the backup.
	Bytes() int64

	// ReadAt fills p from an SSTable, starting at off. file is the base name of the SSTable. ReadAt
	// fails with [ErrTierAway] while the backup is unreachable.
	ReadAt(ctx context.Context, file string, p []byte, off int64) error

	// Fetch writes a whole SSTable to w. It fails with a [*CorruptError] if the data differs from
	// what was backed up.
	Fetch(ctx context.Context, file string, w io.Writer) error

	// Done is called when the database no longer needs the backup.
	Done() error
}

// RestoreMetrics reports the progress of a restore that runs while the database serves requests.
type RestoreMetrics struct {
	Tables int    // SSTables not yet downloaded
	Bytes  uint64 // size of the SSTables not yet downloaded
	Total  uint64 // size of all SSTables in the backup
	Failed int    // SSTables, included in Tables, that are corrupt or missing in the backup
	Error  string // error of the last download; empty if it succeeded
}

// restorer is the work on a directory that is being restored.
type restorer struct {
	db *DB

	source RestoreSource
	cache  *remote.Cache // of its tables

	mu     sync.Mutex
	failed map[uint64]error // damaged in the backup
	tried  map[uint64]bool  // by the round under way
	err    error            // of the last fetch

	inFlightBytes atomic.Int64 // bytes of the tables that are being fetched
}

const (
	fetchers = 4 // tables that are fetched at a time

	// After a fetch has failed, the next one waits from fetchPauseMin on, twice as long each time.
	fetchPauseMin = 100 * time.Millisecond
	fetchPauseMax = 30 * time.Second

	// corruptRetryPause is how long tables are left alone that are damaged in the backup: somebody
	// may mend it.
	corruptRetryPause = 10 * time.Minute
)

// inBackup reports whether a restore has not fetched the table yet.
func (t *table) inBackup() bool { return t.meta.Object.Owner == datadir.BackupOwner }

// currentManifest returns the manifest in force, and whether a restore is to go on.
func (db *DB) currentManifest() (num uint64, restoring bool, err error) {
	num, err = datadir.ReadCurrent(db.opts.FS, db.dir)
	if !errors.Is(err, ErrRestoring) {
		return num, false, err
	}
	num, err = datadir.ReadRestoring(db.opts.FS, db.dir)
	return num, true, err
}

// open prepares reads in the backup.
func (rs *restorer) open() (err error) {
	rs.db.manifest.Restoring = true
	rs.source, rs.failed, rs.tried = rs.db.opts.Restore, map[uint64]error{}, map[uint64]bool{}
	rs.cache, err = remote.NewCache(rs.db.ctx, rs.db.opts.FS, rs.db.dir, rs.source,
		rs.db.opts.Tier.CacheBytes,
		rs.db.opts.ReadOnly)
	return err
}

// initInBackup makes t a table that is still in the backup.
func (rs *restorer) initInBackup(t *table) {
	t.meta.Object = sstable.ObjectID{Owner: datadir.BackupOwner, Number: t.meta.Num}
	// What its filter and index take in memory is known when it is open; this is the usual part.
	t.remote = &remoteTable{object: filepath.Base(t.name), bytes: int64(t.meta.Bytes / 64)}
}

// backupFile is a table in the backup.
type backupFile struct{ t *table }

// ReadAt implements io.ReaderAt.
func (f backupFile) ReadAt(p []byte, off int64) (int, error) {
	t := f.t
	if len(p) < remote.BulkBytes {
		t.remote.fetched.Add(uint64(len(p)))
	}
	err := t.db.restore.cache.ReadAt(t.meta.Object, t.remote.object, int64(t.meta.Bytes), p, off,
		t.remote.isScanned())
	if err != nil {
		return 0, err
	}
	return len(p), nil
}

func (t *table) openInBackup() (*sstable.Reader, error) {
	id := sstable.ID{Num: t.meta.Num, UID: t.meta.UID}
	r, err := sstable.NewReader(backupFile{t}, int64(t.meta.Bytes), id, t.db.cache)
	return r, datadir.WithFile(err, t.name)
}

// loop fetches what is still in the backup.
func (rs *restorer) loop() {
	defer rs.db.loops.Done()
	pause := fetchPauseMin
	if s, ok := rs.source.(interface{ AwaitReaders(context.Context) }); ok {
		s.AwaitReaders(rs.db.ctx)
	}
	for {
		err := rs.fetchTables()
		left := rs.tablesInBackup()
		if err == nil && len(left) == 0 {
			if err = rs.finish(); err == nil {
				return
			}
		}
		if rs.db.ctx.Err() != nil {
			return
		}
		rs.mu.Lock()
		if err != nil && rs.err == nil {
			rs.db.log.Warn("cannot fetch SSTables from the backup; retrying", "error", err)
		}
		rs.err = err
		isStuck := err == nil && !slices.ContainsFunc(left, func(t *table) bool {
			return rs.failed[t.meta.Num] == nil
		})
		rs.mu.Unlock()
		switch {
		case isStuck:
			pause = corruptRetryPause
		case err == nil: // compactions have the others
			pause = fetchPauseMin
		default:
			pause = min(2*pause, fetchPauseMax)
		}
		select {
		case <-rs.db.done:
			return
		case <-time.After(pause):
		}
		if isStuck {
			rs.mu.Lock()
			clear(rs.failed)
			rs.mu.Unlock()
		}
	}
}

// tablesInBackup returns the tables that are still there, those of the upper levels first.
func (rs *restorer) tablesInBackup() []*table { return rs.db.tablesWhere((*table).inBackup) }

// fetchTables tries to fetch all tables that no compaction has, each once. It returns the first
// error that is not damage, and ends early when that would meet every other table as well.
func (rs *restorer) fetchTables() error {
	clear(rs.tried)
	var first error
	var group sync.WaitGroup
	for range fetchers {
		group.Go(func() {
			for rs.db.ctx.Err() == nil {
				t, level, free := rs.claimInBackup()
				if t == nil {
					return
				}
				err := rs.fetchTable(t, level)
				if _, ok := errors.AsType[*CorruptError](err); ok {
					err = rs.fetchTable(t, level) // it may have been one answer that was wrong
				}
				if damage, ok := errors.AsType[*CorruptError](err); ok {
					rs.markCorrupt(t, damage)
					err = nil
				}
				free()
				rs.mu.Lock()
				if err == nil {
					rs.err = nil // the backup can be reached again
				}
				first = cmp.Or(first, err)
				isOver := errors.Is(first, ErrTierAway) || diskFull(first) ||
					rs.db.failure.Load() != nil
				rs.mu.Unlock()
				if isOver {
					return
				}
			}
		})
	}
	group.Wait()
	return first
}

// claimInBackup claims the table that is wanted most of those that were not tried. It is nil if
// there is none.
func (rs *restorer) claimInBackup() (t *table, level int, free func()) {
	all := rs.tablesInBackup()
	for {
		t := rs.next(all)
		if t == nil {
			return nil, 0, nil
		}
		// A compaction may have met a wrong answer of the store: the fetch finds out.
		rs.db.clearQuarantine(t)
		if level, free := rs.db.claim(t); free != nil {
			return t, level, free
		}
	}
}

// next returns the table of which most was read, else one of the upper levels, which every read
// looks into. It leaves out those that were tried, and notes that this one is.
func (r *restorer) next(all []*table) (wanted *table) {
	r.mu.Lock()
	defer r.mu.Unlock()
	most := uint64(0)
	for _, t := range all {
		if r.tried[t.meta.Num] || r.failed[t.meta.Num] != nil {
			continue
		}
		if n := t.remote.fetched.Load(); wanted == nil || n > most {
			wanted, most = t, n
		}
	}
	if wanted != nil {
		r.tried[wanted.meta.Num] = true
	}
	return wanted
}

// markCorrupt notes that a table is damaged in the backup.
func (rs *restorer) markCorrupt(t *table, damage *CorruptError) {
	rs.db.log.Error("SSTable in the backup is corrupt; reads of the corrupt data will fail",
		"file", damage.File, "reason", damage.Reason)
	rs.mu.Lock()
	rs.failed[t.meta.Num] = damage
	rs.mu.Unlock()
	rs.db.mu.Lock()
	defer rs.db.mu.Unlock()
	if rs.db.state.Load().has(t) {
		rs.db.quarantined[t.meta.Num] = t.name
	}
}

// fetchTable brings a table from the backup. It has its name when it is whole and durable, so
// that a restart knows which are there. The edit says nothing that the manifest does not say
// already; it has readers go to the file.
func (rs *restorer) fetchTable(t *table, level int) error {
	under := rs.inFlightBytes.Add(int64(t.meta.Bytes))
	defer rs.inFlightBytes.Add(-int64(t.meta.Bytes))
	if err := rs.mayFetch(t, under); err != nil {
		return err
	}
	part, mark := t.name+datadir.RestoringSuffix, rs.db.dirSync.Mark()
	err := rs.fetchTo(part, t)
	if err == nil {
		// Or it might remove the file: it does that of an earlier try.
		err = rs.db.resolveFailedEdits()
	}
	if err == nil {
		err = rs.db.opts.FS.Rename(part, t.name)
	}
	if err == nil {
		err = rs.db.dirSync.Sync(mark)
	}
	if err != nil {
		_ = rs.db.remover.Remove(part) // or at the next Open
		return err
	}
	meta := *t.meta
	meta.Object = sstable.ObjectID{}
	return rs.db.install(&manifest.Edit{
		Added:   []LevelTable{{Level: level, Meta: &meta}},
		Removed: []RemovedTable{{Level: level, Num: meta.Num}},
	}, nil)
}

// mayFetch fails where the table could not be installed, or would take room that writes need: that
// of a memtable. All tables that are fetched at the time have under bytes.
func (rs *restorer) mayFetch(t *table, under int64) error {
	if f := rs.db.failure.Load(); f != nil { // which may be damage, but not of this table
		return fmt.Errorf("fetch %s: %v", filepath.Base(t.name), f.err)
	}
	used, capacity, err := vfs.Usage(rs.db.opts.FS, rs.db.dir)
	if err != nil || capacity == 0 { // nobody knows
		return nil
	}
	if used+under+rs.db.opts.MemtableBytes > capacity {
		return fmt.Errorf("fetch %s: %w", filepath.Base(t.name), syscall.ENOSPC)
	}
	return nil
}

// fetchTo writes a table to a file of that name, and looks whether it can be opened: it may have
// been damaged when it was saved, and a database does not open with such a table.
func (rs *restorer) fetchTo(name string, t *table) error {
	f, err := rs.db.opts.FS.Create(name)
	if err != nil {
		return err
	}
	defer f.Close() // it is durable by then, or given up
	done := make(chan error, 1)
	go func() {
		done <- rs.source.Fetch(rs.db.ctx, filepath.Base(t.name), &tableFile{file: f})
	}()
	select {
	case err = <-done:
	case <-rs.db.ctx.Done(): // the backup may hang, as a directory of a server that is gone
		return ErrClosed
	}
	if err != nil {
		return err
	}
	id := sstable.ID{Num: t.meta.Num, UID: t.meta.UID}
	r, err := sstable.NewReader(f, int64(t.meta.Bytes), id, nil)
	if err != nil {
		return datadir.WithFile(err, t.name)
	}
	return errors.Join(r.Close(), f.Sync())
}

// finish makes an ordinary database of one that has all its tables.
func (rs *restorer) finish() error {
	rs.db.installing.Lock()
	rs.db.manifest.Restoring = false // for good: CURRENT may be there also after an error
	err := rs.db.rotateManifestLocked()
	rs.db.installing.Unlock()
	if err != nil {
		return err
	}
	if err := rs.db.remover.Remove(filepath.Join(rs.db.dir, RestoringName)); err != nil {
		rs.db.log.Warn("cannot remove the restore marker file", "error", err) // the next Open does
	}
	if err := rs.source.Done(); err != nil {
		rs.db.log.Warn("cannot finish the restore", "error", err)
	}
	rs.db.log.Info("restore complete; the database no longer depends on the backup")
	return nil
}

func (rs *restorer) metrics(v *version) (m RestoreMetrics) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	for _, tables := range v.tables {
		for _, t := range tables {
			if !t.inBackup() {
				continue
			}
			m.Tables++
			m.Bytes += t.meta.Bytes
			if rs.failed[t.meta.Num] != nil {
				m.Failed++
			}
		}
	}
	if m.Tables == 0 {
		return m
	}
	m.Total = uint64(rs.source.Bytes())
	if rs.err != nil {
		m.Error = rs.err.Error()
	}
	return m
}

// checkRestored fails while tables are in the backup: a copy would lack them.
func (s *readState) checkRestored() error {
	for _, tables := range s.version.tables {
		if slices.ContainsFunc(tables, (*table).inBackup) {
			return errStillRestoring
		}
	}
	return nil
}

var errStillRestoring = errors.New(
	"the database is still being restored from a backup; try again when the restore has finished")

// missingTable is what Open makes of a table whose file is not there.
func (db *DB) missingTable(t *table, err error) error {
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if !db.manifest.Restoring {
		return datadir.CorruptAt(t.name, -1, "the file is missing")
	}
	db.restore.initInBackup(t)
	return nil
}
