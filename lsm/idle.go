package lsm

import (
	"math"
	"sync"
	"sync/atomic"
	"time"

	"kvd/sstable"
)

const (
	// trimAfter is how long no memtable became full and no compaction ended when memory is given
	// back. A virtual machine may give it to its host, and to touch 64 MiB again then takes 220
	// ms instead of 9: writes of 8 KB beside a reader, after a pause of a second or two, were 6 to
	// 18 % fewer when this was one second.
	trimAfter = 5 * time.Second
	// writeIdleAfter is how long nothing has been written when level 0 is merged although it is not
	// full: reads look into each of its tables, and the processors have less to do. Seeks in a tree
	// as a load in random order had left it went from 0.65 to 1.2 million a second.
	//
	// Tried and lost: to flush the memtable as well. Seeks went to 1.5 million, but somebody who
	// wrote 6 MB at a time with pauses between wrote 4.6 bytes to disk for each, not 3.3. It is
	// flushed for what it buries.
	writeIdleAfter = 100 * time.Millisecond
	// minIdleFlushBytes is the least for which it is, unless the memtable itself has more. So what
	// a flush would free and has not is never more than a memtable.
	minIdleFlushBytes = 1 << 20
	// busyFlushAfter is how often it is flushed for that while somebody writes, if it buries the
	// busyFlushShare-th part of the tree: a few writes a second fill a memtable in hours.
	busyFlushAfter, busyFlushShare = 5 * time.Second, 4
)

// idleDetector finds out that nobody writes. Writers only see to it that a timer is on: that looks
// whether there is another sequence number than the last time.
type idleDetector struct {
	db *DB

	timer          *time.Timer // nil if read only
	seen           sstable.Seq
	idle           bool // nothing was written since seen, and there may be something to do
	snapshotClosed bool // a snapshot was, since the timer was set: what it saw may go

	written      atomic.Bool // something was since nobody did; the timer is on
	lastEstimate time.Time   // the last time into the memtable while somebody wrote
	estimating   sync.Mutex  // into a memtable
}

// armLocked begins to look, unless there is nothing to do. The caller holds mu.
func (d *idleDetector) armLocked() (looks bool) {
	d.idle = false
	if d.timer == nil || d.db.closing {
		return false
	}
	s := d.db.state.Load()
	if !d.written.Load() && len(s.ranges) == 0 && d.db.compactor.picker.Clean(&s.version.levels) {
		return false
	}
	d.seen = d.db.published.seq()
	d.timer.Reset(writeIdleAfter)
	return true
}

// snapshotClosedLocked has compactions look for what may go now. The caller holds mu.
func (d *idleDetector) snapshotClosedLocked() {
	if !d.snapshotClosed { // else closing one after the other would keep the timer off
		d.snapshotClosed = d.armLocked()
	}
}

// noticeWrite is for each commit when it is visible.
func (d *idleDetector) noticeWrite() {
	if !d.written.Load() && !d.written.Swap(true) {
		d.db.mu.Lock()
		d.armLocked()
		d.db.mu.Unlock()
	}
}

// onTimer is the timer's. After a failure, of a full disk perhaps, there is only what must be.
func (d *idleDetector) onTimer() {
	if d.db.beginCall() != nil {
		return
	}
	defer d.db.endCall()
	if of := d.poll(); of > 0 && d.flushReclaims(of) {
		_ = d.db.Flush() // who writes next is told
	}
}

// poll wakes who has waited for calm. It returns which part of the tree a flush must free, 0 if
// there is to be none.
func (d *idleDetector) poll() (of uint64) {
	d.db.mu.Lock()
	defer d.db.mu.Unlock()
	if d.db.closing {
		return 0
	}
	if d.snapshotClosed {
		d.snapshotClosed = false
		d.db.work.Broadcast()
	}
	was := d.written.Swap(false) // before the look at the number, or a commit may be missed
	if d.seen != d.db.published.seq() || len(d.db.frozen) > 0 || d.db.jobs > 0 {
		if was {
			d.written.Store(true)
		}
		d.armLocked()
		if time.Since(d.lastEstimate) < busyFlushAfter || len(d.db.frozen) > 0 {
			return 0
		}
		d.lastEstimate = time.Now()
		return busyFlushShare
	}
	if d.idle = d.db.compactor.retryPause == 0 && d.db.failure.Load() == nil; !d.idle {
		return 0
	}
	d.db.work.Broadcast()
	return math.MaxUint64
}

// flushReclaims estimates whether what the memtable buries is worth a flush, and at least one byte
// of so many in the tree.
func (d *idleDetector) flushReclaims(of uint64) bool {
	s := d.db.acquireState() // there is one: Close waits for who holds the DB
	defer d.db.releaseState(s)
	if !d.db.tryLockCommit() {
		return false
	}
	m, last := d.db.commit.mem, d.db.commit.lastSeq
	used, entries := m.used, m.entries
	d.db.commit.Unlock()
	if m != s.mem { // a new one: there is little in it
		return false
	}
	total, all := uint64(0), uint64(0)
	for _, level := range s.version.levels {
		for _, t := range level {
			total, all = total+t.Bytes, all+t.Entries
		}
	}
	least := max(minIdleFlushBytes, uint64(used), total/of)
	if s.deletedBytes(s.flushed()) >= least {
		return true
	}
	if entries*(total/max(all, 1)) < least { // not even if each replaces something
		return false
	}
	d.db.published.wait(last)
	d.estimating.Lock()
	defer d.estimating.Unlock()
	return m.shadowedBytes(s.version, used) >= least
}

// consumeLocked tells, once, that nobody has written up to now. The caller holds mu.
func (d *idleDetector) consumeLocked(now sstable.Seq) bool {
	if !d.idle {
		return false
	}
	if d.idle = false; d.seen == now {
		return true
	}
	d.armLocked() // somebody wrote since it was found, and may rest again
	return false
}

// trimMemory gives back spare arenas and table writers, and what the memtable being filled has not
// used yet. While somebody commits, that waits for trimAfter again: a commit may be waiting for a
// flush.
func (db *DB) trimMemory() {
	db.arenas.ReleaseSpare()
	db.writers.empty()
	const step = 64 << 20 // so much at a time do commits wait for
	for from, more := int64(0), true; more; from += step {
		if !db.commit.TryLock() {
			db.trimLater()
			return
		}
		if more = db.failure.Load() == nil; more { // not closed either: the memory is there
			m := db.commit.mem
			end := int64(len(m.arena.Bytes))
			m.arena.Memory.Release(max(from, m.used), min(from+step, end))
			more = from+step < end
		}
		db.commit.Unlock()
	}
}

func (db *DB) trimLater() {
	db.mu.Lock()
	defer db.mu.Unlock()
	if !db.closing {
		db.trimTimer.Reset(trimAfter)
	}
}
