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
func (db *DB) restOf(ctx context.Context, m *merge) func(worked time.Duration) {
	if m.unread == nil && (!m.looped || m.Idle || m.Reason != compaction.Garbage) {
		return nil
	}
	return func(worked time.Duration) {
		pause := db.restAfter(worked)
		if pause == 0 || db.diskShare() > fullShare {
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
func (db *DB) restAfter(worked time.Duration) time.Duration {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.closing || db.held > 0 || db.wanted != nil || db.failure.Load() != nil ||
		db.mover.marked.round != nil {
		return 0
	}
	return compaction.Rest(worked, db.pace.pressure)
}
