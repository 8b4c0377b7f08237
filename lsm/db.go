package lsm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/memindex"
	"kvd/lsm/internal/rangedel"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/sstable/rcu"
	"kvd/wal"
)

// DB is an open database. All methods, including Close, are safe for concurrent use. After Close
// they return [ErrClosed].
//
// Internally, the lock order is commit, installing, mu.
type DB struct {
	// Fixed after Open.
	dir        string
	opts       Options // FS stays in dir, whatever its name leads to later
	baseFS     vfs.FS  // that of the options, for other directories
	log        *slog.Logger
	lock       io.Closer
	cache      *sstable.Cache
	databaseID uint64
	agedAtOpen atomic.Int64    // see objects.age
	dirSync    *datadir.Syncer // of dir

	// With their own synchronization.
	readers    *rcu.Domain               // who may see a state, or a cached block
	state      atomic.Pointer[readState] // nil once closed
	published  publisher
	wal        atomic.Pointer[wal.Writer] // replaced only after a full disk
	segments   walfile.Pool
	remover    datadir.Remover
	arenas     memindex.ArenaPool
	trimTimer  *time.Timer             // nil if read only
	fileNum    atomic.Uint64           // next file number
	failure    atomic.Pointer[failure] // why writes are refused; nil while they are not
	walFlusher walFlusher
	pace       pacer
	keyPrefix  atomic.Pointer[[]byte] // common to the keys of the memtable sorted last
	spans      tombstoneSpans
	batches    sync.Pool  // of *Batch, for Put and Delete
	cursors    sync.Pool  // of *cursor
	writers    writerPool // for flushes and compactions
	counters   counters
	scrub      scrubber
	compactor  compactor
	loops      sync.WaitGroup

	tiering tierManager
	restore restorer

	// The commit lock: order of sequence numbers, of log records, of space in the memtable.
	commit struct {
		sync.Mutex
		mem     *memtable
		lastSeq sstable.Seq

		// The file of a log that began behind one that failed, until the manifest says that what
		// was before is not needed. Till then it stays empty: any frame would vouch for that.
		unproven io.Closer
	}

	// Held over writing an edit and making its version current, so that versions follow one
	// another in the order of the manifest.
	installing sync.Mutex
	manifest   manifest.Writer
	logSegment uint64 // oldest segment that is needed, and where it starts
	logStart   wal.Pos
	logEnd     wal.Pos     // where the log of a database that was closed must end
	crashed    bool        // it was not closed
	lastSeq    sstable.Seq // of all tables
	objects    manifest.Objects
	inDoubt    []LevelTable // tables of edits that failed and may be in force all the same

	mu        sync.Mutex
	work      sync.Cond // something of the below has changed
	frozen    []*memtable
	ranges    rangedel.Layers         // as rangeWrites, for the next read state
	oldStates map[*readState]struct{} // not current, not freed
	// For the cleaner to look at; may be held or freed already.
	cleanQueue    []*readState
	pendingTables map[uint64]struct{} // tables begun that no version lists yet
	cleaning      bool
	snapshots     []*Snapshot // oldest first
	writeIdle     idleDetector
	busy          map[uint64]bool   // tables in a compaction
	quarantined   map[uint64]string // tables that no compaction may use; number -> file
	jobs          int               // compactions running
	activeCalls   int               // calls running that Close waits for
	closing       bool

	rangeWrites uint64
	stable      stableRanges
	stopped     bool // closing, and no loop makes new garbage

	// Ended by Close.
	done   chan struct{}
	ctx    context.Context // of compactions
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

func (db *DB) batch() *Batch {
	b, ok := db.batches.Get().(*Batch)
	if !ok || cap(kv.ContentOf(b).Record) > batchKeepBytes {
		b = new(Batch)
	}
	b.Reset()
	return b
}

// NewFileNum returns a number that no file of this database has had.
func (db *DB) newFileNum() uint64 { return db.fileNum.Add(1) - 1 }

// newUID returns the identity of a new table.
func (db *DB) newUID() uint64 { return datadir.RandomID() }

// Close stops background work, syncs the WAL and unlocks the directory. All writes, including
// [NoSync] writes, are present at the next Open.
//
// Close iterators and snapshots first; otherwise Close returns an error that reports how many are
// open. After Close, snapshot reads fail, and iterators may fail when they need data that is not in
// memory. A second Close returns [ErrClosed].
func (db *DB) Close() error {
	db.commit.Lock()
	db.mu.Lock()
	if db.closing {
		db.mu.Unlock()
		db.commit.Unlock()
		return ErrClosed
	}
	db.closing = true
	close(db.done)
	db.cancel()
	if db.trimTimer != nil {
		db.trimTimer.Stop()
		db.writeIdle.timer.Stop()
	}
	db.work.Broadcast()
	db.mu.Unlock()
	var errs []error
	var sealed wal.Pos
	broken := db.failure.Load()
	if broken != nil && !db.opts.ReadOnly {
		errs = append(errs, broken.err) // what was not synced by then may be lost
	}
	db.failure.Store(&failure{err: ErrClosed})
	last, unproven := db.commit.lastSeq, db.commit.unproven
	db.commit.Unlock()

	db.published.wait(last)
	db.walFlusher.stop()
	if unproven != nil {
		errs = append(errs, unproven.Close()) // without the END frame of an orderly close
	} else if w := db.wal.Load(); w != nil {
		if err := w.Close(); err == nil {
			sealed = w.End()
		} else if broken == nil {
			errs = append(errs, fmt.Errorf("close the WAL: %w", err))
		}
	}
	db.awaitIdle()
	db.sealLog(sealed)
	errs = append(errs, db.segments.Close())
	errs = append(errs, db.closeFiles()...)
	errs = append(errs, db.closeTier())
	return errors.Join(append(errs, db.lock.Close())...)
}

// sealLog has the manifest say where the log of the closed database ends. The log's own END frame
// vouches for everything before it, but not for itself: a log that lost its last frames, or its
// last segment, would look like one that ends earlier.
func (db *DB) sealLog(end wal.Pos) {
	db.installing.Lock()
	defer db.installing.Unlock()
	if end > 0 {
		e := &manifest.Edit{LogEnd: end}
		if db.tiering.cache != nil {
			e.Age, e.Reads = db.age(), db.tiering.tableReads()
		}
		whole := func() *manifest.Edit { return db.snapshotEdit(db.state.Load().version, e) }
		if err := db.manifest.Append(e, whole, db.newFileNum); err != nil {
			db.log.Warn("cannot record the end of the WAL in the manifest", "error", err)
		}
	}
	db.manifest.Abandon()
}

// awaitIdle ends the background loops: first those that change the tree, then the cleaner.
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

// beginCall makes Close wait until drop, for a call that uses a state for long; nothing is held
// once Close has begun.
func (db *DB) beginCall() error {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.closing {
		return ErrClosed
	}
	db.activeCalls++
	return nil
}

func (db *DB) endCall() {
	db.mu.Lock()
	db.activeCalls--
	db.work.Broadcast()
	db.mu.Unlock()
}

// closeFiles closes the tables and frees the memtables.
func (db *DB) closeFiles() (errs []error) {
	// The last state must not be among the dead: free would remove its tables as obsolete. An
	// iterator that is closed from here on may append it, and nobody looks any more.
	db.mu.Lock()
	last, dead := db.state.Swap(nil), db.cleanQueue
	db.cleanQueue = nil
	db.mu.Unlock()
	db.free(dead) // waits for the readers, those of last too
	db.mu.Lock()
	defer db.mu.Unlock()
	iterators, open := last.refs.Sum(), make(map[*table]bool)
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
	if n := len(db.snapshots); iterators > 0 || n > 0 {
		errs = append(errs, fmt.Errorf("database closed with %d iterators and %d snapshots open",
			iterators, n))
	}
	for t := range open {
		if iterators > 0 {
			errs = append(errs, t.closeFile())
		} else {
			errs = append(errs, t.close())
		}
	}
	if iterators > 0 {
		return errs // what they read stays mapped: a leak is better than a fault
	}
	for s := range db.oldStates { // one may be there that is being released just now
		for _, m := range append(s.frozen, s.mem) {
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
