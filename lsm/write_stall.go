package lsm

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/procs"
)

// pacer slows commits down smoothly when flushes or compactions fall behind, so that nobody ever
// waits for a whole one. The delay of each byte is recomputed when the tree changes; commits queue
// for it in virtual time, in which the next free moment is one number.
type pacer struct {
	db *DB

	nanosPerByte atomic.Uint64 // float64 bits; 0 = no delay
	nextSlot     atomic.Int64  // nanoseconds since epoch at which the next commit may start
	epoch        time.Time
	waited       atomic.Int64 // nanoseconds, for the metrics
	lastUpdate   atomic.Int64 // nanoseconds since epoch, the last time a writer had it recomputed

	// Guarded by DB.mu.
	pressure   float64 // when the tree last changed
	drain      compaction.Drain
	flushRate  float64   // bytes per second of the last flush
	flushBegan time.Time // of the one that runs, or the last
}

const (
	// paceQuantum is the shortest sleep; less is carried forward. Few writers wait when they wait
	// seldom and for long. Overwriting 4 GB of 1 KB values with 10 ms, p99 is 1 to 2 us, p99.9 98
	// to 189 us, and p99.99 10 ms. With 200 us, of which waking up is the greater part, it was 253,
	// 830 to 1110, and 1.7 to 3.4 ms; with 5 ms p99.9 was 890 us. Overwriting 20 GB, where more
	// writers wait, p99.9 is 57 to 160 us with 10 ms and 61 to 99 with 15.
	paceQuantum = 15 * time.Millisecond
	// maxCommitDelay bounds the share of one commit, however large, so that nobody waits long for
	// what was meant to keep waits short.
	maxCommitDelay = 100 * time.Millisecond
	// pacePoll is how long a sleep lasts before it looks whether there is still a reason for it.
	pacePoll = 20 * time.Millisecond
	// paceMargin is how long before its caller's deadline a turn must come to be taken. Without,
	// callers who ask again at once take each turn when it is just within their time, and nearly
	// all of them miss it by what the sleeps and the way of the answer take.
	paceMargin = 25 * time.Millisecond
	// paceUpdateInterval is how often a writer that is delayed has the delay recomputed: on a slow
	// disk a memtable lasts for ten seconds, in which a compaction gets on.
	paceUpdateInterval = time.Second
)

// active reports whether commits are delayed at all.
func (p *pacer) active() bool { return p.nanosPerByte.Load() != 0 }

// wait delays a commit of the given size by its share. Who would wait for longer than the
// caller does leaves the queue. Otherwise writes wait behind those of callers long gone: of a node
// whose disk had no room to compact, with callers of 0.1 to 1 s, 16 were acknowledged and 840 not.
func (pc *pacer) wait(ctx context.Context, bytes int) error {
	now := int64(time.Since(pc.epoch))
	then := pc.lastUpdate.Load()
	if now-then > int64(paceUpdateInterval) && pc.lastUpdate.CompareAndSwap(then, now) {
		pc.db.mu.Lock()
		pc.updateLocked()
		pc.db.mu.Unlock()
		now = int64(time.Since(pc.epoch))
	}
	rate := math.Float64frombits(pc.nanosPerByte.Load())
	share := min(int64(rate*float64(bytes)), int64(maxCommitDelay))
	deadline, limited := ctx.Deadline()
	var d time.Duration
	for {
		old := pc.nextSlot.Load()
		next := max(old, now) + share
		d = time.Duration(next - now)
		if limited && d >= paceQuantum && time.Until(deadline) < d+paceMargin {
			return fmt.Errorf("%w: a delay of %v would miss the deadline", ErrTooLate, d)
		}
		if pc.nextSlot.CompareAndSwap(old, next) {
			break
		}
	}
	if d < paceQuantum {
		return nil
	}
	turn := time.Now().Add(d)
	for left := d; left > 0 && pc.active() && pc.db.failure.Load() == nil; left = time.Until(turn) {
		if ctx.Err() != nil {
			// Of another queue, should this one have ended meanwhile; that costs it one share.
			pc.nextSlot.Add(-share)
			return fmt.Errorf("%w: request ended with %v of the delay remaining", ErrTooLate, left)
		}
		step := min(left, pacePoll)
		time.Sleep(step)
		pc.waited.Add(int64(step))
	}
	return nil
}

// updateLocked recomputes from the state of the tree the delay, and how many goroutines may
// merge. The caller holds mu.
func (pc *pacer) updateLocked() {
	s := pc.db.state.Load()
	if s == nil {
		return
	}
	const sample = 1 << 20
	running := make([]compaction.Progress, 0, 8)
	for m := range pc.db.compactor.running {
		running = append(running, compaction.Progress{Job: &m.Job, Read: m.read.Load()})
	}
	pressure := compaction.Pressure(&s.version.levels, pc.db.opts.Compaction, running,
		pc.db.tiering.isUnavailableLocked())
	pc.pressure = pressure
	if workers := compaction.Workers(pressure, procs.All()); workers != pc.db.compactor.maxWorkers {
		pc.db.compactor.maxWorkers = workers
		pc.db.work.Broadcast()
	}
	// As if each worker finds something to do. With many processors this is too much, and an
	// overload settles at a higher pressure.
	drain := pc.drain.Rate() * float64(pc.db.compactor.maxWorkers)
	d := compaction.Delay(pressure, sample, drain)
	if pc.flushRate > 0 && len(pc.db.frozen) > 0 {
		// With one frozen memtable the flush has a whole memtable's time to finish. With two it
		// gets twice the time that it seems to take, because on a busy disk one does take twice as
		// long as another, and writers stood still for up to 160 ms. That costs nothing: it has
		// work until the memtable is full.
		rate := float64(pc.db.opts.MemtableBytes) / max(time.Since(pc.flushBegan).Seconds(), 1e-6)
		waiting := float64(len(pc.db.frozen)) / maxFrozen
		d = max(d, compaction.Delay(waiting, sample, min(rate, pc.flushRate)/2))
	}
	pc.nanosPerByte.Store(math.Float64bits(float64(d) / sample))
	if d == 0 {
		// Who queued for the old delay is not to be waited for by those who come.
		pc.nextSlot.Store(0)
	}
	pc.db.writeIdle.armLocked()
}

// flushedLocked notes a flush of so many bytes of pairs.
func (p *pacer) flushedLocked(bytes uint64, took time.Duration) {
	p.flushRate = float64(bytes) / max(took.Seconds(), 1e-6)
}

// maxFrozen is how many frozen memtables may wait for their flush before commits wait too. The
// pacer slows commits down long before.
const maxFrozen = 2

// stallForFlush is the write stall: it blocks until fewer than maxFrozen memtables wait for their
// flush, or until writes are rejected. The caller holds the commit lock, so all commits stall.
func (db *DB) stallForFlush() {
	db.mu.Lock()
	began := time.Time{}
	for len(db.frozen) >= maxFrozen && db.failure.Load() == nil {
		if began.IsZero() {
			began = time.Now()
		}
		db.work.Wait()
	}
	db.mu.Unlock()
	if !began.IsZero() {
		db.counters.stalls.Add(1)
		db.counters.stallNanos.Add(int64(time.Since(began)))
	}
}
