package lsm

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// compactionInput reads a table from front to back without pushing others out of the cache.
var compactionInput = sstable.IterOptions{NoFill: true, ReadaheadBytes: 256 << 10}

// compactRetryMin and compactRetryMax bound the pause after a compaction that failed; it doubles as
// long as they fail. One that the disk is too small for takes all the room that is left before it
// fails, and for that time commits and flushes are refused: not too often, therefore. But until it
// succeeds the pacer holds writers back: not too seldom either.
const (
	compactRetryMin = time.Second
	compactRetryMax = 10 * time.Second
)

// merge is a compaction that runs.
type merge struct {
	compaction.Job
	offered int           // goroutines it may use
	workers int           // those it has use for
	looped  bool          // run by a compactLoop
	read    atomic.Uint64 // entries
	rested  atomic.Int64  // nanoseconds, of all goroutines

	// Of the goroutine that runs it.
	unread []unreadRange  // of the table that cutTable is about
	fitted compaction.Job // what is run of Job: see fitToTier
}

// compactLoop runs what the picker finds, one job at a time. There are compaction.WorkersMax loops;
// compaction.Workers says how many goroutines may be at work.
func (db *DB) compactLoop() {
	defer db.loops.Done()
	for {
		m := db.awaitJob()
		if m == nil {
			return
		}
		db.endJob(m, db.runJob(db.ctx, m))
	}
}

// awaitJob begins the next job. It returns nil when the DB is closing.
func (db *DB) awaitJob() *merge {
	db.mu.Lock()
	defer db.mu.Unlock()
	for {
		if db.closing {
			return nil
		}
		f := db.failure.Load()
		free := db.workersMax - db.workers
		may := (f == nil || f.passes) && free > 0
		if may && !time.Now().Before(db.retryAfter) {
			levels, limits := &db.state.Load().version.levels, db.limitsLocked()
			job, ok := db.picker.PickDrop(levels, limits)
			if !ok {
				job, ok = db.picker.Pick(levels, limits)
			}
			if !ok {
				job, ok = db.pickWantedLocked(limits)
			}
			if !ok && db.takeCalmLocked(db.published.seq()) {
				job, ok = db.picker.PickIdle(levels, limits)
			}
			if ok {
				m := &merge{Job: job, offered: free, looped: true}
				if job.Level == 0 { // what others use now comes free long before it ends
					m.offered = max(free, db.workersMax/2)
				}
				m.workers = job.Workers(m.offered)
				db.workers += m.workers
				db.beginJobLocked(m)
				return m
			}
		}
		db.work.Wait()
	}
}

const (
	// leftoverTables is how many tables of level 0 Open merges before it returns, and leftoverBytes
	// how much at most: some milliseconds.
	leftoverTables = 16
	leftoverBytes  = 4 << 20
)

// mergeLeftovers does for a program that runs for an instant, again and again, what it never gives
// the loops the time for: each run leaves a table. It is called before they begin.
func (db *DB) mergeLeftovers() {
	db.mu.Lock()
	levels := &db.state.Load().version.levels
	job, ok := compaction.Job{}, false
	if len(levels[0]) >= leftoverTables {
		job, ok = db.picker.Pick(levels, db.limitsLocked())
	}
	if !ok || job.InputBytes() > leftoverBytes {
		db.mu.Unlock()
		return
	}
	m := &merge{Job: job, offered: 1, workers: 1}
	db.beginJobLocked(m)
	db.mu.Unlock()
	db.endJob(m, db.runJob(db.ctx, m))
}

// wantMerge asks for the deletions in tables with keys from lower to upper, nil being open, to be
// merged away, for readers that keep meeting them. It returns at once. The merge begins when no
// other compaction is due, and leaves alone what is not in a table yet. While one is wanted, and
// while there are snapshots, which may need what was deleted, the wish is forgotten: wish again.
func (db *DB) wantMerge(lower, upper []byte) {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.wanted != nil || len(db.snapshots) > 0 || db.closing || db.opts.ReadOnly {
		return
	}
	levels, deletions := &db.state.Load().version.levels, uint64(0)
	for level := range levels {
		for _, t := range levels.Overlaps(level, lower, upper) {
			deletions += t.Tombstones
		}
	}
	if deletions > 0 {
		db.wanted = compaction.NewManual(levels, lower, upper)
		db.work.Broadcast()
	}
}

// pickWantedLocked returns the next job of what wantMerge was asked for.
func (db *DB) pickWantedLocked(limits *compaction.Limits) (job compaction.Job, ok bool) {
	if db.wanted == nil {
		return job, false
	}
	levels := &db.state.Load().version.levels
	job, step := db.wanted.Next(levels, db.opts.Compaction, limits)
	if step == compaction.Done {
		db.wanted = nil
	}
	return job, step == compaction.Ready
}

// limitsLocked returns what the next job has to leave alone.
func (db *DB) limitsLocked() *compaction.Limits {
	limits := &compaction.Limits{
		Busy:      func(num uint64) bool { return db.busy[num] || db.damaged[num] != "" },
		Snapshots: db.snapshotSeqsLocked(),
		Away:      db.mover.isAwayLocked(),
	}
	s := db.state.Load()
	if len(s.ranges) > 0 {
		limits.Deleted, limits.Between = db.settledLocked(s.flushed()), s.version.between
	}
	if db.opts.Tier.Store != nil {
		limits.Leaving = db.leavingLocked(s.version)
	}
	for m := range db.merges {
		limits.Running = append(limits.Running, &m.Job)
	}
	return limits
}

func (db *DB) beginJobLocked(m *merge) {
	db.jobs++
	db.merges[m] = struct{}{}
	for _, tables := range m.Inputs {
		for _, t := range tables {
			db.busy[t.Num] = true
		}
	}
}

// endJob gives the tables of a job free again. After a failure it decides what follows: damaged
// tables stay out of further compactions, so that damage is neither copied nor tried for ever;
// anything else is tried again a little later.
func (db *DB) endJob(m *merge, err error) {
	job := &m.Job
	damaged := damagedInputs(&m.fitted, err)
	away := errors.Is(err, ErrTierAway)
	ended := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, ErrClosed)
	switch {
	case len(damaged) > 0:
		db.counters.corruptions.Add(1)
		db.log.Error("compaction found corruption; excluding these SSTables from compaction",
			"job", job.String(), "tables", damaged, "error", err)
	case away: // the mover tells
	case err != nil && !ended && job.Idle:
		db.log.Error("idle compaction failed; postponing it", "job", job.String(), "error", err)
	case err != nil && !ended:
		db.log.Error("compaction failed; retrying", "job", job.String(), "error", err)
	}
	db.mu.Lock()
	defer db.mu.Unlock()
	db.jobs--
	delete(db.merges, m)
	if m.looped {
		db.workers -= m.workers
	}
	for _, tables := range job.Inputs {
		for _, m := range tables {
			delete(db.busy, m.Num)
		}
	}
	for _, num := range damaged {
		db.damaged[num] = datadir.TableName(db.dir, num)
	}
	switch {
	case err == nil:
		db.retryPause = 0
	case away: // other jobs go on
		db.storeAwayLocked()
	case len(damaged) == 0 && !ended:
		db.retryPause = min(max(2*db.retryPause, compactRetryMin), compactRetryMax)
		db.retryAfter = time.Now().Add(db.retryPause)
		time.AfterFunc(db.retryPause, db.wake)
	}
	if err != nil {
		db.wanted = nil
		db.repaceLocked() // what it had read does not count any more
	}
	if db.idle != nil && !db.closing {
		db.idle.Reset(idleAfter)
	}
	db.work.Broadcast()
}

// damagedInputs returns the numbers of the inputs that made a job fail by being damaged: the one
// that the error names, or all if they do not hold as many entries as they should. An output that
// does not read back says nothing of them.
func damagedInputs(job *compaction.Job, err error) (nums []uint64) {
	corrupt, isCorrupt := errors.AsType[*CorruptError](err)
	if _, isCount := errors.AsType[*compaction.CountError](err); !isCorrupt && !isCount {
		return nil
	}
	for _, tables := range job.Inputs {
		for _, m := range tables {
			if isCorrupt && corrupt.File == datadir.LocalName(filepath.Dir(corrupt.File), m) {
				return []uint64{m.Num}
			}
			nums = append(nums, m.Num)
		}
	}
	if isCorrupt {
		return nil
	}
	return nums
}

func (db *DB) wake() {
	db.mu.Lock()
	db.work.Broadcast()
	db.mu.Unlock()
}

// runJob does one compaction and installs its result.
func (db *DB) runJob(ctx context.Context, m *merge) error {
	s := db.acquireState() // keeps the inputs open
	if s == nil {
		return ErrClosed
	}
	defer db.releaseState(s)
	inputs := make(map[uint64]*table)
	for _, level := range []int{m.Level, m.Target} {
		for _, t := range s.version.tables[level] {
			inputs[t.meta.Num] = t
		}
	}
	job, unread := db.fitToTier(m, s.version, inputs)
	if m.fitted = job; !job.Move && !job.Drop {
		procs.Begin()
		defer procs.End()
	}
	db.mu.Lock()
	snapshots := db.snapshotSeqsLocked()
	deleted := db.settledLocked(db.state.Load().flushed())
	db.mu.Unlock()

	began, mark := time.Now(), db.dirSync.Mark()
	result, err := compaction.Run(ctx, job, db.opts.Compaction, compaction.Env{
		Workers: m.offered,
		Rest:    db.restOf(ctx, m),
		Read:    &m.read,
		Open: func(meta *sstable.Meta) (sstable.Iterator, error) {
			return inputs[meta.Num].newIter()
		},
		Create: func(level int) (compaction.Output, error) {
			w, err := db.createTable(level)
			if err != nil {
				return nil, err
			}
			w.buries.older, w.buries.from = s.version, level+1
			w.Clear(deleted.Newest())
			return w, nil
		},
		Snapshots: snapshots,
		Deleted:   deleted,
	})
	if err != nil {
		return err
	}
	e := &manifest.Edit{}
	for i := range result.Added {
		e.Added = append(e.Added, LevelTable{Level: job.Target, Meta: &result.Added[i]})
	}
	if !job.Move && len(result.Added) > 0 {
		if err := db.dirSync.Sync(mark); err != nil {
			db.removeTables(e.Added)
			return err
		}
	}
	for i, level := range []int{job.Level, job.Target} {
		for _, m := range job.Inputs[i] {
			e.Removed = append(e.Removed, RemovedTable{Level: level, Num: m.Num})
		}
	}
	if err := db.install(e, nil); err != nil {
		return err
	}
	db.dateUnread(unread) // while the job still keeps others from joining its outputs
	db.countJob(m, &result, time.Since(began))
	return nil
}

func (db *DB) countJob(m *merge, r *compaction.Result, took time.Duration) {
	db.log.Debug("compacted", "job", m.String(), "read", r.Stats.BytesRead,
		"written", r.Stats.BytesWritten, "took", took)
	c := &db.counters
	c.compactions.Add(1)
	if m.fitted.Move {
		c.moves.Add(1)
	}
	c.compactedRead.Add(r.Stats.BytesRead)
	c.compactedWritten.Add(r.Stats.BytesWritten)
	db.mu.Lock()
	if !m.Idle { // which may absorb little for what it rewrites
		worked := took*time.Duration(m.workers) - time.Duration(m.rested.Load())
		db.pace.drain.Observe(&m.fitted, worked)
	}
	delete(db.merges, m) // its inputs are gone
	db.repaceLocked()
	db.mu.Unlock()
}

// install makes e durable in the manifest and its version current. flushed, if not nil, is the
// memtable whose contents e adds: the oldest frozen one.
func (db *DB) install(e *manifest.Edit, flushed *memtable) error {
	added, err := db.openAdded(e)
	if added == nil {
		return err
	}
	db.installing.Lock()
	defer db.installing.Unlock()
	if f := db.failure.Load(); f != nil && !f.passes {
		db.dropOpened(&version{}, added)
		return f.err // nobody knows what the manifest holds: nothing is removed any more
	}
	base := db.state.Load().version // changed only by holders of installing
	opened := added
	for _, level := range base.tables {
		for _, t := range level {
			if opened[t.meta.Num] == nil { // else that takes its place
				opened[t.meta.Num] = t
			}
		}
	}
	var next *version
	if err == nil {
		next, err = base.with(e, opened)
	}
	if err != nil {
		db.dropOpened(base, opened)
		db.removeTables(base.lacks(e.Added))
		return fmt.Errorf("apply a manifest edit of %d SSTables: %w",
			len(e.Added)+len(e.Removed), err)
	}
	db.endRanges(e, next, opened)
	e.NextFile = db.fileNum.Load()
	drops := objectsDroppedBy(e, db.objects, opened, db.age())
	if len(drops) > 0 {
		e.DroppedObjects, e.Age = append(e.DroppedObjects, drops...), db.age()
	}
	if err := db.manifest.Append(e, func() *manifest.Edit { return db.snapshotEdit(next, e) },
		db.newFileNum); err != nil {
		next.unref()
		db.dropOpened(base, opened)
		// The old one is in force: whoever wants the edit tries again.
		if !db.manifest.MayBeCurrent {
			db.removeTables(base.lacks(e.Added))
			return fmt.Errorf("create a manifest: %w", err)
		}
		db.unsettled = append(db.unsettled, base.lacks(e.Added)...)
		return db.fail("write the manifest", err)
	}
	db.removeTables(next.lacks(db.unsettled)) // after a failure an edit restates everything
	db.unsettled = nil
	db.objects = db.objects.Apply(e)
	// Not before the edit is durable: the next one may be a compaction's, and restate all this.
	if e.LogSegment != 0 {
		db.logSegment, db.logStart = e.LogSegment, e.LogStart
	}
	db.lastSeq = max(db.lastSeq, e.LastSeq)
	db.mu.Lock()
	defer db.mu.Unlock()
	if flushed != nil {
		db.frozen = db.frozen[1:]
	}
	for _, a := range e.Added {
		delete(db.making, a.Meta.Num)
	}
	db.ranges = db.ranges.Without(e.Ended)
	for _, d := range drops {
		db.mover.held[d.Table] = struct{}{}
	}
	db.setStateLocked(db.state.Load().mem, db.frozen, next)
	return nil
}

// openAdded opens the new tables of an edit, without a lock: a large compaction makes hundreds, and
// a flush that waited for 500 of them held up writers for 100 ms. On an error it returns those that
// are open by then.
func (db *DB) openAdded(e *manifest.Edit) (map[uint64]*table, error) {
	s := db.acquireState()
	if s == nil {
		return nil, ErrClosed
	}
	defer db.releaseState(s)
	opened := make(map[uint64]*table)
	return opened, db.openTables(s.version.lacks(e.Added), opened) // one that is moved is open
}

// dropOpened closes the tables among opened that base does not list.
func (db *DB) dropOpened(base *version, opened map[uint64]*table) {
	for _, level := range base.tables {
		for _, t := range level {
			if opened[t.meta.Num] == t {
				delete(opened, t.meta.Num)
			}
		}
	}
	for _, t := range opened {
		if err := t.close(); err != nil {
			db.log.Warn("cannot close an SSTable", "file", t.name, "error", err)
		}
	}
}

// removeTables removes the files of new tables that no edit in force names.
func (db *DB) removeTables(added []LevelTable) {
	for _, a := range added {
		if a.Meta.Away() { // the table itself is in use
			_ = db.remover.Remove(datadir.TailName(db.dir, a.Meta.Num)) // or at the next Open
			continue
		}
		db.removeMade(a.Meta.Num)
	}
}

// snapshotEdit states everything that the manifest has to say of v, the version after e.
func (db *DB) snapshotEdit(v *version, e *manifest.Edit) *manifest.Edit {
	whole := &manifest.Edit{
		DatabaseID: db.databaseID,
		LogSegment: db.logSegment,
		LogStart:   db.logStart,
		LastSeq:    max(db.lastSeq, e.LastSeq),
		NextFile:   db.fileNum.Load(),
		LogEnd:     e.LogEnd,
		Added:      v.all(),
		Deleted:    db.state.Load().ranges.Within(0, max(db.lastSeq, e.LastSeq)).Without(e.Ended),
	}
	if e.LogSegment != 0 {
		whole.LogSegment, whole.LogStart = e.LogSegment, e.LogStart
	}
	db.objects.Apply(e).AddTo(whole)
	return whole
}

// Compact flushes the memtable, then compacts the keys from lo to hi, inclusive, into the deepest
// level that has data. A nil bound is unbounded. Compact returns when it has finished, when ctx
// ends or when a compaction fails. ctx does not interrupt the initial flush. Compact does not wait
// for concurrent writes to be compacted.
func (db *DB) Compact(ctx context.Context, lo, hi []byte) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := db.Flush(); err != nil {
		return err
	}
	return db.compactTables(ctx, lo, hi, compaction.NewManual)
}

// compactTables is Compact without the flush.
func (db *DB) compactTables(ctx context.Context, lo, hi []byte,
	newPlan func(l *compaction.Levels, lo, hi []byte) *compaction.Manual,
) error {
	stop := context.AfterFunc(ctx, db.wake)
	defer stop()
	db.mu.Lock()
	defer db.mu.Unlock()
	db.held++
	defer func() { db.held--; db.work.Broadcast() }()
	if db.closing {
		return ErrClosed
	}
	plan := newPlan(&db.state.Load().version.levels, lo, hi)
	for {
		if err := ctx.Err(); err != nil {
			return err
		}
		if db.closing {
			return ErrClosed
		}
		levels := &db.state.Load().version.levels
		job, step := plan.Next(levels, db.opts.Compaction, db.limitsLocked())
		switch step {
		case compaction.Done:
			return nil
		case compaction.Blocked:
			if db.jobs == 0 && db.mover.isAwayLocked() {
				return fmt.Errorf("compact range: %w", ErrTierAway)
			}
			if db.jobs == 0 {
				return fmt.Errorf("compact range: %w", errQuarantined)
			}
			db.work.Wait()
			continue
		}
		m := &merge{Job: job, offered: 1, workers: 1}
		db.beginJobLocked(m)
		db.mu.Unlock()
		err := db.runJobWithin(ctx, m)
		db.endJob(m, err)
		db.mu.Lock()
		if err != nil {
			return err
		}
	}
}

var errQuarantined = errors.New("corrupt SSTables in the range cannot be compacted")

// runJobWithin is runJob until ctx ends or the DB closes, which is ErrClosed.
func (db *DB) runJobWithin(ctx context.Context, m *merge) error {
	within, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(db.ctx, cancel)()
	err := db.runJob(within, m)
	if errors.Is(err, context.Canceled) && ctx.Err() == nil {
		return ErrClosed
	}
	return err
}
