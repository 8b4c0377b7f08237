package lsm

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// bulkStory overwrites a database of 48 memtables. Compactions finish after every write, so their
// choice does not depend on timing.
type bulkStory struct {
	t      *testing.T
	db     *DB
	rand   *rand.Rand
	bytes  *rand.ChaCha8
	values [750][]byte
}

func newEmptyBulkStory(t *testing.T, capacity int64) *bulkStory {
	disk := vfs.NewMem()
	disk.SetCapacity(capacity)
	s := &bulkStory{t: t, rand: rand.New(rand.NewPCG(1, 2)), bytes: rand.NewChaCha8([32]byte{})}
	s.db = mustOpen(t, "data", Options{FS: disk, MemtableBytes: 64 << 10, CacheBytes: -1, ScrubPeriod: -1,
		Compaction: compaction.Config{BaseBytes: 256 << 10, TableBytes: 32 << 10}})
	t.Cleanup(func() { mustClose(t, s.db) })
	return s
}

func newBulkStory(t *testing.T, capacity int64) *bulkStory {
	s := newEmptyBulkStory(t, capacity)
	for _, i := range s.rand.Perm(len(s.values)) {
		s.put(i)
	}
	return s
}

func (s *bulkStory) put(i int) {
	s.values[i] = make([]byte, 4000)
	_, _ = s.bytes.Read(s.values[i][:2000])
	check(s.t, s.db.Put(fmt.Appendf(nil, "%04d", i), s.values[i], NoSync))
	time.Sleep(time.Millisecond)
}

func (s *bulkStory) overwrite() { s.put(s.rand.IntN(len(s.values))) }

func (s *bulkStory) read(n int) {
	for range n {
		i := s.rand.IntN(len(s.values))
		if value, err := s.db.Get(fmt.Appendf(nil, "%04d", i)); !bytes.Equal(value, s.values[i]) {
			s.t.Fatalf("key %d has the wrong value: %v", i, err)
		}
	}
}

func (s *bulkStory) levelZero() int { return s.db.Metrics().Levels[0].Tables }

// overwriteUntil writes until level 0 has the given number of SSTables.
func (s *bulkStory) overwriteUntil(tables int) {
	for n := 0; s.levelZero() != tables; n++ {
		if n > 2*len(s.values) {
			s.t.Fatalf("level 0 never has %d SSTables", tables)
		}
		s.overwrite()
	}
}

func TestBulkWritesAreCompactedLess(t *testing.T) {
	testform.Slow(t)
	run := func(capacity int64, readsPerWrite int) (written uint64, maxTables int) {
		synctest.Test(t, func(t *testing.T) {
			s := newBulkStory(t, capacity)
			before := s.db.counters.compactedWritten.Load()
			for i := range 2 * len(s.values) {
				s.overwrite()
				s.read(readsPerWrite)
				if i > 200 {
					maxTables = max(maxTables, s.levelZero())
				}
			}
			written = s.db.counters.compactedWritten.Load() - before
			s.read(len(s.values))
			check(t, s.db.Check())
		})
		return written, maxTables
	}
	bulk, _ := run(1<<30, 0)
	mixed, tables := run(1<<30, 3)
	t.Logf("compactions wrote %d bytes without reads, and %d with reads", bulk, mixed)
	if 2*bulk > mixed || tables > 4 {
		t.Errorf("the saving is too small, or reads had to check too many SSTables: %d", tables)
	}
	if _, tables := run(6<<20, 0); tables > 8 {
		t.Errorf("level 0 grew to %d SSTables on a small disk", tables)
	}
}

func TestReadsEndBulkWritesWithoutThrottling(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newBulkStory(t, 1<<30)
		s.overwriteUntil(20)
		s.read(100)
		s.db.mu.Lock()
		s.db.pace.updateLocked()
		isThrottled := s.db.pace.active()
		s.db.mu.Unlock()
		for range 30 { // neither a flush nor an idle period
			check(t, s.db.Put([]byte("other"), nil, NoSync))
			time.Sleep(writeIdleAfter / 10)
		}
		if isThrottled || s.levelZero() >= 4 {
			t.Errorf("throttled: %v; %d SSTables in level 0", isThrottled, s.levelZero())
		}
	})
}

func TestLevelZeroIsEmptiedAfterBulkWrites(t *testing.T) {
	for _, tables := range []int{2, 20} { // merging two into the bottom level would cost too much
		synctest.Test(t, func(t *testing.T) {
			s := newBulkStory(t, 1<<30)
			s.overwriteUntil(tables)
			time.Sleep(time.Second)
			if s.levelZero() != 0 {
				t.Errorf("%d of %d SSTables remain in level 0", s.levelZero(), tables)
			}
			s.read(len(s.values))
		})
	}
}

// Recycling a segment syncs it, which wrote all of its obsolete records to the disk.
func TestOnlySyncedSegmentsAreRecycled(t *testing.T) {
	for _, durability := range []Durability{NoSync, Async, Sync} {
		var recycled atomic.Bool
		disk := vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
			if o.Kind == vfs.OpRename && strings.HasSuffix(o.Name, datadir.LogSuffix) {
				recycled.Store(true)
			}
			return nil
		})
		synctest.Test(t, func(t *testing.T) {
			db := mustOpen(t, "data", Options{FS: disk, MemtableBytes: 2 << 20})
			defer mustClose(t, db)
			for range 100 {
				check(t, db.Put([]byte("k"), make([]byte, 100<<10), durability))
				time.Sleep(time.Millisecond)
			}
		})
		if recycled.Load() != (durability == Sync) {
			t.Errorf("%v: recycled is %v", durability, recycled.Load())
		}
	}
}

// The limits for bulk writes stayed in force for as long as compactions were behind.
func TestNormalLimitsReturnAfterBulkWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newBulkStory(t, 1<<30)
		s.overwriteUntil(15)
		pauseCompactions(s.db)
		for i := 0; i < len(s.values) && !s.db.pace.active(); i++ {
			s.read(3)
			s.overwrite()
		}
		if n := s.levelZero(); !s.db.pace.active() || n < 15+8 || n > 15+10 {
			t.Errorf("throttled: %v, with %d SSTables in level 0", s.db.pace.active(), n)
		}
	})
}

// Copied blocks keep their sequence numbers, even in the bottom level.
func TestCopiedBlocksObeySnapshotsExpiryAndRangeDeletions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newBulkStory(t, 1<<30)
		compact := func() { check(t, s.db.Compact(t.Context(), nil, nil)) }
		check(t, s.db.PutExpiring([]byte("0000"), s.values[0], time.Now().Add(time.Minute), NoSync))
		compact()
		old, snapshot := s.values, s.db.NewSnapshot()
		check(t, s.db.DeleteRange([]byte("0100"), []byte("0200"), NoSync))
		clear(s.values[100:200])
		for i := 1; i < len(s.values); i += 7 {
			s.put(i)
		}
		expect := func(get func([]byte) ([]byte, error), values [][]byte) {
			compact()
			for i, want := range values {
				value, err := get(fmt.Appendf(nil, "%04d", i))
				if !bytes.Equal(value, want) || (want == nil) != (err == ErrNotFound) {
					t.Fatalf("key %d has the wrong value: %v", i, err)
				}
			}
		}
		expect(snapshot.Get, old[:])
		snapshot.Close()
		time.Sleep(2 * time.Minute)
		s.values[0] = nil
		expect(s.db.Get, s.values[:])
		check(t, s.db.Check())
	})
}

// Level 0 was merged whenever the tree had doubled, and once more for the last few SSTables.
func TestLoadOfNewKeysIsCompactedAboutOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newEmptyBulkStory(t, 1<<30)
		for _, i := range s.rand.Perm(len(s.values))[:500] {
			s.put(i)
		}
		time.Sleep(time.Second)
		flushed, compacted := s.db.counters.flushed.Load(), s.db.counters.compactedWritten.Load()
		if compacted > flushed || s.levelZero() != 0 {
			t.Errorf("flushed %d bytes and compacted %d\n%v", flushed, compacted, s.db.Metrics())
		}
		s.read(len(s.values))
	})
}

func TestBulkOverwritesOfASmallDatabaseStaySmall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newEmptyBulkStory(t, 1<<30)
		for i := range 400 {
			s.put(i * 7 % 30)
			if n := s.levelZero(); n > 8 {
				t.Fatalf("level 0 has %d SSTables for two memtables of live data", n)
			}
		}
	})
}
