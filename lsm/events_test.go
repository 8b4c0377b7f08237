package lsm

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// eventLog records the events of a database in a synctest bubble.
type eventLog struct {
	mu     sync.Mutex
	events []Event
}

func (l *eventLog) add(e Event) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, e)
}

// of waits until the database is idle, and returns the events of one kind.
func (l *eventLog) of(kind EventKind) (events []Event) {
	synctest.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.events {
		if e.Kind == kind {
			events = append(events, e)
		}
	}
	return events
}

// checkCondition checks that a condition has begun once, because of cause, and has ended.
func (l *eventLog) checkCondition(t *testing.T, kind EventKind, cause error) {
	t.Helper()
	got := l.of(kind)
	if len(got) != 2 || got[0].Ended || !errors.Is(got[0].Err, cause) || !got[1].Ended || got[1].Err != nil ||
		got[1].Duration <= 0 || got[1].Duration != got[1].Time.Sub(got[0].Time) {
		t.Errorf("%s: %+v", kind, got)
	}
}

func createsTable(o vfs.Op) bool {
	return o.Kind == vfs.OpCreate && strings.HasSuffix(o.Name, datadir.TableSuffix)
}

func TestFlushAndCompactionEventsMatchMetrics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log eventLog
		db := mustOpen(t, "d", Options{FS: vfs.NewMem(), OnEvent: log.add})
		defer mustClose(t, db)
		writesBetween(0, 100, "value").apply(t, db, Sync)
		check(t, db.Compact(t.Context(), nil, nil))
		flushes, compactions := log.of(EventFlush), log.of(EventCompaction)
		m := db.Metrics()
		want := Event{Kind: EventFlush, Time: time.Now(), BytesWritten: m.FlushedBytes}
		if len(flushes) != 1 || flushes[0] != want {
			t.Errorf("%+v, want %+v", flushes, want)
		}
		bottom := len(m.Levels) - 1
		want = Event{Kind: EventCompaction, Time: time.Now(), ToLevel: bottom,
			BytesRead: m.FlushedBytes, BytesWritten: m.Levels[bottom].Bytes}
		if len(compactions) != 1 || compactions[0] != want {
			t.Errorf("%+v, want %+v", compactions, want)
		}
	})
}

func TestCorruptionEventNamesTheFile(t *testing.T) {
	for finder, find := range map[string]func(*DB){
		"read":       func(db *DB) { _, _ = db.Get(coldKey(0)) },
		"compaction": func(db *DB) { _ = db.Compact(db.ctx, nil, nil) },
		"scrub":      func(db *DB) { _, _ = db.Scrub(db.ctx) },
	} {
		synctest.Test(t, func(t *testing.T) {
			var log eventLog
			disk := vfs.NewMem()
			db := mustOpen(t, "d", Options{FS: disk, ScrubPeriod: -1, OnEvent: log.add})
			defer mustClose(t, db)
			writesBetween(0, 100, "value").apply(t, db, Sync)
			check(t, db.Flush())
			name := db.state.Load().version.tables[0][0].name
			check(t, disk.FlipByte(name, 10, 1))
			find(db)
			events := log.of(EventCorruption)
			events = append(events, log.of(EventCompaction)...)
			// A read starts a scrub of the file, and a compaction also reports its own failure.
			if want := map[string]int{"read": 2, "compaction": 2, "scrub": 1}[finder]; len(events) != want {
				t.Errorf("%s: %+v, want %d events", finder, events, want)
			}
			for _, e := range events {
				if c, ok := errors.AsType[*CorruptError](e.Err); !ok || c.File != name {
					t.Errorf("%s: %+v does not name %s", finder, e, name)
				}
			}
		})
	}
}

func TestStallEventsBeginAndEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log eventLog
		disk := newHangingDisk()
		o := tinyOptions(disk)
		o.OnEvent = log.add
		db := mustOpen(t, "d", o)
		defer mustClose(t, db)
		disk.hangs.Store(new(createsTable))
		time.AfterFunc(time.Minute, disk.release)
		for i := 0; db.counters.stalls.Load() == 0; i++ {
			check(t, db.Put(coldKey(i), coldValue(i), NoSync))
		}
		time.Sleep(time.Second)
		log.checkCondition(t, EventWriteStall, errWriteStall)
		log.checkCondition(t, EventDiskStall, ErrDiskStalled)
	})
}

func TestDiskFullEventBeginsAndEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log eventLog
		s := newFillStory(t, 1, 4<<20, Options{OnEvent: log.add})
		s.takeRest()
		time.Sleep(3 * measureInterval)
		s.disk.SetCapacity(1 << 30)
		time.Sleep(3 * measureInterval)
		log.checkCondition(t, EventDiskFull, ErrDiskFull)
	})
}

// suspendedDB returns a database that cannot flush until the result isFailing is cleared.
func suspendedDB(t *testing.T, log *eventLog) (db *DB, isFailing *atomic.Bool) {
	isFailing = new(atomic.Bool)
	isFailing.Store(true)
	db = mustOpen(t, "d", Options{OnEvent: log.add, FS: vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
		if isFailing.Load() && createsTable(o) {
			return syscall.EMFILE
		}
		return nil
	})})
	check(t, db.Put([]byte("k"), nil, Sync))
	if err := db.Flush(); !errors.Is(err, ErrSuspended) {
		t.Errorf("Flush: %v", err)
	}
	time.Sleep(3 * retryMax)
	return db, isFailing
}

func TestRejectionEventBeginsAndEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log eventLog
		db, isFailing := suspendedDB(t, &log)
		isFailing.Store(false)
		time.Sleep(2 * retryMax)
		mustClose(t, db)
		log.checkCondition(t, EventWritesRejected, ErrSuspended)
	})
}

func TestPermanentFailureIsReportedWhileWritesAreSuspended(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log eventLog
		db, _ := suspendedDB(t, &log)
		defer db.Close()
		_ = db.fail("write the WAL", syscall.EIO)
		db.observeRejections() // as after every measurement of the disk
		if got := log.of(EventWritesRejected); len(got) != 2 || !errors.Is(got[1].Err, ErrReadOnly) {
			t.Errorf("%+v", got)
		}
	})
}

func TestCompactionThatLacksSpaceIsNotReportedAsFailed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log eventLog
		s := newFillStory(t, 1, 2<<20, Options{OnEvent: log.add})
		s.isOrdered = false
		s.fill()
		s.deleteHalf(byKeys)
		check(t, s.db.Compact(t.Context(), nil, nil))
		for _, e := range log.of(EventCompaction) {
			check(t, e.Err)
		}
	})
}

func TestSlowCallbackLosesOnlyTheOldestEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log eventLog
		release := make(chan struct{})
		db := mustOpen(t, "d", Options{FS: vfs.NewMem(), OnEvent: func(e Event) {
			<-release
			log.add(e)
		}})
		defer mustClose(t, db)
		const flushes = 3
		for i := range flushes {
			check(t, db.Put(coldKey(i), nil, Sync))
			check(t, db.Flush())
			synctest.Wait()
		}
		for i := range uint64(maxQueuedEvents) {
			db.events.emit(Event{Kind: EventFlush, BytesRead: i})
		}
		close(release)
		queued, dropped := log.of(EventFlush)[1:], 0
		for i, e := range queued {
			dropped += e.Dropped
			if e.BytesRead != uint64(i) {
				t.Fatalf("event %d: %+v", i, e)
			}
		}
		if len(queued) != maxQueuedEvents || dropped != flushes-1 || queued[0].Dropped != dropped {
			t.Errorf("%d events were delivered and %d dropped", len(queued), dropped)
		}
	})
}

func TestCloseWaitsForCallbackThatUsesTheDatabase(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var db *DB
		var results []error
		db = mustOpen(t, "d", Options{FS: vfs.NewMem(), OnEvent: func(Event) {
			results = append(results, db.Put([]byte("callback"), nil, Sync))
			time.Sleep(time.Hour)
		}})
		for range 2 {
			check(t, db.Put([]byte("k"), nil, Sync))
			check(t, db.Flush())
			synctest.Wait()
		}
		mustClose(t, db)
		db.events.emit(Event{Kind: EventFlush})
		synctest.Wait()
		if len(results) != 2 || results[0] != nil || !errors.Is(results[1], ErrClosed) {
			t.Errorf("the writes of the callback returned %v", results)
		}
	})
}
