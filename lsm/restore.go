package lsm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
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
//
// It is meant for the kvd server; programs that embed the engine do not need it.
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

// restorer downloads the SSTables of an unfinished restore in the background, and serves their
// reads from the backup until then. See RestoreSource.
type restorer struct {
	db *DB

	source RestoreSource
	cache  *remote.Cache // for reads from the backup

	mu     sync.Mutex
	failed map[uint64]error // SSTables that are corrupt in the backup
	tried  map[uint64]bool  // SSTables attempted in the current round
	err    error            // result of the last download

	inFlightBytes atomic.Int64 // total size of the downloads in progress
}

const (
	fetchers = 4 // concurrent downloads

	// These bound the exponential backoff after a failed download.
	fetchPauseMin = 100 * time.Millisecond
	fetchPauseMax = 30 * time.Second

	// corruptRetryPause is how long to wait before retrying SSTables that are corrupt in the
	// backup. An operator may repair the backup meanwhile.
	corruptRetryPause = 10 * time.Minute
)

// inBackup reports whether t has yet to be downloaded by a restore.
func (t *table) inBackup() bool { return t.meta.Object.Owner == datadir.BackupOwner }

// currentManifest returns the number of the current manifest, and whether a restore is unfinished.
func (db *DB) currentManifest() (num uint64, restoring bool, err error) {
	num, err = datadir.ReadCurrent(db.opts.FS, db.dir)
	if !errors.Is(err, ErrRestoring) {
		return num, false, err
	}
	num, err = datadir.ReadRestoring(db.opts.FS, db.dir)
	return num, true, err
}

// open prepares for reads from the backup.
func (rs *restorer) open() (err error) {
	rs.db.manifest.Restoring = true
	rs.source = rs.db.opts.Restore
	rs.failed = map[uint64]error{}
	rs.tried = map[uint64]bool{}
	rs.cache, err = remote.NewCache(rs.db.ctx, rs.db.opts.FS, rs.db.dir, rs.source,
		rs.db.opts.Tier.CacheBytes, rs.db.opts.ReadOnly)
	if err == nil {
		rs.db.limitRemoteCache(rs.cache)
	}
	return err
}

// initInBackup initializes t as an SSTable that is still in the backup.
func (rs *restorer) initInBackup(t *table) {
	t.meta.Object = sstable.ObjectID{Owner: datadir.BackupOwner, Number: t.meta.Num}
	// The size of the filter and index is unknown until they are read, so use a typical fraction.
	t.remote = &remoteTable{object: filepath.Base(t.name), bytes: int64(t.meta.Bytes / 64)}
}

// backupFile reads an SSTable in the backup through the cache.
type backupFile struct{ t *table }

// ReadAt implements io.ReaderAt.
func (f backupFile) ReadAt(p []byte, off int64) (int, error) {
	t := f.t
	if len(p) < remote.BulkBytes { // restorer.next prefers the SSTables with many small reads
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
	// Read the filter and index as a lookup does: through the cache, however large they are, and
	// without readahead.
	t.remote.lookups.Add(1)
	defer t.remote.lookups.Add(-1)
	id := sstable.ID{Num: t.meta.Num, UID: t.meta.UID}
	r, err := sstable.NewReaderWithin(backupFile{t}, int64(t.meta.Bytes), id, t.db.cache,
		t.db.remoteIndexBytes())
	return r, datadir.WithFile(err, t.name)
}

// loop downloads all SSTables that are still in the backup, and then finishes the restore.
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

		// The restore is stuck if all remaining SSTables are corrupt in the backup.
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
		case err == nil: // compactions are using the remaining SSTables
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

// tablesInBackup returns the SSTables that are still in the backup, upper levels first.
func (rs *restorer) tablesInBackup() []*table { return rs.db.tablesWhere((*table).inBackup) }

// remainingBytes returns the size of the SSTables that are still in the backup.
func (rs *restorer) remainingBytes() (bytes int64) {
	for _, t := range rs.tablesInBackup() {
		bytes += int64(t.meta.Bytes)
	}
	return bytes
}

// fetchTables tries once to download each SSTable that no compaction is using. It returns the first
// error other than corruption, and stops early if that error would affect all other SSTables too.
func (rs *restorer) fetchTables() error {
	clear(rs.tried)
	var first error
	var group sync.WaitGroup
	for range fetchers {
		group.Go(func() {
			for rs.db.ctx.Err() == nil {
				t, level, release := rs.claimInBackup()
				if t == nil {
					return
				}

				err := rs.fetchTable(t, level)
				if _, ok := errors.AsType[*CorruptError](err); ok {
					err = rs.fetchTable(t, level) // a single response may have been corrupt
				}
				if corruption, ok := errors.AsType[*CorruptError](err); ok {
					rs.markCorrupt(t, corruption)
					err = nil
				}
				release()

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

// claimInBackup claims the most urgent SSTable that has not been tried in this round. A round is
// one call of fetchTables, and a claim keeps compactions from using the SSTable until release is
// called. The result is nil if there is no such SSTable.
func (rs *restorer) claimInBackup() (t *table, level int, release func()) {
	all := rs.tablesInBackup()
	for {
		t := rs.next(all)
		if t == nil {
			return nil, 0, nil
		}
		// A compaction may have quarantined t, that is, marked it as corrupt, because of one
		// corrupt response. The download will show whether t itself is corrupt.
		rs.db.clearQuarantine(t)
		if level, release := rs.db.claim(t); release != nil {
			return t, level, release
		}
	}
}

// next returns the untried SSTable from which the most has been read, and marks it as tried. Ties
// go to the upper levels, which every read consults.
func (rs *restorer) next(all []*table) (wanted *table) {
	rs.mu.Lock()
	defer rs.mu.Unlock()

	maxFetched := uint64(0)
	for _, t := range all {
		if rs.tried[t.meta.Num] || rs.failed[t.meta.Num] != nil {
			continue
		}
		if n := t.remote.fetched.Load(); wanted == nil || n > maxFetched {
			wanted = t
			maxFetched = n
		}
	}

	if wanted != nil {
		rs.tried[wanted.meta.Num] = true
	}
	return wanted
}

// markCorrupt records that t is corrupt in the backup, and quarantines it.
func (rs *restorer) markCorrupt(t *table, corruption *CorruptError) {
	rs.db.log.Error("SSTable in the backup is corrupt; reads of the corrupt data will fail",
		"file", corruption.File, "reason", corruption.Reason)
	rs.mu.Lock()
	rs.failed[t.meta.Num] = corruption
	rs.mu.Unlock()

	rs.db.mu.Lock()
	defer rs.db.mu.Unlock()
	if rs.db.state.Load().has(t) {
		rs.db.quarantined[t.meta.Num] = t.name
	}
}

// fetchTable downloads t, which the caller has claimed (see DB.claim). The file gets its final name
// only when it is complete and durable, so a restart can tell which SSTables are local. The
// manifest lists t as local all along, so the edit at the end changes nothing on disk. It only
// directs readers to the local file.
func (rs *restorer) fetchTable(t *table, level int) error {
	inFlight := rs.inFlightBytes.Add(int64(t.meta.Bytes))
	defer rs.inFlightBytes.Add(-int64(t.meta.Bytes))

	if err := rs.mayFetch(t, inFlight); err != nil {
		return err
	}

	part := t.name + datadir.RestoringSuffix
	mark := rs.db.dirSync.Mark()
	err := rs.fetchTo(part, t)
	if err == nil {
		// An earlier attempt may have added a file of the same name in a manifest edit that failed.
		// The next edit deletes the files of failed edits (see DB.install), and would thus delete
		// this download. That cleanup must therefore precede the rename.
		err = rs.db.resolveFailedEdits()
	}

	if err == nil {
		err = rs.db.opts.FS.Rename(part, t.name)
	}
	if err == nil {
		err = rs.db.dirSync.Sync(mark)
	}
	if err != nil {
		_ = rs.db.remover.Remove(part) // the next Open retries
		return err
	}

	meta := *t.meta
	meta.Object = sstable.ObjectID{}
	return rs.db.install(&manifest.Edit{
		Added:   []LevelTable{{Level: level, Meta: &meta}},
		Removed: []manifest.RemovedTable{{Level: level, Num: meta.Num}},
	}, nil)
}

// mayFetch fails if t could not be installed, or if the disk lacks space for the downloads in
// progress, which total inFlight bytes. They must always leave the space that flushes need.
// Normally they must also leave space for new writes. They may use that if all remaining SSTables
// fit, because the database then no longer depends on the backup.
func (rs *restorer) mayFetch(t *table, inFlight int64) error {
	// Use %v and not %w. If the failure matched CorruptError, the caller would mark t as corrupt.
	if f := rs.db.failure.Load(); f != nil {
		return fmt.Errorf("fetch %s: %v", filepath.Base(t.name), f.err)
	}

	space := rs.db.disk.Measure()
	leavesSpaceForWrites := inFlight+space.MemtableBytes <= space.Available
	// space.Restore is the free space that flushes do not need.
	canFinish := rs.remainingBytes() <= space.Restore
	if inFlight > space.CompactionSpace || (!leavesSpaceForWrites && !canFinish) {
		return fmt.Errorf("fetch %s: %w", filepath.Base(t.name), syscall.ENOSPC)
	}
	return nil
}

// fetchTo downloads t to the named file and checks that it can be opened. The SSTable may have been
// corrupt when it was backed up, and would then make Open fail.
func (rs *restorer) fetchTo(name string, t *table) error {
	f, err := rs.db.opts.FS.Create(name)
	if err != nil {
		return err
	}
	defer f.Close() // by then the file is synced or abandoned

	done := make(chan error, 1)
	go func() {
		done <- rs.source.Fetch(rs.db.ctx, filepath.Base(t.name), &tableFile{file: f})
	}()
	select {
	case err = <-done:
	case <-rs.db.ctx.Done(): // the backup may hang, like a directory on a dead file server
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

// finish writes CURRENT and ends the restore, once all SSTables are local.
func (rs *restorer) finish() error {
	rs.db.installing.Lock()
	rs.db.manifest.Restoring = false // never reverted: CURRENT may exist even after an error
	err := rs.db.rotateManifestLocked()
	rs.db.installing.Unlock()
	if err != nil {
		return err
	}

	if err := rs.db.remover.Remove(filepath.Join(rs.db.dir, RestoringName)); err != nil {
		rs.db.log.Warn("cannot remove the restore marker file", "error", err) // Open retries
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

// checkRestored fails while SSTables are still in the backup, because a checkpoint would lack them.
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
