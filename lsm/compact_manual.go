package lsm

import (
	"context"
	"errors"
	"fmt"

	"kvd/compaction"
)

// This file implements manual compactions, which a program requests with DB.Compact. Their jobs run
// one after another on the caller's goroutine, and not on a background worker.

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
