package lsm

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
)

const garbagePairs = 20_000

// garbageStory is a database of garbagePairs pairs, about 4 MB in tables.
type garbageStory struct {
	t    *testing.T
	dir  string
	o    Options
	db   *DB
	full uint64 // bytes of its tables
}

func newGarbageStory(t *testing.T, o Options) *garbageStory {
	s := &garbageStory{t: t, dir: t.TempDir(), o: o}
	s.open()
	t.Cleanup(func() { _ = s.db.Close() }) // a second one returns ErrClosed
	s.put(0, garbagePairs)
	s.compact()
	s.full = s.bytes()
	return s
}

func (s *garbageStory) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *garbageStory) open() {
	s.t.Helper()
	db, err := Open(s.dir, s.o)
	s.check(err)
	s.db = db
}

func (s *garbageStory) reopen() {
	s.t.Helper()
	s.check(s.db.Close())
	s.open()
}

func (s *garbageStory) compact() {
	s.t.Helper()
	s.check(s.db.Compact(context.Background(), nil, nil))
}

func (s *garbageStory) put(from, to int) {
	value, r := make([]byte, 200), rand.NewChaCha8([32]byte{1})
	for i := from; i < to; i++ {
		_, _ = r.Read(value) // never fails
		s.check(s.db.Put(fmt.Appendf(nil, "%06d", i), value, NoSync))
	}
}

func (s *garbageStory) remove(from, to int) {
	for i := from; i < to; i++ {
		s.check(s.db.Delete(fmt.Appendf(nil, "%06d", i), NoSync))
	}
}

// beat writes a little all the time, until stop is called.
func (s *garbageStory) beat() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for i := 0; ctx.Err() == nil; i++ {
			if err := s.db.Put([]byte("beat"), fmt.Append(nil, i), NoSync); err != nil {
				s.t.Error(err)
			}
			time.Sleep(time.Millisecond)
		}
	}()
	return func() { cancel(); <-done }
}

func (s *garbageStory) bytes() (sum uint64) {
	for _, l := range s.db.Metrics().Levels {
		sum += l.Bytes
	}
	return sum
}

// shrinks waits until the tables have no more than a share of their size in the beginning.
func (s *garbageStory) shrinks(share float64) {
	s.t.Helper()
	awaitMetrics(s.t, s.db, fmt.Sprintf("%.2f of %d bytes", share, s.full), func(Metrics) bool {
		return float64(s.bytes()) <= share*float64(s.full)
	})
}

// The space of deleted data is reclaimed without further writes.
func TestDeletedDataLeaveTheDisk(t *testing.T) {
	testform.Slow(t)
	// A pause amid the deletions has the first of them flushed, and the others may be too few.
	const unflushed = 0.26 // minIdleFlushBytes of 4 MB
	for name, story := range map[string]func(s *garbageStory){
		"all": func(s *garbageStory) {
			s.remove(0, garbagePairs)
			s.check(s.db.Flush())
			s.shrinks(0)
		},
		"all, but the deletions are not in a table": func(s *garbageStory) {
			s.remove(0, garbagePairs)
			s.shrinks(unflushed)
		},
		"part of the keys": func(s *garbageStory) {
			s.remove(5000, 10_000)
			s.check(s.db.Flush())
			s.shrinks(0.8)
		},
		"opened again": func(s *garbageStory) {
			s.remove(0, garbagePairs)
			s.reopen()
			s.shrinks(0)
		},
		"beside somebody who writes": func(s *garbageStory) {
			s.remove(0, garbagePairs)
			s.check(s.db.Flush())
			defer s.beat()()
			s.shrinks(0.01)
		},
		"beside somebody who writes, but the deletions are not in a table": func(s *garbageStory) {
			defer s.beat()()
			s.remove(0, garbagePairs)
			s.shrinks(unflushed)
		},
		"a snapshot is open that does not see them": func(s *garbageStory) {
			s.remove(0, garbagePairs)
			since := s.db.NewSnapshot()
			s.put(0, 1)
			s.shrinks(unflushed)
			s.check(since.Close())
		},
	} {
		t.Run(name, func(t *testing.T) { story(newGarbageStory(t, Options{})) })
	}
}

// Writes stop only once, so the check that follows must not be lost to a caller that holds the commit
// lock at that moment, as Metrics does.
func TestIdleFlushSurvivesBusyCommitLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newGarbageStory(t, Options{})
		s.remove(0, garbagePairs)
		s.db.commit.Lock()
		time.Sleep(5 * writeIdleAfter)
		s.db.commit.Unlock()
		s.shrinks(0)
	})
}

// The tombstones of short-lived pairs, as in a queue, do not make compactions rewrite the
// neighboring data repeatedly.
func TestShortLivedPairsCostNothingLater(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, testShortLivedPairsCostNothingLater)
}

func testShortLivedPairsCostNothingLater(t *testing.T) {
	s := newGarbageStory(t, Options{})
	before := s.db.Metrics()
	for round := range 5 {
		for i := range 10_000 {
			key := fmt.Appendf(nil, "010000/%d/%05d", round, i)
			s.check(s.db.Put(key, nil, NoSync))
			s.check(s.db.Delete(key, NoSync))
		}
		s.check(s.db.Delete([]byte("000007"), NoSync)) // which is in a table
		s.check(s.db.Flush())
		time.Sleep(2 * writeIdleAfter)
	}
	m := s.db.Metrics()
	if n := m.CompactedWrittenBytes - before.CompactedWrittenBytes; n > 2*s.full {
		t.Errorf("%d bytes were written by %d compactions", n, m.Compactions-before.Compactions)
	}
	if _, err := s.db.Get([]byte("000007")); !errors.Is(err, ErrNotFound) {
		t.Errorf("what was deleted is back: %v", err)
	}
}

// Versions that only a snapshot needed are dropped once it is closed, even if a compaction has
// already passed over them.
func TestVersionsOfClosedSnapshotsLeaveTheDisk(t *testing.T) {
	testform.Slow(t)
	for name, o := range map[string]Options{
		"": {}, "without filters": {FilterBitsPerKey: -1},
		"in two levels": {Compaction: compaction.Config{BaseBytes: 256 << 10, TableBytes: 64 << 10}},
	} {
		for _, reopened := range []bool{false, true} {
			for _, deleted := range []bool{false, true} {
				if reopened != deleted && testform.Size(true, true, false) {
					continue // only the long form tries every combination
				}
				t.Run(fmt.Sprintf("%s reopened=%v deleted=%v", name, reopened, deleted),
					func(t *testing.T) {
						s := newGarbageStory(t, o)
						seen, want := s.db.NewSnapshot(), 1.05
						if deleted {
							s.remove(0, garbagePairs)
							want = 0
						} else {
							s.put(0, garbagePairs)
						}
						s.compact()
						if m := s.db.Metrics(); m.GarbageBytes < s.full/2 {
							t.Errorf("only %d bytes are said to be garbage: %v", m.GarbageBytes, m)
						}
						s.check(seen.Close())
						if reopened {
							s.reopen()
						}
						s.shrinks(want)
					})
			}
		}
	}
}

// Data that an open snapshot needs is not rewritten repeatedly.
func TestOpenSnapshotCausesNoRewriting(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, testOpenSnapshotCausesNoRewriting)
}

func testOpenSnapshotCausesNoRewriting(t *testing.T) {
	s := newGarbageStory(t, Options{})
	seen := s.db.NewSnapshot()
	s.remove(0, garbagePairs)
	s.check(s.db.Flush())
	time.Sleep(5 * writeIdleAfter)
	before := s.db.Metrics()
	for range 5 { // each could be a reason to look again
		s.check(s.db.NewSnapshot().Close())
		s.check(s.db.Put([]byte("a"), nil, NoSync))
		time.Sleep(2 * writeIdleAfter)
	}
	if m := s.db.Metrics(); m.Compactions != before.Compactions {
		t.Errorf("%d compactions at rest", m.Compactions-before.Compactions)
	}
	if _, err := seen.Get([]byte("000000")); err != nil {
		t.Errorf("the snapshot has lost a pair: %v", err)
	}
	s.check(seen.Close())
	s.shrinks(0.01)
}
