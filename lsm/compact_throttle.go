package lsm

import (
	"context"
	"math"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/pacing"
)

// This file slows down background work, so that it leaves processor and disk time for requests. The
// work runs in steps, and may pause after each. The pause comes from one of three sources:
//
//   - Hooks.WithYield attaches a yield function to the context of one call. A yield function is a
//     callback that is told how long a step took, and blocks for as long as the server sees fit.
//   - Hooks.SetCompactionYield sets such a function for the work that the database starts itself.
//   - Without either, fixedThrottleFor pauses optional compactions by a fixed rule.
//
// The further compactions fall behind, the shorter their pauses become; see compactor.urgency.

// SetCompactionYield makes background compactions, the background scrub and uploads to the tier
// yield to the requests of a server. Between their steps they call yield, concurrently, with the
// processor and disk time that they have used. yield may block in proportion. They do not call it
// if writes are about to be delayed, or if a caller may be waiting for them.
func (h Hooks) SetCompactionYield(yield func(ctx context.Context, worked time.Duration)) {
	h.db.compactor.yield.Store(&yield)
}

// WithYield returns a context in which [DB.Compact], [DB.Scrub] and backups call yield like the
// work that [Hooks.SetCompactionYield] lists. They do not call it while the disk is nearly full,
// because they may hold space or free it.
func (h Hooks) WithYield(ctx context.Context,
	yield func(ctx context.Context, worked time.Duration)) context.Context {
	return pacing.With(ctx, func(ctx context.Context, worked time.Duration) {
		if !h.db.disk.isTight() {
			yield(ctx, worked)
		}
	})
}

// serverYield returns the argument of SetCompactionYield, or nil.
func (cp *compactor) serverYield() pacing.Yield {
	if yield := cp.yield.Load(); yield != nil {
		return *yield
	}
	return nil
}

// yieldUnlessUrgent calls yield, which may be nil, after a step that took the time worked. The more
// urgent compactions are (see urgency), the less of that time it reports, down to no call at all.
func (cp *compactor) yieldUnlessUrgent(ctx context.Context, yield pacing.Yield,
	worked time.Duration) {
	if yield == nil {
		return
	}
	cp.db.pace.refresh()
	worked = compaction.Deferrable(worked, cp.urgency())
	if worked > 0 {
		yield(ctx, worked)
	}
}

// yieldToServer is the pacing.Yield of background work other than compactions, such as the scrub
// and uploads to the tier. That work can hold up compactions or writes, so it also pauses less when
// compactions are urgent.
func (cp *compactor) yieldToServer(ctx context.Context, worked time.Duration) {
	cp.yieldUnlessUrgent(ctx, cp.serverYield(), worked)
}

// throttleFor returns the function that pauses a compaction between its steps, or nil. The pause
// comes from the yield function of Hooks.WithYield, or else from that of Hooks.SetCompactionYield,
// or else from fixedThrottleFor. A manual compaction pauses only with the function of
// Hooks.WithYield. A job that splits an SSTable for tiering (m.unread is set; see tier_split.go)
// counts as background work.
func (cp *compactor) throttleFor(ctx context.Context, m *compactionRun) func(worked time.Duration) {
	requested := pacing.From(ctx)
	if !m.background && m.unread == nil && requested == nil {
		return nil
	}

	fixed := cp.fixedThrottleFor(ctx, m)
	charged := new(atomic.Int64) // bytes of output whose disk time has been passed to yield
	return func(worked time.Duration) {
		yield := requested
		if yield == nil {
			yield = cp.serverYield() // the first compaction may begin before the server
		}
		if yield == nil {
			fixed(worked)
			return
		}

		began := time.Now()
		written := m.written.Load()
		newBytes := written - charged.Swap(written)
		cp.yieldUnlessUrgent(ctx, yield, worked+pacing.DiskTime(newBytes))
		m.paused.Add(int64(time.Since(began)))
	}
}

// fixedThrottleFor is throttleFor where the latency of requests is unknown. It pauses only optional
// compactions: one that reclaims space or splits an SSTable, and an idle compaction while there are
// requests. Without pauses, requests would wait for a processor: for tens of milliseconds when a
// million values have expired at once.
func (cp *compactor) fixedThrottleFor(ctx context.Context, m *compactionRun) func(time.Duration) {
	if m.unread == nil && !m.Idle && m.Reason != compaction.Garbage {
		return func(time.Duration) {}
	}

	requests := newActivity(cp.db)
	return func(worked time.Duration) {
		if m.Idle && m.unread == nil && !requests.isRecent() {
			return
		}
		pause := compaction.PauseAfter(worked, cp.urgency())
		if pause == 0 {
			return
		}
		m.paused.Add(int64(pause))
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		}
	}
}

// activityMemory is how long after a read or a write an idle compaction keeps pausing. Under a
// light load, one step of a compaction often sees no request, so this period spans many steps.
const activityMemory = 100 * time.Millisecond

// activity detects the reads and writes of a database. It is safe for concurrent use.
type activity struct {
	db    *DB
	seen  atomic.Uint64 // count at the previous check
	until atomic.Int64  // activityMemory after the latest change, in nanoseconds of DB.uptime
}

func newActivity(db *DB) *activity {
	a := &activity{db: db}
	a.seen.Store(a.count())
	return a
}

// count changes with every write, and with every read of an SSTable by a request.
func (a *activity) count() uint64 {
	lookups := a.db.cache.Lookups()
	a.db.mu.Lock()
	defer a.db.mu.Unlock()
	return uint64(lookups) + uint64(a.db.published.Seq())
}

// isRecent reports whether a call within the last activityMemory has found a new read or write.
func (a *activity) isRecent() bool {
	now := a.db.uptime()
	if n := a.count(); a.seen.Swap(n) != n {
		a.until.Store(int64(now + activityMemory))
	}
	return int64(now) < a.until.Load()
}

// urgency returns the write pressure, which measures how far compactions are behind; see pacer. It
// returns infinity if a caller may be waiting for a compaction, for its SSTables, for disk space or
// for the memory of a flushed memtable.
func (cp *compactor) urgency() float64 {
	if cp.db.disk.isTight() {
		return math.Inf(1)
	}

	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()

	// activeCalls counts the calls that Close waits for (see DB.beginCall). Those in pacedCalls
	// have asked to be slowed down with Hooks.WithYield, so only the others count as waiting.
	isCallerWaiting := cp.db.closing || cp.db.activeCalls > int(cp.pacedCalls.Load())
	// marked.round is set while the keys of Hooks.MarkCold are being compacted. db.uncleaned counts
	// the flushed memtables whose memory the cleaner has yet to examine.
	isWorkRequested := cp.requested != nil || cp.db.tiering.marked.round != nil
	if isCallerWaiting || isWorkRequested || cp.db.failure.Load() != nil || cp.db.uncleaned > 0 {
		return math.Inf(1)
	}
	return cp.db.pace.pressure
}
