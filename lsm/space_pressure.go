package lsm

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
)

// spaceThrottle is the part of the pacer that keeps garbage from filling the disk. It raises the
// write pressure (see pacer) when free space is low, so that compactions can reclaim garbage as
// fast as writes create it. Garbage is overwritten, deleted or expired data.
//
// disk.Plan.Pressure computes that pressure. Its main term is 0 while there is space for 8
// memtables, 1 with space for 4, and reaches stallPressure with space for about 2.6. Its other
// term, for a compaction backlog that may outgrow the free space, is at most 2. This file decides
// whether the result applies, and stalls writes if it is high.
type spaceThrottle struct {
	isLimiting atomic.Bool  // space, rather than the backlog, limits the write rate
	stallEnd   atomic.Int64 // DB.uptime at which the stall ends at the latest; 0 without one

	// Guarded by DB.mu.
	pressure       float64 // the last result of measureLocked
	overwriteShare float64 // fraction of the last flush whose keys may have existed
}

// stallPressure is the pressure from which writes wait for space. A delay alone does not suffice,
// because it relies on an estimate of the rate of compaction.
const stallPressure = 2.5

// minOverwriteShare is the fraction of a flush that must have existing keys for it to count as
// overwriting. That fraction is estimated from the Bloom filters of the older SSTables (see
// estimateInsertShare), whose false positives make some new keys look like existing ones. The limit
// is high enough that those alone do not reach it.
const minOverwriteShare = 0.25

// measureLocked returns the term of the write pressure for low disk space. A delay helps only
// if compactions can free space meanwhile. The term is therefore 0 without garbage, and once a
// sweep (see sweep.go) has examined all of it and no compaction is running. A disk that has only
// live data, or data that snapshots retain, thus fills without delay.
func (t *spaceThrottle) measureLocked(db *DB, s *readState) float64 {
	space := db.disk.State()
	pressure := space.Pressure(&s.version.levels, s.version.sizes(),
		db.compactor.outputSpaceLocked(space), db.tiering.isUnavailableLocked())
	if pressure == 0 || space.Full != nil {
		return 0 // on a full disk, new data is rejected instead
	}

	// No memtable awaits a flush, and the sweep has covered all flushed writes.
	isSwept := len(s.frozen) == 0 && db.compactor.sweep.swept.Load() >= uint64(s.flushed())
	if isSwept && len(db.compactor.running) == 0 {
		return 0
	}

	// There is no garbage to wait for if version.garbage estimates less than a memtable of it,
	// counting the entries that have expired by now. That estimate omits overwrites with values of
	// equal size, so the last flush must also have overwritten few keys.
	if t.overwriteShare < minOverwriteShare &&
		s.version.garbage(db.expiry.horizonLocked()) < uint64(space.MemtableBytes) {
		return 0
	}
	return pressure
}

// updateLocked returns the write pressure, given its term for the compaction backlog. It also
// begins or ends a stall for disk space; see awaitSpace. It sets isLimiting in two cases:
//
//   - The term for space is at least 1, and at least the term for the backlog.
//   - The term for space has reached stallPressure, however high the backlog is.
func (t *spaceThrottle) updateLocked(db *DB, s *readState, backlog float64) float64 {
	t.pressure = t.measureLocked(db, s)
	t.isLimiting.Store(t.pressure >= min(max(backlog, 1), stallPressure))
	if t.pressure < stallPressure {
		t.stallEnd.Store(0)
	} else {
		t.stallEnd.CompareAndSwap(0, int64(db.uptime()+maxReclaimWait))
	}
	return max(backlog, t.pressure)
}

// awaitSpace blocks during a stall for disk space. Compactions may be unable to free any, so a
// stall ends after maxReclaimWait. Writes are then only delayed, until the disk is full.
func (pc *pacer) awaitSpace(ctx context.Context) error {
	for int64(pc.db.uptime()) < pc.space.stallEnd.Load() && pc.db.failure.Load() == nil {
		// Fail early if the caller's deadline leaves no time for another sleep and the write; see
		// paceMargin in write_stall.go.
		deadline, limited := ctx.Deadline()
		if ctx.Err() != nil || (limited && time.Until(deadline) < pacePoll+paceMargin) {
			return fmt.Errorf("%w: compactions must first free disk space", ErrTooLate)
		}
		signal(pc.db.disk.wake)
		time.Sleep(pacePoll)
		pc.waited.Add(int64(pacePoll))
	}
	return nil
}

// noticeSpace recomputes the delay if a measurement of the disk has changed the pressure.
func (pc *pacer) noticeSpace() {
	pc.db.mu.Lock()
	defer pc.db.mu.Unlock()
	if s := pc.db.state.Load(); s != nil && pc.space.measureLocked(pc.db, s) != pc.space.pressure {
		pc.updateLocked()
	}
}
