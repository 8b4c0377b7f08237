package lsm

import (
	"context"
	"errors"
	"path/filepath"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/pacing"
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
// snapshots, and installs its result (runJob, in compact_run.go).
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
	pacedCalls atomic.Int32                 // DB.activeCalls that compact with Hooks.WithYield
	yield      atomic.Pointer[pacing.Yield] // see Hooks.SetCompactionYield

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
