package lsm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/staging"
	"kvd/lsm/internal/txn"
	"kvd/sstable"
)

// IngestOptions configures [DB.Ingest]. The zero value selects the defaults.
type IngestOptions struct {
	// SkipChecksums skips the pass that reads the tables and verifies the checksums of their data
	// blocks. Set it for tables that this process has just built. A corrupt block is then ingested,
	// and reported as a [*CorruptError] by the read or scrub that reaches it.
	SkipChecksums bool

	// Build, if not nil, writes the tables directly into the data directory, which needs no scratch
	// directory and fewer syncs. The list of paths must then be empty. Build is called at most
	// once, on the caller's goroutine, and blocks no reader or writer. An error from Build cancels
	// the ingestion, and so does a panic. The files of a failed ingestion are deleted, after a
	// crash by the next Open. [DB.Close] waits for Build, which must return when the writer fails.
	Build func(w IngestWriter) error

	// Overlay, if not nil, adds puts and deletes to b, which become visible and durable atomically
	// with the tables and override them. Use it for records that describe the tables, or to merge
	// ingested values with existing ones. get returns the value of a key in the tables, or
	// [ErrNotFound]; it is valid only during the call and is not safe for concurrent use.
	//
	// Overlay is called at most once, on the caller's goroutine, after all bulk I/O. It may read
	// and write the database. A write that happens between Overlay and the end of Ingest is older
	// than the ingestion, so a caller that merges must block the writers of these keys in Overlay
	// and release them after Ingest returns. An error from Overlay cancels the ingestion.
	Overlay func(b *Batch, get func(key []byte) ([]byte, error)) error
}

// IngestWriter writes the tables of an ingestion. It is valid only during the call of
// IngestOptions.Build, and is not safe for concurrent use. The first error is permanent and cancels
// the ingestion. The methods return [ErrClosed] once [DB.Close] has begun, and the error of the
// context of Ingest once that has ended.
type IngestWriter struct {
	w  *staging.Writer
	in *ingestion
}

// Put adds a pair, copying both key and value. Keys must be in strictly ascending order.
func (w IngestWriter) Put(key, value []byte) error {
	if err := w.in.admitPair(len(key) + len(value)); err != nil {
		return err
	}
	return w.w.Put(key, value)
}

// EndTable makes the next pair start a new table. Call it before a gap in the keys in which the
// database has other data, or will have: tables that overlap are rewritten by compactions. Each
// table costs two syncs. A table also ends when it reaches 64 MiB.
func (w IngestWriter) EndTable() error { return w.w.EndTable() }

// Ingest atomically and durably adds the tables at paths, which were built with package
// kvd/lsm/ingest, without writing their data again. It has the effect of one batch with all their
// puts and deletes: they override earlier writes, and existing snapshots and iterators do not see
// them. The paths may be in any order, but the key ranges of the tables must not overlap.
//
// Ingest moves the files into the database and gives them the mode of its other files. It copies a
// file that is on another file system, is not writable, has several hard links, or has another user
// or group than a new file of the database. It then removes the original if it can.
//
// Ingest also flushes the memtables, so [DB.Apply] is cheaper for up to a few megabytes.
// Writers are blocked only while the last writes are flushed and the manifest is synced.
//
// If the error matches [ErrInDoubt], the files are consumed and the ingestion is not visible, but
// it may be present, entirely, after the next Open. After any other error, the database and the
// files are unchanged, unless the error names a file that could not be put back. Invalid input
// causes [ErrOverlap], [ErrNotExternal], [ErrLocked] (a file is listed twice or is being ingested)
// or a [*CorruptError]. After a crash during Ingest, the database has all tables or none. In both
// cases, files may be missing from paths; those that remain are unchanged.
//
// If ctx ends or [DB.Close] begins before the tables are installed, Ingest abandons the tables at
// once, whatever their size, and returns the error of ctx or [ErrClosed].
//
// Ingest needs at most 40 descriptors beyond Options.MaxOpenFiles. Only the first eight files are
// therefore locked throughout the call. Like a put, Ingest fails with [ErrDiskFull] rather than use
// the disk reserve.
//
// While the database contains ingested tables, versions without ingestion refuse to open it.
func (db *DB) Ingest(ctx context.Context, paths []string, o IngestOptions) error {
	if err := db.beginCall(); err != nil {
		return err
	}
	defer db.endCall()

	if f := db.failure.Load(); f != nil {
		return db.disk.failed(f)
	}
	if err := db.disk.admitData(0); err != nil { // the size is not known yet
		return fmt.Errorf("ingest tables: %w", err)
	}

	in := &ingestion{db: db}
	in.set = staging.Set{Outside: db.baseFS, FS: db.opts.FS, Dir: db.dir, NewNum: in.newTable,
		Admit: db.disk.admitData, Interrupted: func() error { return db.interrupted(ctx) }}
	if err := in.run(ctx, paths, o); err != nil {
		return fmt.Errorf("ingest tables: %w", datadir.MarkDiskFull(err))
	}
	return nil
}

// interrupted returns the error of ctx, or else ErrClosed if Close has begun.
func (db *DB) interrupted(ctx context.Context) error {
	if ctx.Err() == nil && db.ctx.Err() != nil {
		return ErrClosed
	}
	return ctx.Err()
}

// ingester is the state that the ingestions of a DB share.
type ingester struct {
	// committing is held from the choice of an ingestion's sequence numbers until they are
	// published. It comes before the commit lock in the lock order.
	committing sync.Mutex
	// placing stops new compactions from the choice of the levels until the tables are visible. A
	// compaction picked in between could write to the same key range, or drop versions that the
	// tables override and that readers still need. It is guarded by DB.mu.
	placing bool
	// unrevoked is set, under the commit lock, when the edit of an ingestion has failed but may
	// have taken effect. Writes do not resume until a new manifest has replaced that edit.
	unrevoked atomic.Bool
}

const (
	// ingestSeqGap is how far ahead of the last write an ingestion chooses its sequence numbers.
	// Writers can then continue while the tables are stamped and synced. The numbers in between
	// that they do not use are skipped.
	ingestSeqGap = 1 << 20
	// ingestBacklogBytes is how much memtable data an ingestion may flush while it blocks writers.
	// After ingestFlushesMax flushes without blocking them, it accepts any amount, because writers
	// that are as fast as the flush would postpone it forever.
	ingestBacklogBytes = 1 << 20
	ingestFlushesMax   = 4
)

// ingestion is one call of Ingest. It first brings the files into the data directory (prepare). It
// then stamps them, which writes a file number and a sequence number into each footer, and installs
// them while writers are blocked (commit).
//
// The tables are installed only while all memtables are empty. As without ingestion, everything in
// SSTables is then older than everything in memtables, and the WAL continues directly after the
// manifest's last sequence number. Lookups, range tombstones, the order of level 0, WAL replay,
// checkpoints and salvage all rely on that.
type ingestion struct {
	db      *DB
	set     staging.Set
	nums    []uint64 // of the files in the data directory
	inDoubt bool     // a failed manifest edit may list the tables

	credit  int64 // bytes that IngestWriter may write before it checks the disk space again
	refusal error // result of that check
}

// admitPair accounts for a pair of the given size, and returns an error if the disk is full.
func (in *ingestion) admitPair(bytes int) error {
	in.credit -= int64(bytes)
	if in.credit < 0 && in.refusal == nil {
		in.refusal = in.db.disk.admitData(int64(bytes))
		in.credit = in.db.disk.State().MemtableBytes / 4
	}
	return in.refusal
}

// newTable allocates the number of a file of the ingestion.
func (in *ingestion) newTable() uint64 {
	num := in.db.beginTable()
	in.nums = append(in.nums, num)
	return num
}

// run performs the ingestion and disposes of its files, also if Build or Overlay panics.
func (in *ingestion) run(ctx context.Context, paths []string, o IngestOptions) error {
	isPrepared := false
	defer func() {
		if !isPrepared {
			in.db.log.Error("ingestion failed", "error", in.finish(errIngestPanic))
		}
	}()

	// A failed directory sync of another goroutine may lose the files that prepare creates. With
	// the mark, Sync detects that, and Explain adds it to an error about a missing file; see
	// datadir.Syncer.
	mark := in.db.dirSync.Mark()
	err := in.db.dirSync.Explain(in.prepare(ctx, paths, o), mark)
	isPrepared = true
	if err == nil {
		err = in.db.dirSync.Sync(mark)
	}
	if err == nil && len(in.nums) > 0 {
		err = in.commit(ctx)
	}
	return in.finish(err)
}

var errIngestPanic = errors.New("IngestOptions.Build or IngestOptions.Overlay did not return")

// prepare validates the tables and brings them and the overlay into the data directory.
func (in *ingestion) prepare(ctx context.Context, paths []string, o IngestOptions) error {
	db := in.db
	format := db.tableOptions(0, compaction.NumLevels-1) // where most ingested tables stay
	if o.Build != nil && len(paths) > 0 {
		return errors.New("IngestOptions.Build cannot be combined with paths")
	}
	if err := in.set.Open(paths); err != nil {
		return err
	}
	if err := in.set.Bring(!o.SkipChecksums); err != nil {
		return err
	}

	if o.Build != nil {
		table := db.writers.get()
		err := in.set.Build(table, format, func(w *staging.Writer) error {
			return cmp.Or(o.Build(IngestWriter{w, in}), in.refusal)
		})
		db.writers.put(table)
		if err != nil {
			return err
		}
	}

	if db.pace.active() { // tables that enter level 0 add to the compaction debt, like writes
		if err := db.pace.wait(ctx, int(min(in.set.Bytes(), MaxBatchBytes))); err != nil {
			return err
		}
	}

	if o.Overlay != nil {
		if err := in.flushBacklog(); err != nil { // before Overlay blocks any writers
			return err
		}
		var b Batch
		if err := o.Overlay(&b, in.set.Get); err != nil {
			return err
		}
		if err := in.set.AddOverlay(&b, format); err != nil {
			return err
		}
	}

	return in.set.Detach()
}

// flushBacklog flushes the memtables, unless that would cost more than it shortens the final flush.
func (in *ingestion) flushBacklog() error {
	in.db.commit.Lock()
	backlog := in.backlogBytes()
	in.db.commit.Unlock()
	if backlog <= ingestBacklogBytes/8 {
		return nil
	}
	return in.db.Flush()
}

// commit stamps the tables and installs them. Their sequence numbers lie a gap ahead of the last
// write; see ingestSeqGap. If writers use up the gap meanwhile, commit stamps the tables again with
// a larger one.
func (in *ingestion) commit(ctx context.Context) error {
	db := in.db
	db.ingester.committing.Lock()
	defer db.ingester.committing.Unlock()

	for gap := sstable.Seq(ingestSeqGap); ; gap *= 16 {
		db.commit.Lock()
		first := db.commit.lastSeq + gap
		db.commit.Unlock()

		metas, err := in.set.Stamp(first)
		if err != nil {
			return err
		}

		added := make([]LevelTable, len(metas))
		for i, m := range metas {
			added[i].Meta = m
		}

		opened, err := db.openTables(added, nil)
		if err == nil {
			err = in.blockWriters(ctx, metas)
		}
		if err != nil {
			db.closeUnlisted(opened)
			return err
		}

		// blockWriters has returned with the commit lock.
		if db.commit.lastSeq < metas[0].MinSeq {
			defer db.commit.Unlock()
			return in.install(metas, opened)
		}
		db.commit.Unlock()
		db.closeUnlisted(opened)
	}
}

// blockWriters flushes all memtables, and waits for the transactions that have priority over the
// tables: those that have had repeated conflicts, and have read keys that the tables would
// overwrite (see txn_priority.go). If it returns nil, the caller holds the commit lock.
func (in *ingestion) blockWriters(ctx context.Context, metas []*sstable.Meta) error {
	db := in.db
	for flushes := 0; ; flushes++ {
		if err := db.interrupted(ctx); err != nil {
			return err
		}

		db.commit.Lock()
		// This comes first, because the memtables fill during the wait.
		if err := db.yieldToPriority(ctx, txn.WritesOfTables(metas)); err != nil {
			return err // yieldToPriority has released the commit lock
		}
		if flushes == ingestFlushesMax || in.backlogBytes() <= ingestBacklogBytes {
			break
		}
		db.commit.Unlock()

		if err := db.Flush(); err != nil {
			return err
		}
	}

	last, err := db.freezeForFlush(false) // false: an empty memtable is not replaced
	if err == nil {
		err = db.awaitFlushed(last)
	}
	if err != nil {
		db.commit.Unlock()
	}
	return err
}

// backlogBytes returns the size of the data in all memtables. The caller holds the commit lock.
func (in *ingestion) backlogBytes() int64 {
	s := in.db.state.Load()
	n := s.mem.used
	for _, m := range s.frozen {
		n += m.used
	}
	return n
}

// install adds the opened tables to the tree and publishes their sequence numbers. The caller holds
// the commit lock, and all memtables are empty.
func (in *ingestion) install(metas []*sstable.Meta, opened map[uint64]*table) error {
	db := in.db
	first, last := db.commit.lastSeq+1, metas[len(metas)-1].MaxSeq
	e := &manifest.Edit{LastSeq: last, Added: in.beginPlacing(metas)}
	defer in.endPlacing()
	if err := db.installOpened(e, nil, opened, nil); err != nil {
		db.installing.Lock()
		in.inDoubt = slices.ContainsFunc(db.inDoubt, func(t LevelTable) bool {
			return t.Meta == metas[0]
		})
		db.installing.Unlock()
		if in.inDoubt {
			db.ingester.unrevoked.Store(true)
		}
		return err
	}

	db.commit.lastSeq = last
	// Later writes must go to a new memtable, or a reader that still has the previous read state
	// would see them without the tables. If rotate fails, it rejects writes until one succeeds.
	_ = db.rotate(0, 0) // without a minimum size

	db.spans.set.Clear() // scans skip these key ranges as empty, but they may contain ingested keys
	db.mu.Lock()
	// acquireView retries if this counter changes. It must not pair a read state that lacks the
	// tables with the sequence numbers that are published below.
	db.ranges.writes++
	db.setStateLocked(db.commit.mem, db.frozen, db.state.Load().version)
	db.mu.Unlock()

	db.published.Publish(first, last)
	for _, m := range metas {
		db.counters.ingested.Add(m.Bytes)
	}
	db.writeIdle.noticeWrite()
	return nil
}

// beginPlacing chooses the levels of the tables. No compaction starts until endPlacing.
func (in *ingestion) beginPlacing(metas []*sstable.Meta) []LevelTable {
	db := in.db
	db.mu.Lock()
	defer db.mu.Unlock()
	db.ingester.placing = true
	db.jobs++ // a blocked manual compaction waits only while there are jobs
	var running []*compaction.Job
	for m := range db.compactor.running {
		running = append(running, &m.Job)
	}
	return staging.Place(&db.state.Load().version.levels, running, metas)
}

func (in *ingestion) endPlacing() {
	db := in.db
	db.mu.Lock()
	defer db.mu.Unlock()
	db.ingester.placing = false
	db.jobs--
	db.compactor.picker.Forget()
	db.pace.updateLocked()
	db.work.Broadcast()
}

// notInDoubt matches everything that err matches, except ErrInDoubt. It wraps an error about
// another write, such as one in Overlay, that has canceled an ingestion.
type notInDoubt struct{ err error }

func (e notInDoubt) Error() string { return "nothing was ingested: " + e.err.Error() }

func (e notInDoubt) Is(target error) bool {
	return target != ErrInDoubt && errors.Is(e.err, target)
}

func (e notInDoubt) As(target any) bool { return errors.As(e.err, target) }

// finish disposes of the files according to the outcome err, and returns the error for the caller.
// After a definite failure, it puts the source files back. After a success, and if the manifest may
// list the tables, they stay in the database and the source files are removed.
func (in *ingestion) finish(err error) error {
	if err != nil && !in.inDoubt {
		if errors.Is(err, ErrInDoubt) {
			err = notInDoubt{err}
		}
		err = errors.Join(err, in.set.Restore())
		for _, num := range in.nums {
			in.db.removePending(num)
		}
		return err
	}

	for _, num := range in.set.Spares() { // files that were kept only to put the sources back
		in.db.removePending(num)
	}
	if err := in.set.Consume(); err != nil {
		in.db.log.Warn("cannot remove the source of an ingested table", "error", err)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrInDoubt, err)
	}
	return nil
}
