package lsm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/pacing"
	"kvd/lsm/internal/staging"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// compactionInput reads an SSTable sequentially without evicting other blocks from the cache.
var compactionInput = sstable.IterOptions{NoFill: true, ReadaheadBytes: 256 << 10}

// compactRetryMin and compactRetryMax bound the exponential backoff after a failed compaction.
// Retries must not be rare, because writes are throttled until one succeeds. While the disk is
// full the pause does not grow, because only compactions can free space.
const (
	compactRetryMin = time.Second
	compactRetryMax = 10 * time.Second
)

// compactor schedules and runs compactions. Package compaction chooses the SSTables of a job and
// merges them. The compactor decides which kind of job is due (pickLocked), gives it files and
// snapshots, and installs its result (runJob).
//
// Apart from the compactions that keep each level within its target size, there are these kinds:
//
//   - A drop removes SSTables that are all garbage, without reading them.
//   - A purge rewrites one SSTable in place, when the disk has no space for a merge (sweep.go).
//   - A compaction of value files collects their garbage (value_gc.go).
//   - A requested compaction removes tombstones that slow down iterators (compact_reads.go).
//   - An idle compaction improves the tree while there are no writes (idle.go).
//
// A sweep is a series of purges over all SSTables that may have garbage. An SSTable is busy while
// it is the input of a job, and no other job may use it then.
//
// Optional jobs run only if they have earned their cost, through the work that they save readers
// or the space that they free; see compaction.Credit.
//
// The fields after yield are guarded by DB.mu.
type compactor struct {
	db         *DB
	seeks      seekCredit
	pacedCalls atomic.Int32                 // DB.activeCalls that are compactions with DB.WithYield
	yield      atomic.Pointer[pacing.Yield] // see DB.SetCompactionYield

	picker *compaction.Picker
	// requested is set by requestCompaction, and nil if there is no request.
	requested       *compaction.Manual
	tombstoneCredit compaction.Credit           // earned for requested, by stepping over tombstones
	running         map[*compactionRun]struct{} // running compactions
	workers         int                         // goroutines in use by background compactions
	maxWorkers      int                         // limit for workers; see compaction.Workers

	retryAfter time.Time     // after a failure, background compactions pause until this time
	retryCause error         // that failure
	retryPause time.Duration // backoff after the last compaction; 0 if it succeeded

	lacksSpace bool // a job is waiting for disk space
	hadGarbage bool // hasExcessGarbageLocked was true at Open
	sweep      sweep
	idleSeq    sstable.Seq // the last write before the latest idle period
	openSeq    sstable.Seq // the last write before Open
	noValueJob valueSearch // the last search that found no compaction of value files
}

// compactionRun is a running compaction.
type compactionRun struct {
	compaction.Job
	maxWorkers int           // goroutines that it may use
	workers    int           // goroutines that it needs
	background bool          // started by compactor.loop
	mayBypass  bool          // see staging.Bypass; a manual compaction must rewrite its inputs
	read       atomic.Uint64 // entries read so far
	paused     atomic.Int64  // total throttling pauses of its goroutines, in nanoseconds
	written    atomic.Int64  // bytes of its outputs so far
	purgeShare uint64        // a purge must free 1/purgeShare of its input; 0 for other jobs

	// Used only by the goroutine that runs the compaction.
	unread   []unreadRange  // set by splitTable: the ranges to split off
	adjusted compaction.Job // Job as it is run, after the changes of adjustJob and staging.Bypass
	// whyKept is why a compaction of value files may have kept garbage without failing.
	whyKept error
}

// loop runs background compactions, one at a time. There are compaction.WorkersMax loops, and
// maxWorkers limits how many goroutines work at once.
func (cp *compactor) loop() {
	defer cp.db.loops.Done()
	for {
		m := cp.awaitJob()
		if m == nil {
			return
		}
		err := cp.runJob(cp.db.ctx, m)
		cp.endJob(m, err)
	}
}

// awaitJob blocks until it can start a compaction. It returns nil when the DB is closing.
func (cp *compactor) awaitJob() *compactionRun {
	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()

	for {
		if cp.db.closing {
			return nil
		}
		if m := cp.nextJobLocked(); m != nil {
			m.background = true
			m.mayBypass = true
			m.workers = m.Workers(m.maxWorkers)
			cp.workers += m.workers
			cp.beginJobLocked(m)
			return m
		}
		cp.db.work.Wait()
	}
}

// nextJobLocked returns the job that a background worker may start now, or nil.
func (cp *compactor) nextJobLocked() *compactionRun {
	switch f := cp.db.failure.Load(); {
	case f != nil && !f.transient:
		return nil
	case !time.Now().Before(cp.retryAfter):
		return cp.pickLocked(cp.maxWorkers - cp.workers)
	case errors.Is(cp.retryCause, errNoSpace):
		// Other jobs pause after a failure, but the sweep frees the space that the retry needs.
		return cp.pickPurgeLocked(cp.db.disk.State(), cp.limitsLocked())
	}
	return nil
}

// pickLocked returns the most urgent job for at most the given workers, or nil. It tries the kinds
// of jobs in the order of their priority.
func (cp *compactor) pickLocked(workers int) *compactionRun {
	if workers <= 0 { // only an idle compaction of value files may exceed the limit
		return cp.pickExtraLocked()
	}

	levels := &cp.db.state.Load().version.levels
	limits := cp.limitsLocked()
	space := cp.db.disk.State()
	cp.db.valueGarbage.startLocked()

	// A drop frees space without reading or writing an SSTable.
	job, ok := cp.picker.PickDrop(levels, limits)
	if !ok {
		cp.scheduleExpiryLocked()
	}

	// Value files (value_files.go) have priority for one worker, unless level 0 is large or the
	// last job has failed. If that worker cannot keep up, the tree falls behind, which adds workers
	// and then throttles writes.
	if !ok && !cp.isCompactingValuesLocked() && len(levels[0]) < urgentSweepMaxL0 &&
		cp.retryPause == 0 {
		job, ok = cp.pickValuesLocked(space, limits)
	}

	// If space is short, the jobs that free it come next.
	if !ok && space.Full != nil {
		job, ok = cp.picker.PickReclaim(levels, limits)
	}
	if !ok && cp.isSweepUrgentLocked(space) {
		// A purge runs alone, so start nothing else while it waits for the running jobs.
		if m := cp.pickPurgeLocked(space, limits); m != nil || len(cp.running) > 0 {
			return m
		}
	}

	// Then come the regular compactions, and last the optional ones.
	if !ok {
		job, ok = cp.picker.Pick(levels, limits)
	}
	if !ok {
		job, ok = cp.pickRequestedLocked(limits)
	}
	if !ok && cp.db.writeIdle.consumeLocked(cp.db.published.Seq()) {
		cp.idleSeq = cp.db.writeIdle.seen
		job, ok = cp.pickIdleLocked(levels, limits)
	}
	if !ok {
		job, ok = cp.pickValuesLocked(space, limits)
	}

	cp.lacksSpace = cp.lacksSpace || limits.LacksSpace
	if !ok {
		return cp.pickPurgeLocked(space, limits)
	}

	// A compaction of level 0 may take more workers than are free, because the others become free
	// long before it ends.
	if job.Level == 0 {
		workers = max(workers, cp.maxWorkers/2)
	}
	if job.Level == 0 && cp.db.bulk.areProcessorsFreeLocked(&job) {
		workers = max(workers, cp.db.opts.compactionWorkers(procs.All())-cp.workers)
	}
	return &compactionRun{Job: job, maxWorkers: workers}
}

// scheduleExpiryLocked schedules a check for the next time at which expired entries add garbage.
// The horizon is the time up to which entries have expired for all readers, and an open snapshot
// holds it back; see expiry.go. If the expiry time has passed but is still beyond the horizon, the
// Close of that snapshot causes the check instead.
func (cp *compactor) scheduleExpiryLocked() {
	at, ok := cp.picker.NextExpiry()
	if !ok {
		return
	}
	if now := cp.db.expiry.now(); at > now || at <= cp.db.expiry.horizonLocked() {
		cp.db.writeIdle.checkAfterLocked(time.Duration(at - now))
	}
}

// limitsLocked returns the constraints under which the next job is picked; compaction.Limits
// describes each of them. It also adapts the target sizes of the picker to the disk space and to
// bulk writes; see bulkDetector.
func (cp *compactor) limitsLocked() *compaction.Limits {
	space := cp.db.disk.State()
	cp.picker.Configure(cp.db.bulk.shapeLocked(space))
	limits := &compaction.Limits{
		FreeSpace:          uint64(max(cp.outputSpaceLocked(space), 1)),
		Busy:               func(num uint64) bool { return cp.db.busy[num] },
		Corrupt:            func(num uint64) bool { return cp.db.quarantined[num] != "" },
		Credit:             compaction.Credit{Wasted: cp.seeks.earned.Load()},
		Snapshots:          &cp.db.snapshots,
		Expired:            cp.db.expiry.horizonLocked(),
		IsStoreUnreachable: cp.db.tiering.isUnavailableLocked(),
	}

	limits.Credit.IsAtRest = cp.db.writeIdle.account.IsAtRest(cp.db.uptime())
	if cp.db.ingester.placing { // an ingestion is adding SSTables, so no compaction may start
		limits.Busy = func(uint64) bool { return true }
	}

	s := cp.db.state.Load()
	if len(s.ranges) > 0 {
		limits.Deleted = cp.db.ranges.stableLocked(s.flushed()).Lists()
		limits.Between = s.version.between
	}
	if cp.db.opts.Tier.Store != nil {
		limits.Leaving = cp.db.tiering.leavingLocked(s.version)
	}
	for m := range cp.running {
		limits.Running = append(limits.Running, &m.Job)
	}
	return limits
}

// beginJobLocked registers m as running and marks its inputs as busy, until endJob.
func (cp *compactor) beginJobLocked(m *compactionRun) {
	cp.db.jobs++
	cp.running[m] = struct{}{}
	for _, tables := range m.Inputs {
		for _, t := range tables {
			cp.db.busy[t.Num] = true
		}
	}
}

// endJob releases the inputs of a job and handles its error. Corrupt inputs are quarantined, so
// that the corruption is neither copied nor retried forever. After other errors, compactions resume
// after a pause.
func (cp *compactor) endJob(m *compactionRun, err error) {
	job := &m.Job
	corrupt := corruptInputs(&m.adjusted, err)
	isStoreUnavailable := errors.Is(err, ErrTierAway)
	isCanceled := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, ErrClosed)

	// A job that lacks space has not failed. It is only postponed.
	if err != nil && !isCanceled && !errors.Is(err, errNoSpace) {
		cp.db.events.emit(Event{Kind: EventCompaction, Err: err,
			FromLevel: job.Level, ToLevel: job.Target})
	}

	switch {
	case len(corrupt) > 0:
		cp.db.counters.corruptions.Add(1)
		cp.db.events.emit(Event{Kind: EventCorruption, Err: err})
		cp.db.log.Error("compaction found corruption; excluding these SSTables from compaction",
			"job", job.String(), "tables", corrupt, "error", err)
	case isStoreUnavailable: // tierManager.loop logs outages
	case errors.Is(err, errNoSpace):
		cp.db.log.Debug("compaction postponed", "job", job.String(), "error", err)
	case err != nil && !isCanceled && job.Idle:
		cp.db.log.Error("idle compaction failed; postponing it", "job", job.String(), "error", err)
	case err != nil && !isCanceled:
		cp.db.log.Error("compaction failed; retrying", "job", job.String(), "error", err)
	}

	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()

	cp.db.jobs--
	delete(cp.running, m)
	if m.background {
		cp.workers -= m.workers
	}

	for _, tables := range job.Inputs {
		for _, t := range tables {
			delete(cp.db.busy, t.Num)
		}
	}
	for _, num := range corrupt {
		cp.db.quarantined[num] = datadir.TableName(cp.db.dir, num)
	}

	// Decide whether background compactions pause.
	switch {
	case err == nil:
		cp.retryPause = 0
	case isStoreUnavailable: // jobs without remote inputs continue
		cp.db.tiering.setUnavailableLocked()
	case !m.background && errors.Is(err, errNoSpace): // the caller purges instead
	case len(corrupt) == 0 && !isCanceled:
		cp.retryPause = min(max(2*cp.retryPause, compactRetryMin), compactRetryMax)
		if errors.Is(err, errNoSpace) || cp.db.disk.State().Full != nil {
			cp.retryPause = compactRetryMin
		}
		cp.retryAfter = time.Now().Add(cp.retryPause)
		cp.retryCause = err
		time.AfterFunc(cp.retryPause, cp.db.wake)
	}

	// After an error, abandon the optional work, and reset the state that counted on this job.
	if err != nil {
		cp.requested = nil
		cp.idleSeq = 0
		cp.db.bulk.endLocked()    // idle detection, which ends bulk writes, is now suspended
		cp.sweep.cause.share = 0  // forces another sweep, which repeats a failed purge
		cp.db.pace.updateLocked() // its progress no longer reduces the pressure
	}
	cp.db.trimmer.schedule()
	cp.db.work.Broadcast()
}

// corruptInputs returns the numbers of the corrupt inputs that caused err: the SSTable that the
// error names, or all inputs if the entry count was wrong. Corruption of an output implicates no
// input.
func corruptInputs(job *compaction.Job, err error) (nums []uint64) {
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

// wake makes the goroutines that wait on db.work check their conditions again.
func (db *DB) wake() {
	db.mu.Lock()
	db.work.Broadcast()
	db.mu.Unlock()
}

// runJob does one compaction and installs its result.
func (cp *compactor) runJob(ctx context.Context, m *compactionRun) error {
	s := cp.db.acquireTables() // keeps the inputs open
	if s == nil {
		return ErrClosed
	}
	defer cp.db.releaseState(s)

	inputs := make(map[uint64]*table)
	cp.db.mu.Lock()
	for _, tables := range m.Inputs { // they are busy, so the current version still lists them
		for _, meta := range tables {
			inputs[meta.Num] = cp.db.state.Load().version.byNum[meta.Num]
		}
	}
	cp.db.mu.Unlock()

	// Leave out the inputs that need no rewrite. adjustJob (tier_split.go) does so for tiering, and
	// returns in unread the key ranges that are cold. staging.Bypass returns in moved the ingested
	// SSTables that only change their level.
	job, unread := cp.db.tiering.adjustJob(m, s.version, inputs)
	var moved []*sstable.Meta
	if m.mayBypass {
		job, moved = staging.Bypass(job, func(in, of *sstable.Meta) bool {
			_, has := inputs[in.Num].bytesOverlapping(of)
			return has
		})
	}

	m.adjusted = job
	if !job.Move && !job.Drop {
		procs.Begin()
		defer procs.End()
	}

	// Find out which entries the job may drop:
	//
	//   - Versions that no snapshot needs.
	//   - Entries that stable range tombstones cover: those that are flushed and that no snapshot
	//     precedes.
	//   - Expired entries.
	//   - Entries that a filter finds obsolete, by lookups in other SSTables.
	//
	// This is one critical section, so that the filters and the job agree on the snapshots.
	cp.db.mu.Lock()
	snapshots := cp.db.snapshots.Separating(job.Seqs())
	stable := cp.db.ranges.stableLocked(cp.db.state.Load().flushed())
	expired := cp.db.expiry.horizonLocked()
	var obsolete func(sstable.Key) bool
	switch {
	case job.Level == ValueLevel:
		filter := cp.db.newValueFilterLocked(s, cp.db.published.Seq())
		obsolete = filter.isObsolete
		defer func() { m.whyKept = cmp.Or(m.whyKept, filter.err) }()
	case m.purgeShare != 0:
		obsolete = cp.db.newPurgeFilterLocked(s.version, &job, cp.db.published.Seq()).isObsolete
	}
	cp.db.mu.Unlock()
	deleted := stable.Lists().Overlapping(job.Range())

	// Merge the inputs.
	began := time.Now()
	mark := cp.db.dirSync.Mark() // so that the Sync below notices any failed sync meanwhile
	env := compaction.Env{
		Workers:  m.maxWorkers,
		Throttle: cp.throttleFor(ctx, m),
		Read:     &m.read,
		Open: func(meta *sstable.Meta) (sstable.Iterator, error) {
			return inputs[meta.Num].newIter()
		},
		Create: func(level int) (compaction.Output, error) {
			if err := cp.checkOutputSpace(m); err != nil {
				return nil, err
			}
			w, err := cp.db.createTable(level)
			if err != nil {
				return nil, err
			}
			// Let w estimate the garbage that its entries cause in deeper levels; see
			// shadowEstimator.
			w.shadow.older = s.version
			w.shadow.from = level + 1
			w.out.written = &m.written
			w.Clear(deleted.Newest()) // records that these range tombstones have been applied
			return w, nil
		},
		Snapshots: snapshots,
		Deleted:   deleted,
		Expired:   expired,
		Obsolete:  obsolete,
	}

	if m.purgeShare != 0 {
		if isWorth, err := cp.isWorthPurging(ctx, m, env); !isWorth {
			return err
		}
	}
	result, err := compaction.Run(ctx, job, cp.db.disk.State().Compaction, env)
	if err != nil {
		return err
	}

	// Compact may return as soon as the edit is installed, and Metrics must then include these.
	cp.db.counters.compactedRead.Add(result.Stats.BytesRead)
	cp.db.counters.compactedWritten.Add(result.Stats.BytesWritten)

	// Make the names of the outputs durable, and replace the inputs with them.
	e := &manifest.Edit{}
	for i := range result.Added {
		e.Added = append(e.Added, LevelTable{Level: job.Target, Meta: &result.Added[i]})
	}
	if !job.Move && len(result.Added) > 0 {
		if err := cp.db.dirSync.Sync(mark); err != nil {
			cp.db.removeTables(e.Added)
			return err
		}
	}
	for i, level := range []int{job.Level, job.Target} {
		for _, meta := range job.Inputs[i] {
			e.Removed = append(e.Removed, RemovedTable{Level: level, Num: meta.Num})
		}
	}
	for _, meta := range moved {
		e.Removed = append(e.Removed, RemovedTable{Level: job.Level, Num: meta.Num})
		e.Added = append(e.Added, LevelTable{Level: job.Target, Meta: meta})
	}
	if err := cp.installOutputs(e, env.Throttle); err != nil {
		return err
	}

	// Outputs with cold keys must not count as just used. Reset their last use before endJob, after
	// which other compactions may merge them.
	cp.db.tiering.backdateUnread(unread)
	cp.countJob(m, &result, time.Since(began))
	return nil
}

// installOutputs is DB.install, but if a server has called DB.SetCompactionYield, it calls the
// function rest, which may pause, after it has opened each SSTable.
func (cp *compactor) installOutputs(e *manifest.Edit, rest func(time.Duration)) error {
	if cp.serverYield() == nil {
		rest = nil
	}
	return cp.db.installPaced(e, nil, rest)
}

// countJob reports a successful compaction, and updates the estimates that depend on it.
func (cp *compactor) countJob(m *compactionRun, r *compaction.Result, took time.Duration) {
	cp.db.log.Debug("compacted", "job", m.String(), "read", r.Stats.BytesRead,
		"written", r.Stats.BytesWritten, "took", took)
	cp.db.events.emit(Event{Kind: EventCompaction, Duration: took,
		FromLevel: m.Level, ToLevel: m.Target,
		BytesRead: r.Stats.BytesRead, BytesWritten: r.Stats.BytesWritten})
	c := &cp.db.counters
	c.compactions.Add(1)
	if m.adjusted.Move {
		c.moves.Add(1)
	}

	cp.db.mu.Lock()
	cp.sweep.freed = cp.sweep.freed || m.purgeShare != 0
	cp.db.writeIdle.account.NoteOutput(r.Stats.BytesWritten, m.Idle)
	if m.Level == 0 && m.Target > 0 {
		cp.seeks.reset()
	}
	if !m.Idle { // an idle compaction may rewrite much to absorb little, distorting the rate
		worked := took*time.Duration(m.workers) - time.Duration(m.paused.Load())
		cp.db.pace.drain.Observe(&m.adjusted, worked)
	}

	delete(cp.running, m) // its inputs are gone
	cp.db.pace.updateLocked()
	cp.db.mu.Unlock()
}

// Compact flushes the memtable, then compacts the keys from lo to hi, inclusive, into the deepest
// level that has data. A nil bound is unbounded. Compact returns when it has finished, when ctx
// ends or when a compaction fails. ctx does not interrupt the initial flush. Compact does not wait
// for concurrent writes to be compacted.
//
// If the disk has no room to merge the levels, Compact instead rewrites their SSTables one at a
// time, which also reclaims the space of deleted and overwritten data.
//
// Compact also removes the garbage from each value file that has at least an eighth of its data in
// the range. If a value file is known to be corrupt, if there is no room to rewrite it, or if its
// keys cannot be looked up, Compact continues with the others and then returns the reason.
func (db *DB) Compact(ctx context.Context, lo, hi []byte) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := db.Flush(); err != nil {
		return err
	}
	return db.compactor.compactOrPurge(ctx, lo, hi)
}

// compactTables is Compact without the flush. newPlan creates the plan that yields the jobs, one
// after another. The caller is between beginCall and endCall.
func (cp *compactor) compactTables(ctx context.Context, lo, hi []byte,
	newPlan func(l *compaction.Levels, lo, hi []byte) *compaction.Manual,
) error {
	stop := context.AfterFunc(ctx, cp.db.wake)
	defer stop()

	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()

	if cp.db.closing {
		return ErrClosed
	}

	plan := newPlan(&cp.db.state.Load().version.levels, lo, hi)
	for {
		if err := ctx.Err(); err != nil {
			return err
		}
		if cp.db.closing {
			return ErrClosed
		}

		levels := &cp.db.state.Load().version.levels
		job, step := plan.Next(levels, cp.db.disk.State().Compaction, cp.limitsLocked())
		switch step {
		case compaction.Done:
			return nil
		case compaction.Blocked:
			// Without a running job to wait for, the inputs are either remote or corrupt.
			if cp.db.jobs == 0 && cp.db.tiering.isUnavailableLocked() {
				return fmt.Errorf("compact range: %w", ErrTierAway)
			}
			if cp.db.jobs == 0 {
				return fmt.Errorf("compact range: %w", errQuarantined)
			}
			cp.db.work.Wait()
			continue
		}

		m := &compactionRun{Job: job, maxWorkers: 1, workers: 1}
		if err := cp.runManualLocked(ctx, m); err != nil {
			return err
		}
	}
}

// runManualLocked runs m on the caller's goroutine. It releases DB.mu meanwhile.
func (cp *compactor) runManualLocked(ctx context.Context, m *compactionRun) error {
	cp.beginJobLocked(m)
	cp.db.mu.Unlock()
	defer cp.db.mu.Lock()

	// A move or a drop writes no SSTable, and a purge checks the space itself. Other jobs may need
	// as much as their inputs take, which may be free once the obsolete files are deleted.
	need := int64(m.InputBytes())
	skipsCheck := m.Move || m.Drop || m.purgeShare != 0
	err := errNoSpace
	if skipsCheck || need <= cp.db.disk.State().CompactionSpace ||
		need <= cp.db.disk.measureAfterCleanup().CompactionSpace {
		err = cp.runJobContext(ctx, m)
	}
	cp.endJob(m, err)
	return err
}

var errQuarantined = errors.New("corrupt SSTables in the range cannot be compacted")

// runJobContext is like runJob, but also stops with ErrClosed when the DB is closed.
func (cp *compactor) runJobContext(ctx context.Context, m *compactionRun) error {
	within, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(cp.db.ctx, cancel)()
	err := cp.runJob(within, m)
	if errors.Is(err, context.Canceled) && ctx.Err() == nil {
		return ErrClosed
	}
	return err
}
