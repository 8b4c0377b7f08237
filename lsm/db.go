package lsm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/filecache"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/memindex"
	"kvd/lsm/internal/sequence"
	"kvd/lsm/internal/snapshots"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/sstable/rcu"
	"kvd/wal"
)

// The engine is organized as follows.
//
//   - A commit (commit.go) appends a batch to the WAL and inserts it into the active memtable
//     (memtable.go). Each write gets the next sequence number. It becomes visible when that number
//     is published.
//   - A flush (flush.go) writes a frozen memtable to an SSTable, and a compaction (compact.go,
//     compact_run.go) merges SSTables. Both end by installing an edit (install.go): they append the
//     change to the manifest, and make a new set of SSTables, a version (version.go), current.
//   - A read (get.go, iter.go) uses a read state (readstate.go), which is an immutable view of the
//     memtables and a version. A goroutine, the cleaner, frees what only old states have used.
//
// Throughout the package, a parameter named user is a user key: the key that the program has
// given, without a sequence number. A method whose name ends in Locked requires DB.mu, unless its
// comment names another lock.

// DB is an open database. All methods, including Close, are safe for concurrent use. After Close
// they return [ErrClosed].
//
// Internally, the lock order is commit, installing, mu.
type DB struct {
	// These fields do not change after Open.
	dir        string
	opts       Options // opts.FS is bound to the directory, even if that is renamed
	baseFS     vfs.FS  // the caller's Options.FS, for other directories
	log        *slog.Logger
	lock       io.Closer
	cache      *sstable.Cache
	files      *filecache.Cache
	databaseID uint64
	agedAtOpen atomic.Int64 // total seconds for which earlier runs had the database open
	dirSync    *datadir.Syncer
	duringView func() // lets tests act between the two loads of acquireView; otherwise nil

	choosesBlockBytes bool // see prefersSmallBlocks

	// These fields have their own synchronization.
	readers    *rcu.Domain                // protects read states and cached blocks from being freed
	state      atomic.Pointer[readState]  // nil once closed
	published  sequence.Publisher         // the newest sequence number that readers may see
	wal        atomic.Pointer[wal.Writer] // replaced only after a full disk
	segments   walfile.Pool               // creates and recycles the files of the WAL
	remover    datadir.Remover
	arenas     memindex.ArenaPool // the memory of memtables
	trimmer    memoryTrimmer
	fileNum    atomic.Uint64           // next file number
	failure    atomic.Pointer[failure] // why writes are rejected; nil while they are accepted
	disk       diskManager
	walFlusher walFlusher
	pace       pacer                  // throttles writes
	keyPrefix  atomic.Pointer[[]byte] // common key prefix of the most recently sorted memtable
	spans      tombstoneSpans         // key ranges without a live key, which scans may skip
	batches    sync.Pool              // of *Batch, for Put and Delete
	cursors    sync.Pool              // of *pairBuffer, each with its cursor
	writers    writerPool             // for flushes and compactions
	counters   counters
	events     eventQueue
	scrub      scrubber
	compactor  compactor
	loops      sync.WaitGroup // the background goroutines
	multiGets  sync.RWMutex   // held shared by each batchGet, so that Close can wait for them

	tiering tierManager   // moves SSTables to and from the object store; see tier.go
	restore restorer      // downloads the SSTables of an on-demand restore; see restore.go
	txns    txnState      // see txn.go
	expiry  expirer       // the clock of expiring entries; see expiry.go
	indexes indexBalancer // chooses the filters and indexes to keep in memory; see index_memory.go

	ingester ingester // see ingest.go

	isRecovering atomic.Bool // the replayed WAL has not been flushed; see DB.startFull

	// commit is the commit lock. It puts sequence numbers, WAL records and memtable reservations in
	// the same order.
	commit struct {
		sequence.Mutex
		mem     *memtable   // the active memtable
		lastSeq sstable.Seq // the last sequence number that was assigned; it may not be visible yet

		// Recovery takes a frame in a WAL segment as proof that the records of all earlier segments
		// are durable, which is not true of the records of a failed WAL. The WAL that replaces a
		// failed one must therefore stay empty until the manifest records that the failed one is
		// obsolete. unproven is the file of the new WAL during that time, and otherwise nil.
		unproven io.Closer
	}

	// installing is held while an edit is written and its version is made current, so that versions
	// follow each other in manifest order. It guards the fields below it.
	installing sync.Mutex
	manifest   manifest.Writer
	logSegment uint64 // oldest WAL segment that recovery needs; it begins at logStart
	logStart   wal.Pos
	logEnd     wal.Pos          // where the WAL must end after a clean Close
	crashed    bool             // the previous run did not end with Close
	lastSeq    sstable.Seq      // highest sequence number in any SSTable
	objects    manifest.Objects // the state of tiering; see tierManager
	inDoubt    []LevelTable     // added by failed edits that may still have taken effect
	leftovers  []string         // files to remove after the first flush; see DB.startFull
	replayFrom uint64           // the WAL segment at which Open began its replay

	mu        sync.Mutex
	work      sync.Cond   // broadcast when a field guarded by mu changes
	frozen    []*memtable // waiting for their flush, oldest first
	ranges    rangeTombstones
	oldStates map[*readState]struct{} // replaced, but not yet freed
	// cleanQueue lists the states that the cleaner must examine. They may still be referenced, or
	// already freed.
	cleanQueue    []*readState
	stateReplaced chan struct{}       // see awaitLookups; used without mu
	pendingTables map[uint64]struct{} // SSTables being written, which no version lists yet
	cleaning      bool                // the cleaner is freeing states, without holding mu
	uncleaned     int64               // flushed memtables that the cleaner has yet to examine
	snapshots     snapshots.Set
	writeIdle     idleDetector
	bulk          bulkDetector
	valueGarbage  garbageEstimator
	busy          map[uint64]bool   // numbers of the SSTables that a job is using
	quarantined   map[uint64]string // corrupt SSTables, excluded from compaction: number to file
	jobs          int               // running compactions and claims on SSTables
	activeCalls   int               // calls that Close waits for; see beginCall
	closing       bool              // Close has begun

	stopped bool // closing, and no job can queue more work for the cleaner

	// Close closes done and cancels ctx.
	done   chan struct{}
	ctx    context.Context // for background work
	cancel context.CancelFunc
}

// Put sets the value of key. It copies both key and value, and returns nil once the write has the
// requested durability.
//
// If the error matches [ErrInDoubt], the write may or may not have been applied, but it is never
// applied partially. Any other error, such as a [*KeySizeError], means that nothing was written.
func (db *DB) Put(key, value []byte, d Durability) error {
	b := db.batch()
	b.Put(key, value)
	err := db.Apply(b, d)
	db.batches.Put(b)
	return err
}

// Delete removes key if it exists. It returns the same errors as [DB.Put].
func (db *DB) Delete(key []byte, d Durability) error {
	b := db.batch()
	b.Delete(key)
	err := db.Apply(b, d)
	db.batches.Put(b)
	return err
}

// batchKeepBytes bounds the memory that a pooled batch holds on to.
const batchKeepBytes = 64 << 10

// batch returns an empty batch from the pool.
func (db *DB) batch() *Batch {
	b, ok := db.batches.Get().(*Batch)
	if !ok || cap(kv.ContentOf(b).Record) > batchKeepBytes {
		b = new(Batch)
	}
	b.Reset()
	return b
}

// newFileNum returns a number that no file of this database has had.
func (db *DB) newFileNum() uint64 { return db.fileNum.Add(1) - 1 }

// Close stops background work, syncs the WAL and unlocks the directory. All writes, including
// [NoSync] writes, are present at the next Open. Close releases the disk space that the WAL and the
// manifest had reserved. Call [DB.Flush] first to leave no records in the WAL either.
//
// Close first does work that the next process would inherit:
//
//   - It flushes memtables of over 4 MiB, so that the next Open need not replay them.
//   - It compacts level 0 if this process has filled it, as a bulk load does. That takes time in
//     proportion to what the process has written there.
//   - It compacts level 0 if many short runs have left 48 SSTables in it.
//   - If earlier runs have left over 25% of garbage and this process has written anything, it
//     starts compactions until the process has compacted Compaction.BaseBytes.
//
// The kvd server skips all this, and so does a database that is tiered or being restored.
//
// Close iterators and snapshots first; otherwise Close returns an error that reports how many are
// open. After Close, snapshot reads fail, and iterators may fail when they need data that is not in
// memory. A second Close returns [ErrClosed].
func (db *DB) Close() error {
	db.tiering.signOff()

	// prepareClose does the flush and the compactions that are described above. synced is the last
	// sequence number that it has made durable, or 0.
	synced := db.prepareClose()

	// Stop the background work.
	db.commit.Lock()
	db.mu.Lock()
	if db.closing {
		db.mu.Unlock()
		db.commit.Unlock()
		return ErrClosed
	}
	defer db.events.close()
	db.closing = true
	close(db.done)
	db.cancel()
	db.trimmer.stop()
	db.writeIdle.stopLocked()
	db.work.Broadcast()
	db.mu.Unlock()

	// Reject further writes.
	var errs []error
	broken := db.failure.Load()
	if broken != nil && !db.opts.ReadOnly && !db.isRecovering.Load() {
		// Writes that were not synced before the failure may be lost.
		errs = append(errs, broken.err)
	}
	db.failure.Store(&failure{err: ErrClosed})
	last := db.commit.lastSeq
	unproven := db.commit.unproven
	db.commit.Unlock()

	// Wait for the commits in progress, and close the WAL.
	db.published.Wait(last)
	db.walFlusher.stop()
	var sealed wal.Pos       // where the WAL ends; 0 unless it was closed cleanly
	var extents []wal.Extent // the parts of the segment files that recovery needs
	if unproven != nil {
		errs = append(errs, unproven.Close()) // bypasses the writer, so no END frame is written
	} else if w := db.wal.Load(); w != nil {
		if err := w.Close(); err == nil {
			sealed = w.End()
			extents = w.Extents()
		} else if broken == nil {
			errs = append(errs, fmt.Errorf("close the WAL: %w", err))
		}
	}
	if synced > 0 && synced == last {
		// prepareClose has made every write durable, so none of these errors means a loss of data.
		// They stem from its optional flush.
		errs = nil
	}

	// Release the files, once nothing uses them.
	db.awaitIdle()
	if broken == nil || broken.transient {
		// This comes first because sealLog may need the space. No edit can change logSegment now.
		if err := db.segments.Shrink(db.logSegment, extents); err != nil {
			db.log.Warn("cannot release unused WAL space", "error", err)
		}
	}
	db.sealLog(sealed)
	errs = append(errs, db.segments.Close())
	errs = append(errs, db.closeFiles()...)
	errs = append(errs, db.closeTier())
	db.disk.close()
	return errors.Join(append(errs, db.lock.Close())...)
}

// sealLog records in the manifest where the WAL of the closed database ends. The END frame of the
// WAL covers everything before it, but nothing proves that the frame itself existed: a WAL that
// lost its last frames or its last segment would look like a shorter, valid one.
func (db *DB) sealLog(end wal.Pos) {
	db.installing.Lock()
	defer db.installing.Unlock()

	if end > 0 {
		e := &manifest.Edit{LogEnd: end}
		if db.tiering.cache != nil {
			e.Age = db.age()
			e.Reads = db.tiering.tableReads()
			e.DroppedObjects = db.tiering.claims.unused(e.Age)
		}
		whole := func() *manifest.Edit { return db.snapshotEdit(db.state.Load().version, e) }
		if err := db.manifest.Append(e, whole, db.newFileNum); err != nil {
			db.log.Warn("cannot record the end of the WAL in the manifest", "error", err)
		}
	}

	if err := db.manifest.Close(); err != nil {
		db.log.Warn("cannot release unused manifest space", "error", err)
	}
}

// awaitIdle waits for the background goroutines: first those that change the tree, then the
// cleaner, which frees what they leave behind.
func (db *DB) awaitIdle() {
	db.mu.Lock()
	for db.jobs > 0 || db.activeCalls > 0 {
		db.work.Wait()
	}
	db.stopped = true
	db.work.Broadcast()
	db.mu.Unlock()
	db.loops.Wait()
}

// beginCall makes Close wait until the matching endCall. Calls that use a read state for a long
// time need it. It fails with ErrClosed once Close has begun.
func (db *DB) beginCall() error {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.closing {
		return ErrClosed
	}
	db.activeCalls++
	return nil
}

// endCall ends a call that beginCall has registered.
func (db *DB) endCall() {
	db.mu.Lock()
	db.activeCalls--
	db.work.Broadcast()
	db.mu.Unlock()
}

// closeFiles closes the SSTables and frees the memtables.
func (db *DB) closeFiles() (errs []error) {
	db.multiGets.Lock()
	defer db.multiGets.Unlock()

	// The last state must not be passed to free, which would delete its SSTables as obsolete. An
	// iterator that is closed from now on may queue it, but the cleaner has stopped.
	db.mu.Lock()
	last := db.state.Swap(nil)
	dead := db.cleanQueue // replaced states that the cleaner has not examined
	db.cleanQueue = nil
	db.mu.Unlock()

	db.free(dead) // waits for all lookups in progress, including those that use last
	db.mu.Lock()
	defer db.mu.Unlock()

	// With the background work stopped, each remaining reference to a state is an open iterator.
	iterators := last.refs.Sum()
	open := make(map[*table]bool)
	db.oldStates[last] = struct{}{}
	for s := range db.oldStates {
		if s != last {
			iterators += s.refs.Sum()
		}
		for _, tables := range s.version.tables {
			for _, t := range tables {
				open[t] = true
			}
		}
	}

	// Each open transaction has a snapshot, which the program did not have to close.
	snapshots := db.snapshots.Len() - db.txns.open
	if iterators > 0 || snapshots > 0 {
		errs = append(errs, fmt.Errorf("database closed with %d iterators and %d snapshots open",
			iterators, snapshots))
	}

	for t := range open {
		if iterators > 0 {
			errs = append(errs, t.closeFile())
		} else {
			errs = append(errs, t.close())
		}
	}

	if iterators > 0 {
		return errs // leak the memory, because freeing it could crash the open iterators
	}

	for s := range db.oldStates { // may include a state that is being released concurrently
		closeRetired(s.version.retired)
		for _, m := range s.heldMemtables() {
			if m.refs.Add(-1) == 0 {
				m.arena.Free()
				m.drop()
			}
		}
	}

	db.arenas.ReleaseSpare()
	db.cache.Close()
	return errs
}
