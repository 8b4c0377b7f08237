package lsm

import (
	"context"
	"sync/atomic"
	"time"

	"kvd/compaction"
)

// diskFullFraction is the disk usage above which compactions that reclaim space are not throttled.
const diskFullFraction = 0.9

// throttleFor returns the function that pauses an optional compaction: one that only reclaims space
// or splits an SSTable, and an idle compaction while there are reads. It returns nil for other
// compactions. Without pauses, requests would wait for a processor: for tens of milliseconds when a
// million values have expired at once.
func (cp *compactor) throttleFor(ctx context.Context, m *compactionRun) func(worked time.Duration) {
	if m.unread == nil && (!m.background || !m.Idle && m.Reason != compaction.Garbage) {
		return nil
	}
	var lookups atomic.Int64 // at the previous call by any of the compaction's goroutines
	lookups.Store(cp.db.cache.Lookups())
	return func(worked time.Duration) {
		if now := cp.db.cache.Lookups(); m.Idle && m.unread == nil && lookups.Swap(now) == now {
			return
		}
		pause := cp.throttlePause(worked)
		if pause == 0 || cp.db.diskUsage() > diskFullFraction {
			return
		}
		m.paused.Add(int64(pause))
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		}
	}
}

// throttlePause returns how long to pause after working for the given time. It returns 0 if a
// caller may be waiting for the compaction, for its SSTables or for disk space.
func (cp *compactor) throttlePause(worked time.Duration) time.Duration {
	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()
	if cp.db.closing || cp.db.activeCalls > 0 || cp.requested != nil ||
		cp.db.failure.Load() != nil ||
		cp.db.tiering.marked.round != nil {
		return 0
	}
	return compaction.Rest(worked, cp.db.pace.pressure)
}
