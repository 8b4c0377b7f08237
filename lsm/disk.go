package lsm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/disk"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/wal"
)

// DiskMetrics describes the space and the responsiveness of the disk that holds a database.
type DiskMetrics struct {
	// CapacityBytes is the size of the file system. It is 0 if the file system does not report its
	// size, and the other sizes are then meaningless.
	CapacityBytes int64
	FreeBytes     int64 // free space of the file system
	ReserveBytes  int64 // space that is kept for deletes, flushes and compactions
	// AvailableBytes is how much new data fits before it is rejected. It is 0 while IsFull is set,
	// and otherwise negative if it is unknown.
	AvailableBytes int64
	IsFull         bool   // new data is rejected with ErrDiskFull
	Refused        uint64 // writes rejected with ErrDiskFull
	// GrowthBytesPerSecond is the rate at which free space has shrunk, averaged over several
	// minutes. It is negative while space is being freed.
	GrowthBytesPerSecond float64

	// Stalled is how long the oldest pending disk operation has taken, or 0 if that is less than 5
	// seconds. StalledOp names the operation, for example "sync 000123.wal".
	Stalled   time.Duration
	StalledOp string
	Stalls    uint64 // times that the disk has stalled
}

// Disk returns the state of the disk, which is at most about a second old. An idle database first
// measures it again. Disk waits at most 50 ms for that, so it also returns while the disk hangs.
func (db *DB) Disk() DiskMetrics {
	s := db.disk.refresh()
	m := DiskMetrics{
		CapacityBytes: s.Capacity, FreeBytes: s.Free, ReserveBytes: s.Reserve,
		AvailableBytes: max(s.Available, 0), IsFull: s.Full != nil,
		Refused: db.disk.Refused(), GrowthBytesPerSecond: s.Growth,
		Stalled: s.Stall.Duration, StalledOp: s.Stall.Op, Stalls: db.disk.fs.Watchdog.Stalls(),
	}

	if f := db.failure.Load(); f != nil && errors.Is(f.err, ErrDiskFull) {
		m.IsFull = true
	}

	if m.IsFull {
		m.AvailableBytes = 0
	} else if s.Capacity == 0 {
		m.AvailableBytes = -1
	}
	return m
}

// diskManager keeps a DB from running out of disk space. It admits or rejects writes, and its
// goroutine measures the free space and frees what it can when space is low.
//
// disk.Space divides the free space into budgets; see disk.Plan. As the disk fills, they run out in
// this order: Available for new data, CompactionSpace for the outputs of compactions, DeleteSpace
// for deletes, and Last for the rewrite of one SSTable. The disk is called full as soon as new data
// is rejected.
//
// On a full disk, a sweep reclaims the space of deleted data by rewriting one SSTable at a time
// (sweep.go). The cleaner is the goroutine that deletes obsolete SSTables (readstate.go).
type diskManager struct {
	*disk.Space
	db *DB
	fs *disk.FS // also DB.opts.FS

	sleep      diskSleep
	wake       chan struct{} // signaled to request a measurement
	tableBytes atomic.Int64  // size of the local SSTables, including obsolete ones
}

const (
	// The space is measured every measureInterval, and on demand at most every measurePause.
	measureInterval = time.Second
	measurePause    = 20 * time.Millisecond
	// fullFlushInterval is how often deletes are flushed while the disk is full.
	fullFlushInterval = 500 * time.Millisecond
	// probeInterval is the time between two probes of the disk. They let an idle database notice a
	// hung disk within 10 seconds.
	probeInterval = 3 * time.Second
	// maxReclaimWait bounds how long a delete waits for the space of earlier ones.
	maxReclaimWait = 5 * time.Second
	// unsweptDeletes is the number of deletes that are accepted without space before they wait.
	unsweptDeletes = 256
)

// init routes the file operations of db through a watchdog, which detects a stalled disk. It
// returns the step in which the WAL and the manifest are extended.
func (d *diskManager) init(db *DB) (prewriteBytes int64) {
	o := &db.opts
	_, capacity, _ := vfs.Usage(o.FS, db.dir) // 0 if it is unknown
	c := disk.Config{MemtableBytes: o.MemtableBytes, PrewriteBytes: o.prewriteBytes(capacity),
		ReserveBytes: o.ReserveBytes, HasBallast: o.Ballast, Compaction: o.Compaction}

	watchdog := disk.NewWatchdog(db.log, func(s disk.Stall) {
		d.SetStall(s)
		db.events.observe(EventDiskStall, func() error { return s.Err })
	})

	d.db = db
	d.wake = make(chan struct{}, 1)
	// Both file systems report to the watchdog. That of the DB also releases the ballast when an
	// operation lacks space. That of Space, which writes the ballast, does not.
	d.Space = disk.NewSpace(c, &disk.FS{FS: o.FS, Watchdog: watchdog}, db.dir, db.log, d.observe)
	d.fs = &disk.FS{FS: o.FS, Watchdog: watchdog, Release: d.Release}
	o.FS = d.fs
	return c.PrewriteBytes
}

func (d *diskManager) close() {
	d.Close()
	d.fs.Watchdog.Stop()
}

// observe fills in the space that the database uses.
func (d *diskManager) observe(u *disk.Usage) {
	db := d.db
	var end wal.Pos
	if log := db.wal.Load(); log != nil {
		end = log.End()
		u.Buffered = int64(log.Buffered())
	}

	db.mu.Lock()
	s := db.state.Load()
	if s == nil {
		db.mu.Unlock()
		return
	}

	for m := range db.compactor.running {
		u.Outputs += m.written.Load()
	}

	open := d.tableBytes.Load()
	db.mu.Unlock()

	// The WAL records of each memtable end where those of the next one start.
	for _, m := range slices.Concat([]*memtable{s.mem}, s.frozen) { // newest first
		bytes := int64(end - min(m.start, end))
		end = m.start
		u.Unflushed += bytes
		u.LargestMemtable = max(u.LargestMemtable, bytes)
	}

	for _, level := range s.version.totals {
		if level.largest != nil {
			u.Tables += level.localBytes
			u.LargestTable = max(u.LargestTable, int64(level.largest.meta.Bytes))
		}
	}
	u.Obsolete = max(open-u.Tables, 0)
}

// writeError returns why new data is rejected in the state s, or nil.
func (d *diskManager) writeError(s *disk.State) error {
	if s.Stall.Err != nil && d.db.opts.RejectWhenStalled {
		return s.Stall.Err
	}
	return s.Full
}

// isRoutine reports whether a batch may be committed in the state s without calling admit.
func isRoutine(s *disk.State, c *kv.Content) bool {
	return s.Full == nil && s.Stall.Err == nil && int64(len(c.Record)) <= s.WriteLimit
}

// admit returns an error if the state of the disk forbids a batch. It runs before the commit lock
// is taken. limit is the size up to which the batch may fill the memtable without calling
// DB.ensureCapacity.
func (d *diskManager) admit(ctx context.Context, c *kv.Content) (limit int64, err error) {
	s := d.refresh()
	if isRoutine(s, c) {
		return s.WriteLimit, nil
	}

	switch f := d.db.failure.Load(); {
	case f != nil:
		return 0, d.failed(f)
	case s.Stall.Err != nil && d.db.opts.RejectWhenStalled:
		return 0, s.Stall.Err
	case !c.IsNewData():
		return s.WriteLimit, d.admitDelete(ctx, c)
	case s.Full != nil:
		signal(d.wake) // space may have been freed
		return 0, d.Refuse(s, 0)
	}
	return s.WriteLimit, nil
}

// failed counts a write that f rejects, and returns its error.
func (d *diskManager) failed(f *failure) error {
	if errors.Is(f.err, ErrDiskFull) {
		d.CountRefusal()
	}
	return f.err
}

// admitDelete is admit for a batch that may use the reserve: one without puts, or one whose puts
// are marked with Batch.AllowWhenFull, such as an application's own tombstones. Deletes take space
// before they free any, so they must not outrun the sweep that reclaims it. Once only the space for
// rewriting one SSTable is left, they wait for the sweep. If that does not help, only batches that
// are sure to free space later are accepted.
func (d *diskManager) admitDelete(ctx context.Context, c *kv.Content) error {
	db := d.db
	s := d.State()
	need := 2 * int64(len(c.Record)) // in the WAL and in an SSTable
	hasOnlyRanges := c.Ranges == c.Count
	// A batch of range deletions is always accepted: it is small, whatever it frees.
	if need <= s.DeleteSpace || hasOnlyRanges {
		return nil
	}

	db.mu.Lock()
	last := uint64(db.published.Seq())                // the sweep must reach this sequence number
	hasSnapshots := db.snapshots.Len() > db.txns.open // other than those of transactions
	db.mu.Unlock()

	// Deletes may run ahead of the sweep by unsweptDeletes writes.
	if !c.HasPuts {
		last -= min(last, unsweptDeletes)
	}

	for began := time.Now(); s.Full != nil && need > s.DeleteSpace; s = d.State() {
		if ctx.Err() != nil {
			return fmt.Errorf("%w: request ended while it waited for disk space", ErrTooLate)
		}
		if db.compactor.sweep.swept.Load() >= last || time.Since(began) > maxReclaimWait ||
			db.failure.Load() != nil {
			break
		}
		signal(d.wake)
		time.Sleep(measurePause)
	}

	if need <= s.DeleteSpace {
		return nil
	}

	// Deletes are sure to free space later, unless a snapshot retains the deleted data. They may
	// then take all the space that is left, including that of the ballast, a file that is deleted
	// when the file system refuses a write (see Options.Ballast).
	willFreeSpace := !c.HasPuts && !hasSnapshots
	if willFreeSpace && need <= s.Free+s.Ballast {
		return nil
	}
	return d.Refuse(s, need)
}

// admitData returns an error unless the given bytes of new SSTables fit.
func (d *diskManager) admitData(bytes int64) error {
	if err := d.State().Stall.Err; err != nil && d.db.opts.RejectWhenStalled {
		return err
	}
	return d.Admit(d.Measure(), bytes)
}

// measureAfterCleanup waits until the cleaner has deleted the obsolete SSTables, and then measures
// the space.
func (d *diskManager) measureAfterCleanup() *disk.State {
	db := d.db
	db.mu.Lock()
	for (db.cleaning || len(db.cleanQueue) > 0) && !db.closing {
		db.work.Wait()
	}
	db.mu.Unlock()
	return d.Measure()
}

// loop is the goroutine of diskManager. A file system without a known capacity is measured only
// after writes, and others also periodically; see sleepIfIdle.
func (d *diskManager) loop() {
	defer d.db.loops.Done()
	defer d.sleep.end()

	flushed := time.Time{}
	probed := time.Now()
	for s := d.State(); d.await(s); {
		// Tiering keeps the files of obsolete SSTables that a checkpoint shares; see linkedFiles.
		d.db.tiering.removeLinkedFiles(s.IsLow) // all of them if the disk is low
		s = d.Measure()
		d.sleep.end()
		d.db.observeRejections()
		if s.IsLow {
			d.db.trimLog()
		}

		if d.shouldFlushDeletes(s, flushed) {
			if hasStarted := d.flushDeletes(); hasStarted {
				flushed = time.Now()
			}
		}

		d.db.pace.noticeSpace()
		d.db.compactor.noticeSpace(s)
		d.db.tiering.noticeSpace(s)
		if d.db.opts.RejectWhenStalled && time.Since(probed) >= probeInterval {
			d.Probe()
			probed = time.Now()
		}
	}
}

// shouldFlushDeletes reports whether a full disk calls for flushDeletes, which last started a flush
// at the given time. The flush cannot wait if the space for deletes runs out before the memtable
// is full.
func (d *diskManager) shouldFlushDeletes(s *disk.State, flushed time.Time) bool {
	if s.Full == nil {
		return false
	}
	if s.DeleteSpace < s.WriteLimit {
		return true
	}
	return time.Since(flushed) >= fullFlushInterval && !d.db.compactor.isSweepBehind()
}

// await waits until the next measurement is due. It returns false when the DB is closing.
func (d *diskManager) await(s *disk.State) bool {
	var tick <-chan time.Time
	if s.Capacity > 0 {
		tick = time.After(measureInterval)
	}

	select {
	case <-d.db.done:
		return false
	case <-time.After(measurePause):
	}

	select {
	case <-d.db.done:
		return false
	case <-tick:
		return d.sleepIfIdle()
	case <-d.wake:
	}
	return true
}

// flushDeletes starts a flush of the active memtable, because compactions apply only flushed
// deletes. It reports whether it did. It waits neither for the commit lock nor for another flush.
func (d *diskManager) flushDeletes() bool {
	db := d.db
	if !db.commit.TryAcquire() {
		return false
	}
	defer db.commit.Unlock()

	db.mu.Lock()
	mayStall := len(db.frozen) > 0 || db.isCleanerBehindLocked()
	db.mu.Unlock()
	if db.commit.mem.entries == 0 || mayStall {
		return false
	}
	// The argument false leaves an empty memtable alone.
	_, err := db.freezeForFlush(false) // the next writer gets the error
	return err == nil
}

// tightFraction is the disk usage above which optional work must not cost or delay space.
const tightFraction = 0.9

// isTight reports whether space is low for the database, or for other users of the file system.
func (d *diskManager) isTight() bool {
	s := d.State()
	return s.IsLow || float64(s.Used()) > tightFraction*float64(s.Capacity)
}
