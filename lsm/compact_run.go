package lsm

import (
	"cmp"
	"context"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/staging"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// This file runs one compaction, whether a background worker (compact.go) or a caller
// (compact_manual.go) has started it. It merges the inputs, installs the outputs, and updates the
// statistics.

// runJob does one compaction and installs its result.
func (cp *compactor) runJob(ctx context.Context, m *compactionRun) error {
	s := cp.db.acquireTables() // keeps the inputs open
	if s == nil {
		return ErrClosed
	}
	defer cp.db.releaseState(s)

	inputs := make(map[uint64]*table)
	cp.db.mu.Lock()
	for _, tables := range m.Inputs { // they are busy, so the current version still lists them
		for _, meta := range tables {
			inputs[meta.Num] = cp.db.state.Load().version.byNum[meta.Num]
		}
	}
	cp.db.mu.Unlock()

	// Leave out the inputs that need no rewrite. adjustJob (tier_split.go) does so for tiering, and
	// returns in unread the key ranges that are cold. staging.Bypass returns in moved the ingested
	// SSTables that only change their level.
	job, unread := cp.db.tiering.adjustJob(m, s.version, inputs)
	var moved []*sstable.Meta
	if m.mayBypass {
		job, moved = staging.Bypass(job, func(in, of *sstable.Meta) bool {
			_, has := inputs[in.Num].bytesOverlapping(of)
			return has
		})
	}

	m.adjusted = job
	if !job.Move && !job.Drop {
		procs.Begin()
		defer procs.End()
	}

	// Find out which entries the job may drop:
	//
	//   - Versions that no snapshot needs.
	//   - Entries that stable range tombstones cover: those that are flushed and that no snapshot
	//     precedes.
	//   - Expired entries.
	//   - Entries that a filter finds obsolete, by lookups in other SSTables.
	//
	// This is one critical section, so that the filters and the job agree on the snapshots.
	cp.db.mu.Lock()
	snapshots := cp.db.snapshots.Separating(job.Seqs())
	stable := cp.db.ranges.stableLocked(cp.db.state.Load().flushed())
	expired := cp.db.expiry.horizonLocked()
	var obsolete func(sstable.Key) bool
	switch {
	case job.Level == ValueLevel:
		filter := cp.db.newValueFilterLocked(s, cp.db.published.Seq())
		obsolete = filter.isObsolete
		defer func() { m.whyKept = cmp.Or(m.whyKept, filter.err) }()
	case m.purgeShare != 0:
		obsolete = cp.db.newPurgeFilterLocked(s.version, &job, cp.db.published.Seq()).isObsolete
	}
	cp.db.mu.Unlock()
	deleted := stable.Lists().Overlapping(job.Range())

	// Merge the inputs.
	began := time.Now()
	mark := cp.db.dirSync.Mark() // so that the Sync below notices any failed sync meanwhile
	env := compaction.Env{
		Workers:  m.maxWorkers,
		Throttle: cp.throttleFor(ctx, m),
		Read:     &m.read,
		Open: func(meta *sstable.Meta) (sstable.Iterator, error) {
			return inputs[meta.Num].newIter()
		},
		Create: func(level int) (compaction.Output, error) {
			if err := cp.checkOutputSpace(m); err != nil {
				return nil, err
			}
			w, err := cp.db.createTable(level)
			if err != nil {
				return nil, err
			}
			// Let w estimate the garbage that its entries cause in deeper levels; see
			// shadowEstimator.
			w.shadow.older = s.version
			w.shadow.from = level + 1
			w.out.written = &m.written
			w.Clear(deleted.Newest()) // records that these range tombstones have been applied
			return w, nil
		},
		Snapshots: snapshots,
		Deleted:   deleted,
		Expired:   expired,
		Obsolete:  obsolete,
	}

	if m.purgeShare != 0 {
		if isWorth, err := cp.isWorthPurging(ctx, m, env); !isWorth {
			return err
		}
	}
	result, err := compaction.Run(ctx, job, cp.db.disk.State().Compaction, env)
	if err != nil {
		return err
	}

	// Compact may return as soon as the edit is installed, and Metrics must then include these.
	cp.db.counters.compactedRead.Add(result.Stats.BytesRead)
	cp.db.counters.compactedWritten.Add(result.Stats.BytesWritten)

	// Make the names of the outputs durable, and replace the inputs with them.
	e := &manifest.Edit{}
	for i := range result.Added {
		e.Added = append(e.Added, LevelTable{Level: job.Target, Meta: &result.Added[i]})
	}
	if !job.Move && len(result.Added) > 0 {
		if err := cp.db.dirSync.Sync(mark); err != nil {
			cp.db.removeTables(e.Added)
			return err
		}
	}
	for i, level := range []int{job.Level, job.Target} {
		for _, meta := range job.Inputs[i] {
			e.Removed = append(e.Removed, manifest.RemovedTable{Level: level, Num: meta.Num})
		}
	}
	for _, meta := range moved {
		e.Removed = append(e.Removed, manifest.RemovedTable{Level: job.Level, Num: meta.Num})
		e.Added = append(e.Added, LevelTable{Level: job.Target, Meta: meta})
	}
	if err := cp.installOutputs(e, env.Throttle); err != nil {
		return err
	}

	// Outputs with cold keys must not count as just used. Reset their last use before endJob, after
	// which other compactions may merge them.
	cp.db.tiering.backdateUnread(unread)
	cp.countJob(m, &result, time.Since(began))
	return nil
}

// installOutputs is DB.install, but if a server has called Hooks.SetCompactionYield, it calls the
// function rest, which may pause, after it has opened each SSTable.
func (cp *compactor) installOutputs(e *manifest.Edit, rest func(time.Duration)) error {
	if cp.serverYield() == nil {
		rest = nil
	}
	return cp.db.installPaced(e, nil, rest)
}

// countJob reports a successful compaction, and updates the estimates that depend on it.
func (cp *compactor) countJob(m *compactionRun, r *compaction.Result, took time.Duration) {
	cp.db.log.Debug("compacted", "job", m.String(), "read", r.Stats.BytesRead,
		"written", r.Stats.BytesWritten, "took", took)
	cp.db.events.emit(Event{Kind: EventCompaction, Duration: took,
		FromLevel: m.Level, ToLevel: m.Target,
		BytesRead: r.Stats.BytesRead, BytesWritten: r.Stats.BytesWritten})
	c := &cp.db.counters
	c.compactions.Add(1)
	if m.adjusted.Move {
		c.moves.Add(1)
	}

	cp.db.mu.Lock()
	cp.sweep.freed = cp.sweep.freed || m.purgeShare != 0
	cp.db.writeIdle.account.NoteOutput(r.Stats.BytesWritten, m.Idle)
	if m.Level == 0 && m.Target > 0 {
		cp.seeks.reset()
	}
	if !m.Idle { // an idle compaction may rewrite much to absorb little, distorting the rate
		worked := took*time.Duration(m.workers) - time.Duration(m.paused.Load())
		cp.db.pace.drain.Observe(&m.adjusted, worked)
	}

	delete(cp.running, m) // its inputs are gone
	cp.db.pace.updateLocked()
	cp.db.mu.Unlock()
}
