package lsm

import (
	"kvd/compaction"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// A short-lived program leaves a new SSTable on every run, and never stays up long enough for a
// background compaction. Open and Close therefore run overdue compactions themselves. The program
// waits for those, so they run only if they are worth their cost. The measure of that is credit:
// the benefit of a job, expressed as the bytes that it may compact; see compaction.Credit. Its
// field Wasted is the work that the job would have saved. Credit.Pays(cost, garbage, written) also
// counts the garbage that the job reclaims and, if IsIdle is set, the newly written bytes.
const (
	// minLeftoverTables is the number of SSTables in level 0 from which a compaction in Open is
	// worth its syncs.
	minLeftoverTables = 16
	// maxLeftoverTables is the number of SSTables in level 0 from which Close compacts it whatever
	// the credit, because the next run's writes would be throttled.
	maxLeftoverTables = 48
	// Close then reads up to maxLeftoverFactor times Compaction.BaseBytes, which covers the largest
	// job of level 0.
	maxLeftoverFactor = 32
)

// compactAtOpen runs before the background loops start. It removes the SSTables that are all
// garbage. It also compacts level 0, if that costs no more than earlier runs have spent on opening
// its SSTables.
func (cp *compactor) compactAtOpen() {
	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()

	for {
		job, ok := cp.picker.PickDrop(&cp.db.state.Load().version.levels, cp.limitsLocked())
		if !ok || !cp.runNowLocked(job) {
			break
		}
	}

	if n := uint64(len(cp.db.state.Load().version.levels[0])); n >= minLeftoverTables {
		// If each run has left one SSTable, the n runs have opened about n*n/2 in total.
		credit := compaction.Credit{Wasted: n * n / 2 * compaction.TableCredit}
		cp.catchUpLocked(cp.isLevelZeroFullLocked, credit, 0) // this run has written nothing yet
	}

	cp.hadGarbage = cp.hasExcessGarbageLocked()
	cp.openSeq = cp.db.published.Seq()
}

// maxReplayBytes is the size of the memtables that Close may leave to the next Open. Each read-only
// Open would replay them again.
const maxReplayBytes = 4 << 20

// prepareClose flushes and compacts what the next process would inherit, because that process may
// be read-only. A server, which is recognized by its call of SetCompactionYield, skips this,
// because its restart continues the work. A database whose jobs may need downloads from an object
// store or a backup also skips it. The result is that of flushAtClose.
func (db *DB) prepareClose() (synced sstable.Seq) {
	isServer := db.compactor.yield.Load() != nil
	mayDownload := db.opts.Tier.Store != nil || db.opts.Restore != nil
	if isServer || mayDownload {
		return 0
	}
	if db.beginCall() != nil {
		return 0
	}
	defer db.endCall()

	synced = db.flushAtClose()
	db.compactor.compactAtClose()
	db.compactor.collectValuesAtClose()
	return synced
}

// flushAtClose flushes large memtables. It first syncs the WAL, so that no failure of the flush can
// lose a write, and returns the last sequence number that it has synced, or 0 if it has synced
// nothing. If that number covers all writes, Close ignores the errors that the flush has caused.
func (db *DB) flushAtClose() (synced sstable.Seq) {
	db.commit.Lock()
	last := db.commit.lastSeq
	used := db.commit.mem.used
	for _, m := range db.state.Load().frozen {
		used += m.used
	}
	db.commit.Unlock()

	hasFailed := db.failure.Load() != nil // Close must report an earlier failure
	if used <= maxReplayBytes || hasFailed || db.disk.State().IsLow {
		return 0
	}
	if err := db.Apply(new(Batch), Sync); err != nil { // an empty batch syncs the WAL
		return 0
	}
	_ = db.Flush() // a failure has been logged, and the next Open replays the WAL
	return last
}

// compactAtClose runs the compactions that the next process should not inherit, in two steps:
//
//  1. It compacts level 0 if that is full. The bytes that this process has flushed there pay for
//     the jobs, so a process that wrote little waits little, until maxLeftoverTables is reached.
//  2. If there was too much garbage at Open, it starts jobs until this process has compacted
//     BaseBytes. A process that has written nothing skips this step. The step is not in Open,
//     because Open cannot tell a short run from a server.
func (cp *compactor) compactAtClose() {
	db := cp.db
	db.mu.Lock()
	defer db.mu.Unlock()

	db.bulk.endLocked() // bulk writes let level 0 grow larger; see compact_bulk.go
	v := db.state.Load().version
	credit := compaction.Credit{IsIdle: true}
	baseBytes := db.disk.State().Compaction.WithDefaults().BaseBytes
	if len(v.levels[0]) >= maxLeftoverTables {
		credit.Wasted = maxLeftoverFactor * baseBytes
	}

	written := min(db.counters.flushed.Load(), v.sizes()[0])
	cp.catchUpLocked(cp.isLevelZeroFullLocked, credit, written)
	if !cp.hadGarbage || db.published.Seq() == cp.openSeq {
		return
	}

	cp.catchUpLocked(func() bool {
		return db.counters.compactedRead.Load() < baseBytes && cp.hasExcessGarbageLocked()
	}, compaction.Credit{Wasted: maxLeftoverFactor * baseBytes}, 0)
}

func (cp *compactor) isLevelZeroFullLocked() bool {
	return cp.picker.IsLevelZeroFull(&cp.db.state.Load().version.levels)
}

// hasExcessGarbageLocked reports whether the garbage would pay for rewriting the whole tree.
func (cp *compactor) hasExcessGarbageLocked() bool {
	s := cp.db.state.Load()
	sizes := s.version.sizes()
	// deletedBytes(0) counts what all range tombstones cover. Only the garbage pays, so Pays gets
	// an empty credit and no written bytes.
	garbage := s.version.garbage(cp.db.expiry.now()) + s.deletedBytes(0)
	return garbage >= minIdleFlushBytes && compaction.Credit{}.Pays(sizes.Total(), garbage, 0)
}

// catchUpLocked runs or awaits compactions while isBehind is true, as long as the credit and the
// written bytes pay for them. It stops after any failure, of the database or of a compaction (which
// sets retryPause), and does nothing if an SSTable is quarantined as corrupt. It releases DB.mu
// meanwhile.
func (cp *compactor) catchUpLocked(isBehind func() bool, credit compaction.Credit, written uint64) {
	db := cp.db
	before := db.counters.compactedRead.Load()
	for db.failure.Load() == nil && cp.retryPause == 0 && len(db.quarantined) == 0 {
		levels := &db.state.Load().version.levels
		limits := cp.limitsLocked()
		if db.closing || !isBehind() {
			return
		}

		// The cost is all that has been compacted since this call began, including the running
		// jobs. The 0 in the calls of Pays means that no reclaimed garbage is credited.
		cost := db.counters.compactedRead.Load() - before
		for _, job := range limits.Running {
			cost += job.InputBytes()
		}
		if len(limits.Running) > 0 && credit.Pays(cost, 0, written) {
			db.work.Wait()
			continue
		}

		job, ok := cp.picker.Pick(levels, limits)
		if !ok || !credit.Pays(cost+job.InputBytes(), 0, written) {
			return
		}
		if succeeded := cp.runNowLocked(job); !succeeded {
			return
		}
	}
}

// runNowLocked runs a job while the caller waits, and reports whether it has succeeded. Unlike a
// manual compaction, the job may leave some of its tables unrewritten; see staging.Bypass.
func (cp *compactor) runNowLocked(job compaction.Job) bool {
	workers := cp.db.opts.compactionWorkers(procs.All())
	m := &compactionRun{Job: job, maxWorkers: workers, workers: job.Workers(workers),
		mayBypass: true}
	return cp.runManualLocked(cp.db.ctx, m) == nil
}
