package lsm

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/pacing"
	"kvd/lsm/internal/scrubplan"
	"kvd/lsm/procs"
)

// scrubber detects corruption while the database is open. Once per Options.ScrubPeriod it reads
// every file that recovery or a read would need, bypassing the page cache, and repairs what it can
// from memory.
//
// One goroutine, loop, does all the work. It schedules files (scrubplan), checks them one at a
// time (scrub_files.go) in small steps (scrub_read.go), and repairs them (scrub_repair.go). Between
// steps it holds neither a read state nor an open file, so even a slow scrub does not pin disk
// space or memtables.
//
// The time of each file's last scrub is kept only in memory. After a restart all files are equally
// due and are read in random order, so a database that restarts more often than once per period
// still scrubs each file once per period on average. Persisting the times would make that exact,
// but would cost a write per scrubbed file and add a file that can be corrupted. After a crash,
// which may have affected the disk, the first pass takes 1/crashSpeedup of the period.
type scrubber struct {
	db *DB

	requests chan *scrubRequest
	manifest scrubMark // of the manifest and CURRENT

	manifestBytes atomic.Int64 // estimated size of the manifest at its last scrub
	bytesLeft     int64        // SSTable bytes that this pass has yet to read; guarded by DB.mu

	// A pass ends when every file that existed at its start has been scrubbed or deleted.
	pass        atomic.Uint64 // number of the current pass; 0 during Open
	began       atomic.Int64  // start of the current pass, in nanoseconds of DB.uptime
	passes      atomic.Uint64 // completed passes
	lastPass    atomic.Int64  // duration of the last pass, in nanoseconds
	bytes       atomic.Uint64 // bytes read
	corruptions atomic.Uint64 // corrupt regions found
	repaired    atomic.Uint64 // corrupt regions repaired
}

// scrubMark records when a file was last scrubbed. The scrubber writes it and Metrics reads it.
type scrubMark struct {
	tiebreak uint64        // orders files with the same read time; random and immutable
	pass     atomic.Uint64 // pass in which the file was last scrubbed, or created
	read     atomic.Int64  // the time of that, in nanoseconds of DB.uptime
}

// initNew initializes the mark of a new file as just scrubbed. Files that exist at Open get time 0.
func (m *scrubMark) initNew(db *DB) {
	m.tiebreak = rand.Uint64()
	if pass := db.scrub.pass.Load(); pass > 0 {
		m.pass.Store(pass)
		m.read.Store(int64(db.uptime()))
	}
}

// uptime is the monotonic time since Open.
func (db *DB) uptime() time.Duration { return time.Since(db.pace.epoch) }

const maxReportedCorruptions = 100

// scrubRequest asks for an immediate scrub. It comes from DB.Scrub, or from a read that has found
// corruption.
type scrubRequest struct {
	ctx   context.Context
	table *table        // the only file to scrub; nil means all files
	done  chan struct{} // closed when report and err are set

	report ScrubReport
	err    error
}

// Scrub immediately verifies every SSTable block, the manifest and the WAL. It makes the same
// checks as the background scrub, without a rate limit (but see [Hooks.WithYield]). It repairs
// corruption if an intact copy of the data is in memory or a repeated read succeeds.
//
// Corruption is listed in the report and is not an error. An error means that the scrub did not
// finish: ctx ended, the database was closed ([ErrClosed]), or it was opened read-only
// ([ErrReadOnly]). The report then covers the files read so far.
func (db *DB) Scrub(ctx context.Context) (ScrubReport, error) {
	if db.opts.ReadOnly {
		return ScrubReport{}, fmt.Errorf(
			"%w: Scrub needs write access for repairs; use Check instead", ErrReadOnly)
	}
	r := &scrubRequest{ctx: ctx}
	err := db.scrub.request(r)
	return r.report, err
}

// request passes r to the scrub goroutine and waits until it has been served.
func (sc *scrubber) request(r *scrubRequest) error {
	r.done = make(chan struct{})
	select {
	case <-sc.db.done:
		return ErrClosed
	case <-r.ctx.Done():
		return r.ctx.Err()
	case sc.requests <- r:
	}
	<-r.done
	return r.err
}

// scrubRun is the private state of the scrub goroutine. Times are values of DB.uptime.
//
// The background scrub is limited by a token bucket. plan computes the rate at which every file is
// read within its period, and await blocks before each read until that rate has earned its bytes.
type scrubRun struct {
	db           *DB
	period       time.Duration // if negative, only requests are served
	timer        *time.Timer
	rate         float64       // bytes per second
	plannedAt    time.Duration // when rate was computed
	stepBegan    time.Duration // when the last read was admitted
	earned       float64       // bytes that the rate limit allows now
	earnedAt     time.Duration // when earned was updated
	current      *scrubMark    // of the file being read
	bytesRead    int64         // bytes read of that file
	skippedBytes int64         // planned for the previous file but not read; still to be earned

	request *scrubRequest // being served, without a rate limit; nil in the background
	next    *scrubRequest // the request that interrupted the background scrub
}

// crashSpeedup is the factor by which the first pass after a crash is faster than others.
const crashSpeedup = 16

// These errors stop the scrub of a file early. They do not indicate corruption.
var (
	errScrubGone      = errors.New("scrub stopped: the file is obsolete")
	errScrubPreempted = errors.New("scrub stopped: another scrub has started")
)

// loop is the scrub goroutine.
func (sc *scrubber) loop() {
	defer sc.db.loops.Done()

	now := sc.db.uptime()
	r := &scrubRun{db: sc.db, period: sc.db.opts.ScrubPeriod, stepBegan: now, earnedAt: now,
		timer: time.NewTimer(sc.db.opts.ScrubPeriod)}
	if sc.db.crashed && r.period > 0 {
		r.period = max(r.period/crashSpeedup, 1)
	}
	defer r.timer.Stop()

	for r.step() {
	}

	if r.next != nil {
		r.next.err = ErrClosed
		close(r.next.done)
	}
}

// step reads one file, or serves one request. It returns false when the DB is closing.
func (r *scrubRun) step() bool {
	if r.next != nil {
		r.request = r.next
		r.next = nil
		r.stepBegan = r.db.uptime()
		r.serve()
		close(r.request.done)
		r.request = nil
		r.stepBegan = r.db.uptime()
		r.earnedAt = r.stepBegan
		r.earned = 0
		r.skippedBytes = 0
		return true
	}

	if r.period < 0 {
		select {
		case <-r.db.done:
			return false
		case r.next = <-r.db.scrub.requests:
			return true
		}
	}

	items := r.plan()
	if items == nil {
		return false
	}

	err := r.visit(&items[0])
	if errors.Is(err, ErrClosed) {
		return false
	}

	if err != nil && !errors.Is(err, errScrubPreempted) {
		r.db.log.Warn("scrub cannot read a file; will retry",
			"file", items[0].name(r.db), "error", err)
	}
	r.endPass()
	return true
}

// plan returns the files in the order in which they are due, and updates the rate. It returns nil
// if the DB is closed.
func (r *scrubRun) plan() []scrubItem {
	items := r.db.scrub.items()
	sortScrub(items)

	// The rate must earn the sizes of the files plus a correction. That correction, ahead, adds the
	// bytes that were skipped, and subtracts those that are already earned or have been read.
	ahead := r.skippedBytes - int64(r.earned)
	if len(items) > 0 && items[0].mark == r.current {
		ahead -= r.bytesRead
	}
	r.plannedAt = r.db.uptime()

	files := make([]scrubplan.File, len(items))
	for i := range items {
		files[i] = scrubplan.File{Bytes: items[i].bytes, Read: items[i].read}
	}
	r.rate = scrubplan.Rate(files, ahead, r.plannedAt, r.period)
	return items
}

// serve serves r.request: it scrubs one SSTable, or runs a whole pass without a rate limit.
func (r *scrubRun) serve() {
	q := r.request
	s := &r.db.scrub
	if t := q.table; t != nil {
		q.err = r.visit(&scrubItem{table: t, mark: &t.mark, bytes: t.fileBytes()})
		return
	}

	began := r.db.uptime()
	s.began.Store(int64(began))
	s.beginPass()
	items := r.db.scrub.items()
	sortScrub(items)

	for i := range items {
		q.err = r.visit(&items[i])
		if q.err != nil {
			break
		}
		r.serveRepair()
	}
	q.report.Took = r.db.uptime() - began
	r.endPass()
}

// serveRepair serves a waiting request for one SSTable during a requested pass, which may take
// hours. A request for another pass stays in r.next.
func (r *scrubRun) serveRepair() {
	if r.next == nil {
		select {
		case r.next = <-r.db.scrub.requests:
		default:
		}
	}
	if pass := r.request; r.next != nil && r.next.table != nil {
		r.step()
		r.request = pass
	}
}

// endPass starts the next pass if the current one is complete.
func (r *scrubRun) endPass() {
	s := &r.db.scrub
	items := r.db.scrub.items()
	for i := range items {
		if items[i].mark.pass.Load() < s.pass.Load() {
			return
		}
	}

	if items == nil {
		return // closed
	}

	now := int64(r.db.uptime())
	s.lastPass.Store(now - s.began.Load())
	s.began.Store(now)
	s.passes.Add(1)
	s.beginPass()
	r.period = r.db.opts.ScrubPeriod
}

// await blocks until the rate limit allows reading the given number of bytes.
func (r *scrubRun) await(bytes int64) error {
	db := r.db
	// A requested scrub has no rate limit. It only lets the caller's yield function, if there is
	// one, pause it in favor of other work; see Hooks.WithYield.
	if q := r.request; q != nil {
		runtime.Gosched() // a step takes a millisecond of processor time, so let others run
		if yield := pacing.From(q.ctx); yield != nil {
			yield(q.ctx, db.uptime()-r.stepBegan+pacing.DiskTime(bytes))
			r.stepBegan = db.uptime()
		}
		select {
		case <-db.done:
			return ErrClosed
		case <-q.ctx.Done():
			return q.ctx.Err()
		default:
			return nil
		}
	}

	// Whatever the rate, pause in proportion to the work of the previous step. If a server has
	// called Hooks.SetCompactionYield, its function decides for how long.
	pauseEnd := db.uptime()
	if db.compactor.serverYield() != nil {
		db.compactor.yieldToServer(db.ctx, pauseEnd-r.stepBegan+pacing.DiskTime(bytes))
	} else {
		pauseEnd += procs.ScrubShare.Pause(pauseEnd - r.stepBegan)
	}

	for {
		now := db.uptime()
		r.earned += r.rate * (now - r.earnedAt).Seconds()
		r.earnedAt = now

		// Files may be added or removed during a long wait, so compute the rate again.
		if now >= r.plannedAt+r.period/scrubplan.MinShare {
			if items := r.plan(); items == nil {
				return ErrClosed
			}
		}

		left := scrubplan.Pause(float64(bytes+r.skippedBytes)-r.earned, r.rate)
		left = max(left, pauseEnd-now)
		if left <= 0 {
			r.stepBegan = now
			r.earned = 0
			r.skippedBytes = 0
			return nil
		}

		r.timer.Reset(min(left, max(r.period/scrubplan.MinShare, time.Millisecond)))
		select {
		case <-db.done:
			return ErrClosed
		case r.next = <-db.scrub.requests:
			return errScrubPreempted
		case <-r.timer.C:
		}
	}
}
