package lsm

import (
	"context"
	"time"

	"kvd/compaction"
)

// diskFullFraction is which part of the disk is in use when merges free room as fast as they can.
const diskFullFraction = 0.9

// throttleFor returns what has a merge rest that only frees room, or cuts a table; nil for others.
// Requests would wait for a processor beside it: tens of milliseconds when a million values have
// expired at once.
func (cp *compactor) throttleFor(ctx context.Context, m *compactionRun) func(worked time.Duration) {
	if m.unread == nil && (!m.background || m.Idle || m.Reason != compaction.Garbage) {
		return nil
	}
	return func(worked time.Duration) {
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

// throttlePause is 0 as soon as anybody may wait for the merge, for its tables or for room.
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
