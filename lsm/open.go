package lsm

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"path/filepath"
	"slices"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/filecache"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/memindex"
	"kvd/lsm/internal/opened"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/procs"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// Open opens the database in dir, creating it if necessary. The DB keeps using the same directory
// even if the directory is later renamed or the path comes to refer to another one.
//
// Open fails with [ErrLocked] if the database is already open, with [ErrFormat] if its format is
// unsupported, and with a [*CorruptError] if acknowledged data is corrupt. In these cases it
// changes nothing. [ErrDiskFull] means that there is no space to create a database. An existing one
// opens even without free space. It then keeps the WAL in memory, serves reads, and accepts writes
// once space is available.
func Open(dir string, o Options) (*DB, error) {
	if o.Compression > ZstdBottom {
		return nil, fmt.Errorf("open database: unknown compression %d", o.Compression)
	}
	if o.SeparateValues && o.Tier.Store != nil {
		return nil, errors.New("open database: separated values cannot be tiered; " +
			"unset either SeparateValues or Tier.Store")
	}
	choosesBlockBytes := o.BlockBytes == 0 && o.Tier.Store == nil
	o = o.withDefaults()

	db := &DB{
		dir:           dir,
		opts:          o,
		log:           o.Logger,
		busy:          make(map[uint64]bool),
		oldStates:     make(map[*readState]struct{}),
		pendingTables: make(map[uint64]struct{}),
		done:          make(chan struct{}),
		stateReplaced: make(chan struct{}, 1),

		events:      eventQueue{callback: o.OnEvent, current: make(map[EventKind]condition)},
		quarantined: make(map[uint64]string),
	}

	db.choosesBlockBytes = choosesBlockBytes
	db.bulk.db = db
	db.valueGarbage.db = db
	db.compactor = compactor{db: db, picker: compaction.NewPicker(o.Compaction),
		running: make(map[*compactionRun]struct{})}
	db.tiering.db = db
	db.restore.db = db
	db.scrub.db = db
	db.pace.db = db
	db.writeIdle.db = db
	db.ranges.db = db
	db.spans.db = db
	db.expiry.db = db
	db.scrub.requests = make(chan *scrubRequest)

	db.cache = sstable.NewCache(o.CacheBytes)
	if size := db.cache.Metrics().BudgetBytes; size < o.CacheBytes {
		db.log.Warn("the block cache is smaller than configured, because its memory cannot be "+
			"mapped", "actual_bytes", size, "configured_bytes", o.CacheBytes)
	}
	db.readers = db.cache.Readers()
	db.work.L = &db.mu
	db.arenas.ArenaBytes = o.MemtableBytes
	db.pace.epoch = time.Now()
	db.walFlusher.init(db)
	db.fileNum.Store(1)
	db.ctx, db.cancel = context.WithCancel(context.Background())

	if err := db.acquireDir(); err != nil {
		db.cache.Close()
		return nil, err
	}

	prewriteBytes := db.disk.init(db)
	fsys := db.opts.FS
	db.remover.FS = fsys
	db.files = filecache.New(fsys, o.MaxOpenFiles)
	if !o.NoMappedReads {
		limit := o.maxMappedBytes()
		db.files.AllowMappedReads(func() bool { return db.disk.tableBytes.Load() <= limit })
	}
	db.dirSync = &datadir.Syncer{FS: fsys, Dir: dir}
	db.segments = walfile.Pool{FS: fsys, Dir: dir, DirSync: db.dirSync, NewFileNum: db.newFileNum,
		PrewriteBytes: prewriteBytes}
	db.manifest = manifest.Writer{FS: fsys, Dir: dir, DirSync: db.dirSync,
		PrewriteBytes: prewriteBytes}
	db.segments.Remover = &db.remover
	db.manifest.Remover = &db.remover

	if err := db.recover(); err != nil {
		db.abandonOpen()
		if diskFull(err) {
			err = fmt.Errorf("%w: %w", ErrDiskFull, err)
		}
		return nil, err
	}
	return db, nil
}

// acquireDir creates the directory if necessary, opens it and locks it. Afterward db.opts.FS is
// bound to the directory.
func (db *DB) acquireDir() error {
	fsys := db.opts.FS
	_, err := datadir.ReadCurrent(fsys, db.dir)
	_, isCorrupt := errors.AsType[*CorruptError](err)
	switch {
	case errors.Is(err, ErrRestoring) && db.opts.Restore != nil && !db.opts.ReadOnly:
	// This Open continues the restore.
	case errors.Is(err, datadir.ErrForeign), errors.Is(err, ErrRestoring):
		return err // do not leave a lock file in this directory
	case err == nil, isCorrupt, errors.Is(err, ErrFormat): // recover reports these under the lock
	case !errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("read data directory %s: %w", db.dir, err)
	case !db.opts.ReadOnly:
		// There is no CURRENT, so this is a new database. Only then must the directory be created
		// and made durable.
		if err := datadir.CheckNew(fsys, db.dir); err != nil {
			return err
		}
		if err := datadir.MakeDir(fsys, db.dir, nil); err != nil {
			return fmt.Errorf("create the data directory: %w", err)
		}
	}

	take := datadir.OpenToWrite
	if db.opts.ReadOnly {
		take = datadir.OpenToRead
	}

	db.baseFS = fsys
	db.opts.FS, db.lock, err = take(fsys, db.dir)
	if err != nil {
		return fmt.Errorf("open database: %w", err)
	}

	// Record the open database for the backups that this process makes; see package opened.
	if fsys == vfs.OS {
		db.lock = opened.Register(db, &opened.Database{Dir: db.dir, ReadOnly: db.opts.ReadOnly,
			Tier: db.opts.Tier.Store}, db.lock)
	}
	return nil
}

// abandonOpen releases the resources of a failed Open.
func (db *DB) abandonOpen() {
	db.cancel()
	db.manifest.Abandon()
	_ = db.segments.Close() // report the error that made Open fail
	if s := db.state.Load(); s != nil {
		for _, tables := range s.version.tables {
			for _, t := range tables {
				_ = t.close()
			}
		}
	}

	if m := db.commit.mem; m != nil {
		m.arena.Free() // there are no readers
	}

	db.arenas.ReleaseSpare()
	db.cache.Close()
	_ = db.closeTier()
	db.disk.close()
	_ = db.lock.Close()
	db.events.close()
}

// recover loads the manifest, replays the WAL and starts the database. The manifest is the log of
// edits to the set of SSTables, and a version is one such set; see DB.install.
func (db *DB) recover() error {
	names, err := db.opts.FS.List(db.dir)
	if err != nil {
		return err
	}

	for _, base := range names {
		// Files left by a crash may have numbers that the manifest does not know.
		_, num := datadir.ParseName(base)
		db.fileNum.Store(max(db.fileNum.Load(), num+1))
	}

	if err := db.tiering.open(); err != nil {
		return err
	}

	num, restoring, err := db.currentManifest()
	if restoring && err == nil {
		err = db.restore.open()
	}
	if errors.Is(err, fs.ErrNotExist) {
		err = db.create(names)
	} else if err == nil {
		err = db.load(num)
	}
	if err != nil {
		return err
	}

	db.segments.LogID = db.databaseID
	if db.opts.ReadOnly {
		r := &replayer{db: db}
		if err := r.replay(); err != nil {
			return err
		}
		return db.startReadOnly(r.full)
	}

	// Replay the WAL into SSTables, and start a new WAL. That changes logStart and the range
	// tombstones, which startFull needs as they were.
	db.disk.Adopt() // takes over the ballast, a file that reserves space, for use by recovery
	logStart := db.logStart
	ranges := db.ranges.live
	r := &replayer{db: db}
	err = r.replay()
	if err == nil {
		err = db.tiering.chooseOwner() // the ID in the names of remote objects; see tier_owner.go
	}
	if err == nil {
		err = db.startLog(r.added)
	}

	// Without space for that, keep the WAL in memory instead. That is unsafe after a failed
	// manifest edit, which sets db.failure: the edit may be durable nevertheless, and would then
	// have made the WAL obsolete. Open fails in that case, and the next Open reads whether the edit
	// has survived.
	if diskFull(err) && db.failure.Load() == nil {
		db.logStart = logStart
		db.ranges.live = ranges
		err = db.startFull(err)
	}

	if err == nil {
		db.start()
	}
	return err
}

// create initializes an empty database. It is called if there is no CURRENT, the file that names
// the manifest. It fails if the directory has data files, which means that CURRENT was lost.
func (db *DB) create(names []string) error {
	if data := datadir.FirstDataFile(names); data != "" {
		return datadir.MissingCurrent(db.dir, data)
	}
	if db.opts.ReadOnly {
		return fmt.Errorf("no database in %s: %w", db.dir, fs.ErrNotExist)
	}
	db.databaseID = datadir.RandomID()
	v := &version{byNum: make(map[uint64]*table)}
	db.setVersion(v)
	whole := func() *manifest.Edit { return db.snapshotEdit(v, &manifest.Edit{}) }
	// There is no manifest yet, so Append starts one with the edit that whole returns.
	return db.manifest.Append(nil, whole, db.newFileNum)
}

// load reads manifest num and opens all SSTables.
func (db *DB) load(num uint64) error {
	db.fileNum.Store(max(db.fileNum.Load(), num+1))
	db.manifest.Num = num // never appended to: the first edit starts a new manifest
	var m manifest.State
	if err := manifest.Read(db.opts.FS, db.dir, num, m.Apply); err != nil {
		return err
	}

	id, err := manifest.ReadApplicationID(db.opts.FS, db.dir, num)
	if err != nil {
		return err
	}

	db.manifest.Application = id
	db.databaseID = m.DatabaseID
	db.lastSeq = m.LastSeq
	db.logSegment = m.LogSegment
	db.replayFrom = m.LogSegment
	db.logStart = m.LogStart
	db.logEnd = m.LogEnd
	db.crashed = m.LogEnd == 0 // only Close records the end of the WAL
	db.objects = m.Objects
	db.tiering.droppedCount.Store(int64(len(m.Objects.Dropped)))
	db.agedAtOpen.Store(m.Objects.Age)
	db.fileNum.Store(max(db.fileNum.Load(), m.NextFile))

	for num := range m.Tables {
		db.fileNum.Store(max(db.fileNum.Load(), num+1))
	}

	all := m.Snapshot()
	db.ranges.live = db.ranges.live.With(all.Deleted, nil)
	all = &manifest.Edit{Added: all.Added}
	if all.HasExpiry() {
		db.expiry.noticeRecovered()
	}
	if err := db.openVersion(all, datadir.ManifestName(db.dir, num)); err != nil {
		return err
	}
	db.state.Load().version.restoreReadTimes(m.Objects.Reads)
	return nil
}

// openVersion opens the SSTables that all adds, and makes them the first version.
func (db *DB) openVersion(all *manifest.Edit, manifestPath string) error {
	// The upper levels get Options.IndexBytes first, because they serve the most lookups per byte.
	slices.SortFunc(all.Added, func(a, b LevelTable) int { return a.Level - b.Level })
	opened, err := db.openTables(all.Added, nil)
	var v *version
	if err == nil {
		v, err = (&version{}).with(all, opened)
		if err == nil {
			err = v.levels.Check()
		}
		if err != nil {
			err = &CorruptError{File: manifestPath, Offset: -1, Reason: err.Error()}
		}
	}

	if err != nil {
		db.closeUnlisted(opened)
		return err
	}

	if v.hasValueFiles() && db.opts.Tier.Store != nil {
		db.log.Warn("separated values, and the SSTables that refer to them, cannot be tiered; " +
			"write those values again to move them into the LSM tree")
	}

	v.byNum = opened
	db.setVersion(v)
	return nil
}

// setVersion makes v current during Open, before the DB is shared.
func (db *DB) setVersion(v *version) {
	db.mu.Lock()
	defer db.mu.Unlock()
	m := db.commit.mem
	if m == nil {
		m = new(memtable)
		// Small arenas are on the Go heap, so this cannot fail.
		a, _ := memindex.NewArena(memtableBytesMin, 0)
		m.init(a, nil, 0)
		db.commit.mem = m
	}
	db.setStateLocked(m, db.frozen, v)
}

// startLog installs the SSTables that replay wrote and begins a new WAL. The edit makes the old WAL
// obsolete.
func (db *DB) startLog(added []LevelTable) error {
	next, err := db.segments.Take()
	if err != nil {
		db.removeTables(added)
		return err
	}

	// An empty memtable already uses FirstOffset words of 8 bytes, for the head of its skip list.
	mem, err := db.newMemtable(db.opts.MemtableBytes-memindex.FirstOffset*8, 0)
	if err != nil {
		_ = next.File.Close() // nothing was written
		db.removeTables(added)
		return err
	}

	mem.segment = next.Num
	mem.start = db.logStart
	db.mu.Lock()
	db.commit.mem = mem
	db.setStateLocked(mem, nil, db.state.Load().version)
	db.mu.Unlock()

	e := &manifest.Edit{
		LogSegment: mem.segment, LogStart: mem.start, LastSeq: db.commit.lastSeq, Added: added,
		Deleted: db.ranges.live.Within(0, db.commit.lastSeq),
		Owner:   db.objects.Owner, Inode: db.objects.Inode,
	}

	if err := db.install(e, nil); err != nil {
		_ = next.File.Close() // nothing was written
		return err
	}

	// Create the writer only after the edit. Closing a writer seals its WAL, which would claim that
	// all earlier records are durable.
	db.wal.Store(wal.NewWriter(next.File, next.Header, mem.start))
	db.leftovers = db.obsoleteFiles(db.logSegment)
	db.removeLeftovers()
	return nil
}

// startFull is the alternative to startLog on a disk without space for it. It replays the WAL into
// one memtable, and leaves the database as if a write to that WAL had failed with cause. Reads
// work, and resumeWrites completes the recovery once there is space.
func (db *DB) startFull(cause error) error {
	if err := db.segments.Abandon(); err != nil {
		db.log.Warn("cannot remove an unused WAL segment", "error", err)
	}
	if err := datadir.SyncLogs(db.opts.FS, db.dir); err != nil { // readers must see durable data
		return err
	}

	// The first replay only finds the size of the memtable. Each one advances logStart and
	// commit.lastSeq, so they are reset.
	start := db.logStart
	sized := &replayer{db: db, isCounting: true}
	if err := sized.replay(); err != nil {
		return err
	}

	db.logStart = start
	db.commit.lastSeq = db.lastSeq
	mem, err := db.newMemtable(sized.bytes, sized.entries)
	if err != nil {
		return err
	}

	mem.segment = db.logSegment
	mem.start = start
	mem.lastSeq = db.lastSeq
	if err := (&replayer{db: db, mem: mem, isSingleMemtable: true}).replay(); err != nil {
		return err
	}

	db.wal.Store(wal.NewFailedWriter(db.logStart, cause))
	db.logStart = start // the manifest must keep pointing at the records until they are flushed
	mem.full.Store(true)
	db.commit.mem = mem
	db.setVersion(db.state.Load().version)

	// Remove the obsolete files, which may be what fills the disk. The remaining WAL segments
	// become obsolete only with the flush of mem, after which resumeWrites removes them.
	db.leftovers = db.obsoleteFiles(db.logSegment)
	db.removeLeftovers()
	// With the highest possible segment number, obsoleteFiles lists every WAL segment.
	db.leftovers = slices.DeleteFunc(db.obsoleteFiles(math.MaxUint64), func(base string) bool {
		kind, _ := datadir.ParseName(base)
		return kind != datadir.FileLog
	})

	db.isRecovering.Store(true)
	_ = db.failTransient("complete the recovery", cause) // writers get the error
	return db.tiering.chooseOwner()
}

// start starts the background goroutines.
func (db *DB) start() {
	db.disk.Activate()
	db.scrub.beginPass()
	db.trimmer.start(db)

	db.mu.Lock()
	db.writeIdle.account.Overdraft = uint64(db.opts.MemtableBytes)
	db.writeIdle.timer = time.AfterFunc(writeIdleAfter, db.writeIdle.onTimer)
	db.pace.updateLocked()
	db.mu.Unlock()

	compactors := compaction.WorkersMax(procs.All())
	db.loops.Add(5 + compactors) // cleaner, disk manager, WAL flusher, flush and scrub
	go db.cleanLoop()            // first, because a compaction that lacks space waits for it
	db.compactor.compactAtOpen()
	go db.disk.loop()
	go db.walFlusher.loop()
	go db.flushLoop()
	go db.scrub.loop()
	if db.opts.Tier.Store != nil {
		db.tiering.start()
	}

	if db.manifest.Restoring {
		db.loops.Add(1)
		go db.restore.loop()
	}
	for range compactors {
		go db.compactor.loop()
	}
}

// startReadOnly serves reads from the SSTables and the replayed memtables, and rejects writes.
func (db *DB) startReadOnly(frozen []*memtable) error {
	db.failure.Store(&failure{err: fmt.Errorf("%w: opened in read-only mode", ErrReadOnly)})
	for _, m := range append(frozen, db.commit.mem) {
		m.full.Store(true)
	}
	db.commit.mem.base = db.commit.lastSeq // it stays empty
	db.mu.Lock()
	db.frozen = frozen
	db.setStateLocked(db.commit.mem, frozen, db.state.Load().version)
	db.mu.Unlock()
	db.loops.Add(1)
	go db.cleanLoop()
	if db.opts.Tier.Store != nil {
		db.tiering.startReadOnly()
	}
	return nil
}

// obsoleteFiles lists the files that the manifest does not need: outputs of interrupted flushes and
// compactions, WAL segments below logSegment, old manifests and temporary files.
func (db *DB) obsoleteFiles(logSegment uint64) (obsolete []string) {
	names, err := db.opts.FS.List(db.dir)
	if err != nil {
		db.log.Warn("cannot list the data directory", "error", err)
		return nil
	}

	live := make(map[string]bool)
	for _, tables := range db.state.Load().version.tables {
		for _, t := range tables {
			live[t.name] = true
		}
	}

	for _, base := range names {
		kind, num := datadir.ParseName(base)
		switch {
		// Old WAL segments are deleted, not recycled: a crash during a rename can leave one file
		// under two names, and reusing the second would overwrite the active WAL.
		case kind == datadir.FileLog && num < logSegment,
			kind == datadir.FileTable && !live[datadir.TableName(db.dir, num)],
			kind == datadir.FileTemp,
			// Tail and stub files belong to remote SSTables; see tierManager. A tail file stays for
			// as long as the deletion of its object is pending.
			kind == datadir.FileTail && !live[datadir.TailName(db.dir, num)] &&
				!db.objects.IsPending(num),
			kind == datadir.FileStubs && !live[datadir.TailName(db.dir, num)],
			kind == datadir.FileManifest && num != db.manifest.Num,
			datadir.IsRestoreFile(base) && (base != RestoringName || !db.manifest.Restoring):
			obsolete = append(obsolete, base)
		}
	}

	return obsolete
}

// removeLeftovers deletes the obsolete files that Open has found. The durable manifest must not
// need them. Another program's file with such a name stays.
func (db *DB) removeLeftovers() {
	db.installing.Lock()
	defer db.installing.Unlock()
	for _, base := range db.leftovers {
		remove := db.remover.RemoveFound
		if kind, num := datadir.ParseName(base); kind == datadir.FileLog && num >= db.replayFrom {
			remove = db.remover.Remove // the replay has verified it
		}
		if err := remove(filepath.Join(db.dir, base)); err != nil {
			db.log.Warn("cannot remove an obsolete file", "file", base, "error", err)
		}
	}
	db.leftovers = nil
	db.isRecovering.Store(false)
}
