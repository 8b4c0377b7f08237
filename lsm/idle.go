package lsm

import (
	"errors"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/sstable"
)

const (
	// trimAfter is how long after the last memtable rotation or compaction spare memory is
	// released. A virtual machine may return that memory to its host, and touching 64 MiB again
	// then takes 220 ms instead of 9. With one second, bursts of 8 KB writes beside a reader, one
	// or two seconds apart, were 6 to 18% slower.
	trimAfter = 5 * time.Second
	// writeIdleAfter is the shortest pause of the writes that can be an idle period; see
	// compaction.Account. Level 0 is then compacted even if it is not full. After a load in random
	// order, this raises seeks from 0.65 to 1.2 million per second.
	//
	// The memtable is flushed only if that reclaims space. Always flushing it would raise seeks to
	// 1.5 million, but would also raise the write amplification of 6 MB bursts from 3.3 to 4.6.
	writeIdleAfter = 100 * time.Millisecond
	// An idle flush must reclaim at least minIdleFlushBytes and at least the size of the memtable's
	// contents. The space that stays unreclaimed is therefore at most the size of a memtable.
	minIdleFlushBytes = 1 << 20
	// While writes continue, the same check runs every busyFlushAfter, and the flush must reclaim
	// 1/busyFlushShare of the tree. At a few writes per second, a memtable takes hours to fill.
	busyFlushAfter = 5 * time.Second
	busyFlushShare = 32
	// Only SSTables record when their entries expire, so a memtable of minIdleFlushBytes that has
	// such entries is flushed after expiringFlushAfter without writes.
	expiringFlushAfter = 5 * time.Second
)

// idleDetector detects that writes have stopped, which begins an idle period. It then lets the
// compactor start optional jobs, and flushes the memtable if its deletes would free much space.
//
// Commits must be fast, so they only make sure that a timer is running. The timer checks whether
// the sequence number has changed since it was set. A second timer, alarm, causes a check at a
// later time without a write, for example when entries expire.
//
// DB.mu guards the fields that have no synchronization of their own.
type idleDetector struct {
	db *DB

	account        compaction.Account // decides how much idle work the writes have earned
	timer          *time.Timer        // nil in read-only mode
	seen           sstable.Seq        // the last write when timer was set
	idle           bool               // an idle period has begun; consumeLocked clears it
	snapshotClosed bool               // a snapshot was closed since the timer was set

	alarm   *time.Timer   // see checkAfterLocked; nil if it is not set
	alarmAt time.Duration // when it fires, as a value of DB.uptime
	seenAt  time.Time     // when seen last changed

	written      atomic.Bool // there was a write since the last idle period; the timer is set
	lastEstimate time.Time   // last check of the memtable while writes continued
	estimating   sync.Mutex  // serializes calls of memtable.shadowedBytes
}

// armLocked sets the timer, unless there is no idle work, and reports whether it did. The caller
// holds DB.mu.
func (d *idleDetector) armLocked() (isArmed bool) {
	d.idle = false
	if d.timer == nil || d.db.closing {
		return false
	}

	// There is no idle work without a recent write, a range tombstone, a value file, an SSTable in
	// level 0 or any garbage.
	s := d.db.state.Load()
	if !d.written.Load() && len(s.ranges) == 0 && !s.version.hasValueFiles() &&
		d.db.compactor.picker.Clean(&s.version.levels) {
		return false
	}

	if seq := d.db.published.Seq(); seq != d.seen {
		d.seen = seq
		d.seenAt = time.Now()
		d.account.NoteWrite(d.db.uptime())
	}
	d.timer.Reset(writeIdleAfter)
	return true
}

// checkAfterLocked makes sure that the database looks for garbage again after wait or earlier. Only
// the earliest request is kept, because each check renews those that still apply. The caller holds
// DB.mu.
func (d *idleDetector) checkAfterLocked(wait time.Duration) {
	at := d.db.uptime() + wait
	if d.db.closing {
		return
	}
	if d.alarm != nil {
		if d.alarmAt <= at {
			return
		}
		if hasFired := !d.alarm.Stop(); hasFired {
			return
		}
	}

	d.alarm = time.AfterFunc(wait, d.onAlarm)
	d.alarmAt = at
}

func (d *idleDetector) onAlarm() {
	d.db.mu.Lock()
	d.alarm = nil
	d.db.work.Broadcast()
	d.db.mu.Unlock()
	d.noticeWrite() // expiry creates garbage as a delete does
}

// stopLocked stops the timers. The caller holds DB.mu.
func (d *idleDetector) stopLocked() {
	for _, t := range []*time.Timer{d.timer, d.alarm} {
		if t != nil {
			t.Stop()
		}
	}
}

// isQuietFor reports whether the last write was at least period ago. If not, it schedules another
// check.
func (d *idleDetector) isQuietFor(period time.Duration) bool {
	d.db.mu.Lock()
	defer d.db.mu.Unlock()
	left := period - time.Since(d.seenAt)
	if left > 0 {
		d.checkAfterLocked(left)
	}
	return left <= 0
}

// snapshotClosedLocked schedules a check for data that only the closed snapshot needed. The caller
// holds DB.mu.
func (d *idleDetector) snapshotClosedLocked() {
	if !d.snapshotClosed { // otherwise a series of closes would postpone the timer forever
		// armLocked clears idle. Closing a snapshot does not end an idle period, so idle is
		// restored unless there has been a write.
		idle := d.idle
		seen := d.seen
		d.snapshotClosed = d.armLocked()
		d.idle = idle && d.seen == seen // the compactor may not have consumed it yet
	}
}

// noticeWrite is called by every commit once it is visible.
func (d *idleDetector) noticeWrite() {
	if !d.written.Load() && !d.written.Swap(true) {
		d.db.mu.Lock()
		d.armLocked()
		d.db.mu.Unlock()
	}
}

// onTimer starts idle work and flushes the memtable if that reclaims enough space. There is no idle
// work after a failure, because the disk may be full.
func (d *idleDetector) onTimer() {
	if d.db.beginCall() != nil {
		return
	}
	defer d.db.endCall()
	// Have diskManager.loop measure the disk now if its capacity is unknown, if space is low, or if
	// the loop has suspended its measurements (disk_sleep.go).
	if s := d.db.disk.State(); s.Capacity == 0 || s.IsLow || d.db.disk.sleep.isActive() {
		signal(d.db.disk.wake)
	}
	if treeShare := d.poll(); treeShare > 0 && d.flushReclaims(treeShare) {
		_ = d.db.Flush() // the next writer gets the error
	}
}

// poll wakes the compactor if writes have stopped. Its result tells onTimer whether the memtable
// may be flushed. A flush must reclaim at least 1/treeShare of the size of all SSTables:
//
//   - 0 forbids a flush.
//   - busyFlushShare applies outside an idle period.
//   - math.MaxUint64 applies in an idle period, in which any share suffices.
func (d *idleDetector) poll() (treeShare uint64) {
	d.db.mu.Lock()
	defer d.db.mu.Unlock()

	if d.db.closing {
		return 0
	}

	if d.snapshotClosed {
		d.snapshotClosed = false
		d.db.work.Broadcast()
	}

	d.db.bulk.pollLocked() // the detection of bulk writes shares this timer; see bulkDetector

	// Clear written before reading the sequence number, or a commit could be missed.
	wasWritten := d.written.Swap(false)
	isBusy := d.seen != d.db.published.Seq() || len(d.db.frozen) > 0 || d.db.jobs > 0
	if isBusy {
		if wasWritten {
			d.written.Store(true)
		}
		d.armLocked()
		if time.Since(d.lastEstimate) < busyFlushAfter || len(d.db.frozen) > 0 {
			return 0
		}
		d.lastEstimate = time.Now()
		return busyFlushShare
	}

	d.idle = false
	if d.db.compactor.retryPause != 0 || d.db.failure.Load() != nil {
		return 0
	}
	// The pause is not long enough to count as an idle period until wait has passed.
	if wait := d.account.BeginIdle(d.db.uptime()); wait > 0 {
		d.checkAfterLocked(wait)
		return busyFlushShare
	}

	d.idle = true
	d.db.work.Broadcast()
	return math.MaxUint64 // any share of the tree suffices
}

// flushReclaims estimates whether flushing the memtable would let compactions reclaim enough space:
// at least minIdleFlushBytes, the size of the memtable's contents, and 1/treeShare of the tree.
func (d *idleDetector) flushReclaims(treeShare uint64) bool {
	s := d.db.acquireState() // not nil, because the caller is between beginCall and endCall
	defer d.db.releaseState(s)

	if !d.db.commit.TryAcquire() {
		// The holder of the commit lock need not be a writer, and then nothing else would cause
		// another check.
		d.noticeWrite()
		return false
	}

	m := d.db.commit.mem
	last := d.db.commit.lastSeq
	used := m.used
	hasExpiring := m.hasExpiring
	d.db.commit.Unlock()

	if m != s.mem { // just rotated, so it is nearly empty
		return false
	}
	isIdle := treeShare != busyFlushShare // poll returns that value unless an idle period has begun
	if hasExpiring && used >= minIdleFlushBytes && isIdle &&
		d.isQuietFor(expiringFlushAfter) {
		return true
	}

	total := uint64(0)
	for _, level := range s.version.totals[:ValueLevel] {
		total += uint64(level.bytes + level.valueBytes)
	}

	// Count what the range tombstones of the memtables delete. If that is too little, estimate the
	// older versions in SSTables that the entries replace or delete; see shadowEstimator.
	minBytes := max(minIdleFlushBytes, uint64(used), total/treeShare)
	if s.deletedBytes(s.flushed())+s.deletedValueBytes(s.flushed()) >= minBytes {
		return true
	}
	if total < minBytes {
		return false
	}

	d.db.published.Wait(last)
	d.estimating.Lock()
	defer d.estimating.Unlock()
	return m.shadowedBytes(s.version, used) >= minBytes
}

// consumeLocked reports, once per idle period, that the compactor may start idle work. now is the
// last visible sequence number, which must not have changed since the period began. The caller
// holds DB.mu.
func (d *idleDetector) consumeLocked(now sstable.Seq) bool {
	if !d.idle {
		return false
	}
	d.idle = false
	if d.seen == now {
		return true
	}
	d.armLocked() // writes resumed; wait for the next idle period
	return false
}

// memoryTrimmer releases spare memory once it has not been needed for trimAfter.
type memoryTrimmer struct {
	db *DB

	mu    sync.Mutex
	timer *time.Timer // nil in read-only mode and after stop
}

func (t *memoryTrimmer) start(db *DB) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.db = db
	t.timer = time.AfterFunc(trimAfter, t.trim)
}

// schedule sets the next trim to trimAfter from now. The caller may hold any lock of the DB.
func (t *memoryTrimmer) schedule() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.timer != nil {
		t.timer.Reset(trimAfter)
	}
}

// stop cancels all future trims. It does not wait for a trim in progress.
func (t *memoryTrimmer) stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.timer != nil {
		t.timer.Stop()
		t.timer = nil
	}
}

// trim releases spare arenas, spare SSTable writers and the unused part of the active memtable. If
// the commit lock is held, it retries after trimAfter instead of blocking, because the holder may
// be in a write stall. Once writes have stopped, it also releases recycled WAL space.
func (t *memoryTrimmer) trim() {
	db := t.db
	if db.writeIdle.written.Load() {
		t.schedule() // synced writes are faster in recycled segments
	} else if db.failure.Load() == nil && db.beginCall() == nil {
		db.trimLog()
		db.endCall()
	}

	db.arenas.ReleaseSpare()
	db.writers.empty()

	const step = 64 << 20 // bytes released per acquisition of the commit lock
	for from, more := int64(0), true; more; from += step {
		if !db.commit.TryLock() {
			t.schedule()
			return
		}
		// Close records a failure, so without one the arena is still mapped.
		more = db.failure.Load() == nil
		if more {
			m := db.commit.mem
			end := int64(len(m.arena.Bytes))
			m.arena.Memory.Release(max(from, m.used), min(from+step, end))
			more = from+step < end
		}
		db.commit.Unlock()
	}
}

// trimLog releases the recycled space of the WAL.
func (db *DB) trimLog() {
	if err := errors.Join(db.segments.Trim(), db.wal.Load().Trim()); err != nil {
		db.log.Warn("cannot release unused WAL space", "error", err)
	}
}
