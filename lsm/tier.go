package lsm

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// tierManager moves tables that nobody reads to the object store, and back those that somebody
// reads again. One goroutine, loop, does all of it, a table at a time.
type tierManager struct {
	db *DB

	cache   *remote.Cache // nil without Tier.Store
	readers readerCache

	owner  atomic.Uint64 // of the objects that this database writes
	marker atomic.Uint64 // the last one; 0 before the first survey

	movedOut, movedBack, deleted atomic.Uint64

	token   chan struct{} // has one while tables move
	stopped atomic.Bool   // see RemoveObjects

	// Guarded by DB.mu.
	held             map[uint64]struct{} // cold tables that the tree lacks and somebody reads
	unavailableUntil time.Time           // until then no compaction asks the store
	marked           coldMarks

	// Of the loop alone.
	windowStart    int64 // age at the start of the span in which reads of objects are counted
	lastReconciled int64 // age at the last survey
	lastPersisted  int64 // age that the manifest knows
	loggedOutage   bool  // that the store is away
}

// age is objects.age as of now.
func (db *DB) age() int64 { return db.agedAtOpen.Load() + int64(db.uptime()/time.Second) }

func seconds(d time.Duration) int64 { return int64(d / time.Second) }

const (
	// unavailablePause is how long compactions leave objects alone after the store did not answer.
	unavailablePause = 30 * time.Second
	// checksPerPeriod is how many times the loop looks for cold tables in Tier.After.
	checksPerPeriod  = 100
	maxCheckInterval = 10 * time.Minute // between two looks at most
	// readWindowsPerPeriod is the part of Tier.After by whose reads a table is cut, or comes back.
	readWindowsPerPeriod = 30
)

// readWindow is that part, in seconds.
func (tm *tierManager) readWindow() int64 {
	return seconds(tm.db.opts.Tier.After / readWindowsPerPeriod)
}

// open makes what reads objects.
func (tm *tierManager) open() (err error) {
	tm.held, tm.token = make(map[uint64]struct{}), make(chan struct{}, 1)
	tm.marked.due = make(chan struct{}, 1)
	tm.readers.budget = max(tm.db.opts.CacheBytes/4, 16<<20)
	if tm.db.opts.Tier.Store == nil {
		return nil
	}
	tm.cache, err = remote.NewCache(tm.db.ctx, tm.db.opts.FS, tm.db.dir, tm.db.opts.Tier.Store,
		tm.db.opts.Tier.CacheBytes, tm.db.opts.ReadOnly)
	return err
}

func (db *DB) closeTier() error {
	return errors.Join(db.tiering.cache.Close(), db.restore.cache.Close())
}

// chooseOwner sees to it that this database alone owns the objects that it writes. The first edit
// makes the owner durable before there is an object.
func (tm *tierManager) chooseOwner() error {
	if tm.db.opts.Tier.Store == nil {
		return nil
	}
	lock, err := vfs.StatInode(tm.db.opts.FS, filepath.Join(tm.db.dir, datadir.LockName))
	if err != nil {
		return fmt.Errorf("stat the lock file: %w", err)
	}
	if o := tm.db.objects; o.Owner == 0 || o.Inode == 0 || o.Inode != lock.ID {
		if len(o.Dropped) > 0 {
			tm.db.log.Warn("this database is a copy; it will not delete the original's objects")
		}
		tm.db.objects = manifest.Objects{Owner: datadir.RandomID() | 1, Inode: lock.ID}
	}
	tm.owner.Store(tm.db.objects.Owner)
	tm.windowStart, tm.lastPersisted = tm.db.age(), tm.db.age()
	tm.lastReconciled = tm.db.age() - seconds(tm.db.opts.Tier.Keep) // the first look is soon
	for _, d := range tm.db.objects.Dropped {
		if d.Table == markerTable {
			tm.marker.Store(d.Object)
		}
	}
	return nil
}

// isUnavailableLocked reports whether compactions leave objects alone. The caller holds mu.
func (m *tierManager) isUnavailableLocked() bool { return time.Now().Before(m.unavailableUntil) }

// setUnavailableLocked notes that the store does not answer. The caller holds mu.
func (tm *tierManager) setUnavailableLocked() {
	tm.unavailableUntil = time.Now().Add(unavailablePause)
	time.AfterFunc(unavailablePause, tm.db.wake)
}

func (tm *tierManager) loop() {
	defer tm.db.loops.Done()
	every := min(tm.db.opts.Tier.After/checksPerPeriod, tm.db.opts.Tier.Keep/4, maxCheckInterval)
	ticker := time.NewTicker(max(every, time.Millisecond))
	defer ticker.Stop()
	for {
		select {
		case <-tm.db.done:
			return
		case <-ticker.C:
		case <-tm.marked.due:
			tm.compactMarked(tm.db.ctx)
		}
		tm.logOutcome(tm.moveTables(tm.db.ctx, tm.db.age()))
	}
}

// logOutcome says once that the store does not answer, and once that it does again.
func (tm *tierManager) logOutcome(err error) {
	switch {
	case tm.db.ctx.Err() != nil:
	case errors.Is(err, ErrTierAway):
		if !tm.loggedOutage {
			tm.db.log.Warn("object store is unavailable; reads of remote SSTables will fail",
				"error", err)
		}
		tm.loggedOutage = true
	case err != nil:
		tm.db.log.Error("cannot move SSTables to or from the object store; retrying", "error", err)
	case tm.loggedOutage:
		tm.loggedOutage = false
		tm.db.log.Info("object store is available again")
	}
}

// moveTables does everything that is due by now.
func (tm *tierManager) moveTables(ctx context.Context, age int64) error {
	tm.token <- struct{}{}
	defer func() { <-tm.token }()
	if tm.stopped.Load() || tm.db.failure.Load() != nil {
		return nil // nobody knows what the manifest holds, or there is no room for one
	}
	if err := tm.persistReadTimes(age); err != nil {
		return err
	}
	if age-tm.lastReconciled >= seconds(tm.db.opts.Tier.Keep/4) {
		if err := tm.reconcile(ctx, age); errors.Is(err, errDeletionsPostponed) {
			tm.db.log.Warn("cannot delete obsolete objects; will retry later", "error", err)
		} else if err != nil {
			return err
		}
		tm.lastReconciled = age
	}
	for _, t := range tm.hotRemoteTables(age) {
		if tm.stopped.Load() || !tm.canDownload() {
			break
		}
		if err := tm.moveBack(t); err != nil {
			return err
		}
	}
	cold := tm.coldTables(age)
	if len(cold) > 0 {
		if err := tm.checkSameStore(ctx); err != nil {
			return err
		}
	}
	for _, t := range cold {
		if tm.stopped.Load() {
			break
		}
		if err := tm.moveOut(ctx, t); err != nil {
			return err
		}
	}
	if err := tm.splitUnread(ctx, age); err != nil {
		return err
	}
	if tm.db.opts.Tier.Stub == nil {
		return nil
	}
	return tm.rebuildStubs(ctx)
}

// shouldYield reports whether optional work of the mover should stop: other moves may be due since
// it began, or the log needs the last room of the disk.
func (tm *tierManager) shouldYield(began time.Time) bool {
	return tm.stopped.Load() || time.Since(began) > maxCheckInterval ||
		len(tm.marked.due) > 0 || tm.db.diskUsage() > diskFullFraction
}

// persistReadTimes has the manifest know how old the database is and when tables were read, or a
// restart would have all begin anew.
func (tm *tierManager) persistReadTimes(age int64) error {
	if age-tm.lastPersisted < min(tm.readWindow(), seconds(tm.db.opts.Tier.Keep/4)) {
		return nil
	}
	tm.lastPersisted = age
	return tm.db.install(&manifest.Edit{Age: tm.db.age(), Reads: tm.tableReads()}, nil)
}

// tableReads tells of the tables that may move.
func (tm *tierManager) tableReads() (reads []manifest.TableRead) {
	s := tm.db.acquireState()
	if s == nil {
		return nil
	}
	defer tm.db.releaseState(s)
	for _, t := range s.version.tables[s.version.levels.Bottom()] {
		if t.remote == nil {
			reads = append(reads, manifest.TableRead{Table: t.meta.Num,
				At: t.usage.LastUsed.Load()})
		}
	}
	return reads
}

// diskUsage returns which part of the disk is in use; 0 if nobody knows.
func (db *DB) diskUsage() float64 {
	used, capacity, err := vfs.Usage(db.opts.FS, db.dir)
	if err != nil || capacity == 0 {
		return 0
	}
	return float64(used) / float64(capacity)
}

// coldTables returns the tables that are to move out, those first that nobody has read for longest.
func (tm *tierManager) coldTables(age int64) []*table {
	s := tm.db.acquireState()
	if s == nil {
		return nil
	}
	defer tm.db.releaseState(s)
	var tables []*table
	for _, t := range s.version.tables[s.version.levels.Bottom()] {
		if t.remote != nil || tm.mustStayLocal(t) {
			continue
		}
		t.reader.Used(func(offset uint64) {
			t.usage.RecordRead(int64(offset), 0, int64(t.meta.Bytes), tm.db.age())
		})
		tables = append(tables, t)
	}
	if s.version.levels.Bottom() == 0 {
		return nil
	}
	slices.SortFunc(tables, func(a, b *table) int {
		return cmp.Compare(a.usage.LastUsed.Load(), b.usage.LastUsed.Load())
	})
	excess := int64(0)
	if used, capacity, err := vfs.Usage(tm.db.opts.FS, tm.db.dir); err == nil && capacity > 0 {
		excess = used - int64(float64(capacity)*tm.db.opts.Tier.DiskFull)
	}
	return dueTables(tables, age-seconds(tm.db.opts.Tier.After), excess)
}

// mustStayLocal reports whether a table has keys that are to stay on this disk.
func (tm *tierManager) mustStayLocal(t *table) bool {
	upper := tm.db.opts.Tier.Upper
	return len(upper) > 0 && bytes.Compare(t.meta.Largest.User, upper) >= 0
}

// dueTables returns those of the tables, sorted by their last read, that nobody has read since
// before, and further ones until they have so many bytes. Tables with garbage stay: a merge will
// free it, and would have to fetch them.
func dueTables(tables []*table, before, excess int64) (due []*table) {
	for _, t := range tables {
		if t.meta.Tombstones+t.meta.Shadowed > 0 {
			continue
		}
		if t.usage.LastUsed.Load() > before && excess <= 0 {
			break
		}
		due = append(due, t)
		excess -= int64(t.meta.Bytes)
	}
	return due
}

// isFreeLocked reports whether work on a table may begin. The caller holds mu.
func (db *DB) isFreeLocked(t *table) bool {
	return !db.closing && !db.busy[t.meta.Num] && db.quarantined[t.meta.Num] == ""
}

// claim keeps a table out of compactions until the caller calls the function that it returns, and
// says in which level it is. It is nil for a table that something else is done with.
func (db *DB) claim(t *table) (level int, free func()) {
	db.mu.Lock()
	defer db.mu.Unlock()
	s := db.state.Load()
	if !db.isFreeLocked(t) || !s.has(t) {
		return 0, nil
	}
	level = slices.IndexFunc(s.version.tables[:], func(tables []*table) bool {
		return slices.Contains(tables, t)
	})
	s = db.acquireState() // keeps the table open
	db.busy[t.meta.Num] = true
	db.jobs++
	return level, func() {
		db.releaseState(s)
		db.mu.Lock()
		defer db.mu.Unlock()
		db.jobs--
		delete(db.busy, t.meta.Num)
		db.compactor.picker.Forget()
		db.work.Broadcast()
	}
}

// moveOut moves a table to the store: a note of what is to come, the tail, the object, a look
// whether it is there, the edit. Only when the edit is durable and nobody reads the file any more
// does that go, as those of all tables do that an edit has removed. What is left after an error
// nobody refers to.
func (tm *tierManager) moveOut(ctx context.Context, t *table) error {
	level, free := tm.db.claim(t)
	if free == nil {
		return nil
	}
	defer free()
	verified, err := t.openVerified()
	if err != nil {
		t.reportError(err)
		return err
	}
	defer verified.reader.Close()
	meta := *t.meta
	meta.Object = sstable.ObjectID{Owner: tm.owner.Load(), Number: datadir.RandomID()}
	// It also settles what became of an edit that failed, which may have had a tail of this name.
	if err := tm.recordObject(meta.Num, meta.Object, tm.db.age()); err != nil {
		return err
	}
	mark := tm.db.dirSync.Mark()
	err = tm.writeTail(t)
	if err == nil {
		err = tm.db.dirSync.Sync(mark)
	}
	if err != nil {
		_ = tm.db.remover.Remove(datadir.TailName(tm.db.dir, meta.Num))
		return fmt.Errorf("write the tail file of %s: %w", t.name, err)
	}
	if err := tm.upload(ctx, manifest.ObjectName(meta.Num, meta.Object), t); err != nil {
		_ = tm.db.remover.Remove(datadir.TailName(tm.db.dir, meta.Num))
		return fmt.Errorf("move %s to the object store: %w", t.name, err)
	}
	if tm.db.opts.Tier.Stub != nil {
		if _, err := tm.writeStubs(ctx, verified); err != nil { // without room it has to move, too
			tm.db.log.Warn("cannot write the stubs of a remote SSTable; will retry later",
				"error", err)
		}
	}
	err = tm.db.install(&manifest.Edit{
		DeletedObjects: []uint64{meta.Object.Number},
		Added:          []LevelTable{{Level: level, Meta: &meta}},
		Removed:        []RemovedTable{{Level: level, Num: meta.Num}},
	}, nil)
	if err != nil {
		tm.removeStubs(meta.Num)
		return err
	}
	tm.movedOut.Add(1)
	tm.cache.Warm(meta.Object, t.file, int64(meta.Bytes), t.usage)
	return nil
}

// upload writes a table to the store and does not take its word for it: there are servers that
// answer well and keep something else.
func (tm *tierManager) upload(ctx context.Context, name string, t *table) error {
	size := int64(t.meta.Bytes)
	most := 6*remote.RequestTimeout + time.Duration(size/remote.MinTransferRate)*time.Second
	ctx, cancel := context.WithTimeout(ctx, most)
	defer cancel()
	store := tm.db.opts.Tier.Store
	tm.cache.Requests.Add(1)
	if err := store.Put(ctx, name, t.file, size); err != nil {
		tm.cache.Failures.Add(1)
		return err
	}
	got, err := store.Size(ctx, name)
	if err != nil {
		return err
	}
	if got != size {
		return fmt.Errorf("%w: object %s has %d bytes, expected %d", errUpload, name, got, size)
	}
	// The end has the footer; a stretch in the middle shows data that was put between.
	for _, off := range []int64{max(size-uploadSampleBytes, 0), rand.Int64N(size)} {
		n := min(uploadSampleBytes, size-off)
		want, is := make([]byte, n), make([]byte, n)
		if _, err := t.file.ReadAt(want, off); err != nil && err != io.EOF {
			return err
		}
		if err := store.ReadAt(ctx, name, is, off); err != nil {
			return err
		}
		if !bytes.Equal(want, is) {
			return fmt.Errorf("%w: object %s differs at offset %d", errUpload, name, off)
		}
	}
	return nil
}

const uploadSampleBytes = 4096

var errUpload = errors.New("upload verification failed")

// writeTail writes what a cold table has on the disk.
func (tm *tierManager) writeTail(t *table) error {
	from := int64(t.reader.Properties().DataBytes)
	tail := make([]byte, int64(t.meta.Bytes)-from)
	if n, err := t.file.ReadAt(tail, from); n < len(tail) {
		return err
	}
	f, err := tm.db.opts.FS.Create(datadir.TailName(tm.db.dir, t.meta.Num))
	if err != nil {
		return err
	}
	return fillTail(f, tail)
}

// fillTail makes a tail durable and closes its file.
func fillTail(f vfs.File, tail []byte) error {
	_, err := f.WriteAt(tail, 0)
	if err == nil {
		err = f.Sync()
	}
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	return err
}

// canDownload reports whether the disk has room for tables that could stay where they are.
func (tm *tierManager) canDownload() bool {
	return tm.db.diskUsage() <= min(tm.db.opts.Tier.DiskFull, 0.9)
}

// hotRemoteTables returns the cold tables of which so much is read that they had better be here.
func (tm *tierManager) hotRemoteTables(age int64) (back []*table) {
	s := tm.db.acquireState()
	if s == nil {
		return nil
	}
	defer tm.db.releaseState(s)
	ended := age-tm.windowStart > tm.readWindow()
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if !t.inStore() {
				continue
			}
			if t.remote.fetched.Load() >= t.meta.Bytes/2 || tm.mustStayLocal(t) {
				back = append(back, t)
			}
			if ended {
				t.remote.fetched.Store(0)
			}
		}
	}
	if ended {
		tm.windowStart = age
	}
	return back
}

// moveBack writes a cold table anew on this disk.
func (tm *tierManager) moveBack(t *table) error {
	level, free := tm.db.claim(t)
	if free == nil {
		return nil
	}
	defer free()
	err := tm.db.copyTable(t, level)
	if err == nil {
		tm.movedBack.Add(1)
	}
	t.reportError(err)
	return err
}

func (tm *tierManager) metrics(v *version) TierMetrics {
	m := TierMetrics{
		MovedOut: tm.movedOut.Load(), MovedBack: tm.movedBack.Load(),
		Deleted: tm.deleted.Load(), Requests: tm.cache.Requests.Load(),
		Errors: tm.cache.Failures.Load(), FetchedBytes: tm.cache.Fetched.Load(),
		Prefix: manifest.ObjectPrefix(tm.owner.Load()),
	}
	for _, tables := range v.tables {
		for _, t := range tables {
			if t.inStore() {
				m.Tables++
				m.LocalBytes += uint64(t.remote.bytes + t.remote.stubBytes.Load())
				m.Bytes += t.meta.Bytes - uint64(t.remote.bytes)
			}
		}
	}
	tm.db.installing.Lock()
	m.Waiting = len(tm.db.objects.Dropped)
	tm.db.installing.Unlock()
	tm.db.mu.Lock()
	m.IsAway = tm.isUnavailableLocked()
	tm.db.mu.Unlock()
	return m
}
