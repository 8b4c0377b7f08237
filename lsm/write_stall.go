package lsm

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/kv"
	"kvd/lsm/procs"
)

// pacer throttles commits gradually when flushes or compactions fall behind, so that writers rarely
// reach the write stall in stallWrites, and garbage does not fill the disk.
//
// The write pressure measures how far behind they are. It is 0 when all levels are within their
// targets, and 1 at the largest intended backlog. From the pressure and the rate of compaction, the
// pacer derives a delay per byte, which it recomputes when the tree or the free space changes.
//
// Commits queue in virtual time: each one advances nextSlot by its delay and sleeps until then.
type pacer struct {
	db *DB

	nanosPerByte atomic.Uint64 // float64 bits; 0 = no delay
	nextSlot     atomic.Int64  // end of the last queued delay, in nanoseconds since epoch
	epoch        time.Time
	waited       atomic.Int64  // total sleep in nanoseconds, for Metrics
	lastUpdate   atomic.Int64  // when a writer last recomputed the delay, like nextSlot
	space        spaceThrottle // raises the pressure when disk space is low; see space_pressure.go

	// Guarded by DB.mu.
	pressure   float64          // the larger of Levels.Pressure and space.pressure
	drain      compaction.Drain // estimates the rate at which one worker reduces the backlog
	flushRate  float64          // bytes per second of the last flush
	flushBegan time.Time        // start of the running or the last flush
}

const (
	// paceQuantum is the shortest sleep. Shorter delays accumulate, because rare, long sleeps
	// affect few writes. These write latencies were measured while overwriting 1 KB values. With 20
	// GB, more writers wait. A sleep of 200 us is mostly wakeup cost.
	//
	//	data   quantum  p99        p99.9           p99.99
	//	4 GB   200 us   253 us     830 to 1110 us  1.7 to 3.4 ms
	//	4 GB   5 ms                890 us
	//	4 GB   10 ms    1 to 2 us  98 to 189 us    10 ms
	//	20 GB  10 ms               57 to 160 us
	//	20 GB  15 ms               61 to 99 us
	paceQuantum = 15 * time.Millisecond
	// maxCommitDelay bounds the delay that one commit adds to the queue, so that a large batch does
	// not cause the long wait that throttling is meant to prevent.
	maxCommitDelay = 100 * time.Millisecond
	// pacePoll is how often a sleeping commit checks whether it still has to wait.
	pacePoll = 20 * time.Millisecond
	// paceMargin is how long before the caller's deadline the delay must end. Without a margin,
	// callers that retry immediately get slots just inside their deadlines, and nearly all of them
	// then miss the deadline because of oversleeping and the time to send the response.
	paceMargin = 25 * time.Millisecond
	// paceUpdateInterval is how often throttled writers recompute the delay. On a slow disk the
	// tree may not change for ten seconds, although a running compaction makes progress.
	paceUpdateInterval = time.Second
)

// active reports whether commits are being throttled.
func (pc *pacer) active() bool { return pc.nanosPerByte.Load() != 0 }

// delays reports whether a batch must call wait. Deletes do not queue behind writes that wait for
// disk space, because they free it.
func (pc *pacer) delays(b *Batch) bool {
	return pc.active() && (kv.ContentOf(b).IsNewData() || !pc.space.isLimiting.Load())
}

// maxDelay returns the longest delay that one commit adds to the queue.
func (pc *pacer) maxDelay() time.Duration {
	if pc.space.isLimiting.Load() {
		return maxReclaimWait // large batches would otherwise fill the disk
	}
	return maxCommitDelay
}

// wait delays a commit in proportion to its size. A commit that cannot meet the deadline of ctx
// fails with ErrTooLate and does not keep a slot. Otherwise writes would queue behind those of
// callers that have timed out: on a node without space to compact, with timeouts of 0.1 to 1 s,
// only 16 of 856 writes were acknowledged.
func (pc *pacer) wait(ctx context.Context, bytes int) error {
	if pc.db.disk.State().Full != nil {
		// New data is rejected on a full disk, so this commit is a delete or is allowed like one.
		// Compactions may be unable to catch up until such commits have freed space.
		return nil
	}
	if err := pc.awaitSpace(ctx); err != nil {
		return err
	}

	// Take the next slot in the queue. share is this commit's own delay, and d its total wait.
	pc.refresh()
	now := int64(time.Since(pc.epoch))
	rate := math.Float64frombits(pc.nanosPerByte.Load())
	share := min(int64(rate*float64(bytes)), int64(pc.maxDelay()))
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

	// Sleep in steps, because the throttling, the database or the request may end meanwhile.
	turn := time.Now().Add(d)
	for left := d; left > 0 && pc.active() && pc.db.failure.Load() == nil; left = time.Until(turn) {
		if ctx.Err() != nil {
			// Return the slot. If the queue was reset meanwhile, this shortens the new queue by one
			// commit's delay, which is harmless.
			pc.nextSlot.Add(-share)
			return fmt.Errorf("%w: request ended with %v of the delay remaining", ErrTooLate, left)
		}
		step := min(left, pacePoll)
		time.Sleep(step)
		pc.waited.Add(int64(step))
	}
	return nil
}

// refresh calls updateLocked, at most once in paceUpdateInterval.
func (pc *pacer) refresh() {
	now := int64(time.Since(pc.epoch))
	then := pc.lastUpdate.Load()
	if now-then > int64(paceUpdateInterval) && pc.lastUpdate.CompareAndSwap(then, now) {
		pc.db.mu.Lock()
		pc.updateLocked()
		pc.db.mu.Unlock()
	}
}

// updateLocked recomputes the delay and the number of compaction workers from the state of the
// tree. The caller holds DB.mu.
func (pc *pacer) updateLocked() {
	s := pc.db.state.Load()
	if s == nil {
		return
	}

	const sample = 1 << 20 // the delay is computed for this many bytes, and then divided
	running := make([]compaction.Progress, 0, 8)
	for m := range pc.db.compactor.running {
		running = append(running, compaction.Progress{Job: &m.Job, Read: m.read.Load()})
	}

	backlog := pc.db.bulk.pressureLocked(s.version, running)
	pressure := pc.space.updateLocked(pc.db, s, backlog)
	pc.pressure = pressure
	workers := pc.db.opts.compactionWorkers(compaction.Workers(pressure, procs.All()))
	if workers != pc.db.compactor.maxWorkers {
		pc.db.compactor.maxWorkers = workers
		pc.db.work.Broadcast()
	}

	// The rate of compaction assumes that every worker is busy. With many processors that is an
	// overestimate, and a sustained overload settles at a higher pressure.
	drain := pc.drain.Rate() * float64(pc.db.compactor.maxWorkers)
	d := compaction.Delay(pressure, sample, drain)

	if pc.flushRate > 0 && len(pc.db.frozen) > 0 {
		// A frozen memtable is a full one that awaits its flush, and each adds to a second
		// pressure, that of the flushes. With one frozen memtable, the flush can take as long as it
		// takes to fill the next one. With two, allow for twice the estimated flush time: on a busy
		// disk flush times vary that much, which stalled writers for up to 160 ms. No throughput is
		// lost, because the flush has work until the active memtable is full.
		//
		// The last flush gives one estimate of the flush rate. The running flush gives an upper
		// bound: it cannot be faster than one memtable in the time so far. Two frozen memtables are
		// a pressure of 1, at which Delay admits writes at the given rate. Halving that rate allows
		// for twice the flush time.
		rate := float64(pc.db.opts.MemtableBytes) / max(time.Since(pc.flushBegan).Seconds(), 1e-6)
		waiting := float64(len(pc.db.frozen)) / maxFrozen
		d = max(d, compaction.Delay(waiting, sample, min(rate, pc.flushRate)/2))
	}

	pc.nanosPerByte.Store(math.Float64bits(float64(d) / sample))
	if d == 0 {
		// New commits must not wait behind those that queued for the old delay.
		pc.nextSlot.Store(0)
	}
	pc.db.writeIdle.armLocked()
}

// flushedLocked records the rate of a flush that wrote the given bytes of keys and values.
func (pc *pacer) flushedLocked(bytes uint64, took time.Duration) {
	pc.flushRate = float64(bytes) / max(took.Seconds(), 1e-6)
}

// maxFrozen is the number of frozen memtables at which the next rotation stalls. The pacer starts
// to throttle commits well before that.
const maxFrozen = 2

// stallWrites is the write stall: it blocks until fewer than maxFrozen memtables wait for their
// flush and the cleaner keeps up, or until writes are rejected. The caller holds the commit lock,
// so all commits stall.
func (db *DB) stallWrites() {
	db.mu.Lock()
	began := time.Time{}
	for (db.isFlushBehindLocked() || db.isCleanerBehindLocked()) && db.failure.Load() == nil {
		if began.IsZero() {
			began = time.Now()
			db.events.observe(EventWriteStall, func() error { return errWriteStall })
		}
		db.work.Wait()
	}
	db.mu.Unlock()

	if !began.IsZero() {
		db.events.observe(EventWriteStall, func() error { return nil })
		db.counters.stalls.Add(1)
		db.counters.stallNanos.Add(int64(time.Since(began)))
	}
}

// isFlushBehindLocked reports whether no more memtables may be frozen. A batch that is larger than
// a memtable has one of its own size, so the limit also applies to their bytes.
func (db *DB) isFlushBehindLocked() bool {
	limit := max(maxFrozen*db.opts.MemtableBytes, db.opts.bufferBytes())
	return len(db.frozen) >= maxFrozen || (len(db.frozen) > 0 && db.frozen[0].used >= limit)
}

// maxUncleaned is the number of flushed memtables at which the next rotation waits for the cleaner.
// Two are common under sustained writes; see memindex.MaxArenas.
const maxUncleaned = 4

// isCleanerBehindLocked reports whether flushed memtables hold too much memory. A goroutine, the
// cleaner (see readState), frees them, but it waits for lookups and deletes files, either of which
// can be slow.
func (db *DB) isCleanerBehindLocked() bool {
	return db.uncleaned >= max(maxUncleaned, db.opts.bufferBytes()/db.opts.MemtableBytes)
}
