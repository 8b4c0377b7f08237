package lsm

import (
	"context"
	"time"

	"kvd/compaction"
)

// fullShare is which part of the disk is in use when merges free room as fast as they can.
const fullShare = 0.9

// restOf returns what has a merge rest that only frees room, or cuts a table; nil for others.
// Requests would wait for a processor beside it: tens of milliseconds when a million values have
// expired at once.
func (cp *compactor) restOf(ctx context.Context, m *merge) func(worked time.Duration) {
	if m.unread == nil && (!m.looped || m.Idle || m.Reason != compaction.Garbage) {
		return nil
	}
	return func(worked time.Duration) {
		pause := cp.restAfter(worked)
		if pause == 0 || cp.db.diskShare() > fullShare {
			return
		}
		m.rested.Add(int64(pause))
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		}
	}
}

// restAfter is 0 as soon as anybody may wait for the merge, for its tables or for room.
func (cp *compactor) restAfter(worked time.Duration) time.Duration {
	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()
	if cp.db.closing || cp.db.held > 0 || cp.wanted != nil || cp.db.failure.Load() != nil ||
		cp.db.tiering.marked.round != nil {
		return 0
	}
	return compaction.Rest(worked, cp.db.pace.pressure)
}
