package lsm

import (
	"bytes"
	"context"
	"slices"
	"time"

	"kvd/compaction"
	"kvd/sstable"
)

// MarkCold marks the keys in [lower, upper) as cold, so that they move to Tier.Store without
// waiting for Tier.After. size is the approximate number of bytes just written to the range. A
// typical caller is copying keys that were in the object store of another database. MarkCold
// returns immediately. It does nothing if there is no Tier.Store or if upper <= lower.
//
// Marked ranges are processed in rounds of Compaction.BaseBytes. Each round flushes the keys,
// compacts them into separate SSTables and uploads those SSTables. A caller that pauses while
// [Hooks.IsBehindMarks] is true keeps about three rounds of marked data on the local disk. That is
// more than one, because the next round fills while earlier data is compacted and uploaded.
//
// Marks are advisory. If a compaction fails, or the database is closed before the round runs, the
// keys are treated like any others. While the object store is unavailable, they remain on the local
// disk.
func (h Hooks) MarkCold(lower, upper []byte, size int) {
	db := h.db
	if db.opts.Tier.Store == nil || db.opts.ReadOnly || bytes.Compare(lower, upper) >= 0 {
		return
	}

	db.mu.Lock()
	defer db.mu.Unlock()

	m := &db.tiering.marked
	m.next = m.next.with(bytes.Clone(lower), bytes.Clone(upper))
	m.bytes += uint64(max(size, 0))
	if m.timer == nil {
		m.timer = time.AfterFunc(markPause, m.wake)
	}

	m.timer.Reset(markPause)
	if m.bytes >= db.opts.Compaction.WithDefaults().BaseBytes && m.full.IsZero() {
		m.full = time.Now()
		m.wake()
	}
}

// IsBehindMarks reports whether a full round of data marked by [Hooks.MarkCold] is waiting for the
// previous round to finish. It reports true for at most ten minutes per round, so that a slow
// object store cannot block the caller indefinitely.
func (h Hooks) IsBehindMarks() bool {
	h.db.mu.Lock()
	defer h.db.mu.Unlock()
	full := h.db.tiering.marked.full
	// The ten minutes are maxCheckInterval, the longest time between two checks of
	// tierManager.loop.
	return !full.IsZero() && time.Since(full) < maxCheckInterval
}

// markPause is how long after the last call of MarkCold a round starts even if it is not full.
const markPause = 5 * time.Second

// coldMarks holds the ranges passed to MarkCold. A round compacts their keys into the bottom level.
// If it took other keys along, those could overlap remote SSTables and force their download.
// Compactions therefore split their outputs at the bounds of these ranges.
type coldMarks struct {
	due chan struct{} // signaled to start the next round; not guarded by DB.mu

	round, next keyRanges   // of the running round and of the next one
	bytes       uint64      // size of the next round
	full        time.Time   // when the next round became full; zero if it is not
	timer       *time.Timer // starts the next round after markPause
}

func (m *coldMarks) wake() {
	select {
	case m.due <- struct{}{}:
	default:
	}
}

func (m *coldMarks) overlaps(t *sstable.Meta) bool {
	lo, hi := t.Smallest.User, t.Largest.User
	return len(m.round.within(lo, hi))+len(m.next.within(lo, hi)) > 0
}

// keyRanges is a sorted list of ranges that neither overlap nor touch. It uses only the bounds of
// unreadRange, which tier_split.go defines.
type keyRanges []unreadRange

// from returns the index of the first range whose upper bound is at or after key.
func (k keyRanges) from(key []byte) int {
	i, _ := slices.BinarySearchFunc(k, key, func(r unreadRange, key []byte) int {
		return bytes.Compare(r.upper, key)
	})
	return i
}

// with adds the keys in [lower, upper).
func (k keyRanges) with(lower, upper []byte) keyRanges {
	from := k.from(lower)
	to := from
	for ; to < len(k) && bytes.Compare(k[to].lower, upper) <= 0; to++ {
		if bytes.Compare(k[to].lower, lower) < 0 {
			lower = k[to].lower
		}
		if bytes.Compare(k[to].upper, upper) > 0 {
			upper = k[to].upper
		}
	}
	return slices.Replace(k, from, to, unreadRange{lower: lower, upper: upper})
}

// within returns the ranges that overlap [lo, hi].
func (k keyRanges) within(lo, hi []byte) keyRanges {
	k = k[k.from(lo):]
	if len(k) > 0 && bytes.Equal(k[0].upper, lo) {
		k = k[1:]
	}
	n := 0
	for n < len(k) && bytes.Compare(k[n].lower, hi) <= 0 {
		n++
	}
	return k[:n]
}

// markedWithin returns the marked ranges that have keys in [lo, hi]. It sets their time of last use
// (since) to Tier.After ago (coldCutoff), so that they count as cold already.
func (tm *tierManager) markedWithin(lo, hi []byte) []unreadRange {
	tm.db.mu.Lock()
	defer tm.db.mu.Unlock()
	m := &tm.marked
	ranges := slices.Concat(m.round.within(lo, hi), m.next.within(lo, hi))
	for i := range ranges {
		ranges[i].since = tm.coldCutoff()
	}
	return ranges
}

// compactMarked runs one round. It compacts the marked keys into separate SSTables in the bottom
// level. It then backdates those SSTables: it sets their last use to Tier.After ago, so that they
// are due to move.
func (tm *tierManager) compactMarked(ctx context.Context) {
	m := &tm.marked
	tm.db.mu.Lock()
	round := slices.Clone(m.next)
	m.round = m.next
	m.next = nil
	m.bytes = 0
	m.full = time.Time{}
	tm.db.mu.Unlock()

	if len(round) == 0 {
		return
	}

	failed := tm.db.Flush()
	for i := range round {
		round[i].since = tm.coldCutoff()
		if err := tm.compactMarkedRange(ctx, round[i]); err != nil {
			failed = err // corruption in one range must not hold up the others
		}
	}

	tm.backdateUnread(round) // last, or the compactions' reads would count as use
	tm.db.mu.Lock()
	m.round = nil
	tm.db.mu.Unlock()

	if failed != nil && ctx.Err() == nil {
		tm.db.log.Warn("cannot move keys marked as cold; they remain on the local disk",
			"error", failed)
	}
}

// compactMarkedRange compacts the keys of r into the bottom level, and splits the SSTables there
// that also have other keys.
func (tm *tierManager) compactMarkedRange(ctx context.Context, r unreadRange) error {
	if err := tm.db.beginCall(); err != nil {
		return err
	}
	defer tm.db.endCall()

	// NewManualBefore plans a manual compaction that ends before r.upper, which is exclusive.
	if err := tm.db.compactor.compactTables(ctx, r.lower, r.upper,
		compaction.NewManualBefore); err != nil {
		return err
	}

	only := func() []unreadRange { return []unreadRange{r} }
	for _, t := range tm.bottomTables(r) { // SSTables that predate the mark
		if t.remote != nil || r.contains(t.meta) || tm.mustStayLocal(t) {
			continue
		}
		if err := tm.splitTable(ctx, t, only); err != nil {
			return err
		}
	}
	return nil
}
