package lsm

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable/offheap"
)

// TestStallsEnd writes much faster than a slow disk can absorb, with trees of every shape, while
// SSTables occasionally cannot be created or are corrupt. Time is simulated, so a writer that
// nothing will wake is an immediate deadlock. No write may wait for 5 s, or be rejected for that
// long after a transient failure has ended.
func TestStallsEnd(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4)) // merges are split in more than two
	seeds := testform.Size[uint64](12, 12, 24)
	writes, worst := int64(0), time.Duration(0)
	until := time.Now().Add(*budget)
	for seed := uint64(0); seed < seeds || time.Now().Before(until); seed++ {
		synctest.Test(t, func(t *testing.T) {
			r := &stallRun{t: t, seed: seed, r: rand.New(rand.NewPCG(seed, 6))}
			r.run()
			writes += int64(r.writes)
			worst = max(worst, r.worst)
		})
	}
	t.Logf("the longest write took %v", worst)
	count(t, "operations", writes)
}

type stallRun struct {
	t      *testing.T
	seed   uint64
	r      *rand.Rand // of the writer
	writes int
	worst  time.Duration

	mu   sync.Mutex
	disk *rand.Rand
	on   atomic.Bool // the disk fails now and then
}

// inject slows down what is written to tables; no lock is held over that, so that simulated time
// can pass.
func (s *stallRun) inject(o vfs.Op) error {
	if !strings.HasSuffix(o.Name, datadir.TableSuffix) {
		return nil
	}
	s.mu.Lock()
	n := s.disk.IntN(1000)
	s.mu.Unlock()
	switch {
	case o.Kind == vfs.OpWriteAt || o.Kind == vfs.OpSync:
		time.Sleep(time.Duration(n) * 100 * time.Microsecond)
		if s.on.Load() && n%50 == 7 {
			return []error{syscall.ENOSPC, syscall.EMFILE, syscall.EIO}[n%3]
		}
	case o.Kind == vfs.OpCreate && s.on.Load() && n%25 == 3:
		return syscall.EMFILE
	}
	return nil
}

const stallMax = 5 * time.Second

func (s *stallRun) run() {
	s.disk = rand.New(rand.NewPCG(s.seed, 7))
	mem := vfs.NewMem()
	if s.seed%24 >= 12 {
		mem.SetCapacity(1 << 30) // bulk writes need a disk of known size
	}
	db := mustOpen(s.t, "data", Options{
		FS:            vfs.NewFault(mem, s.inject),
		MemtableBytes: 1 << (11 + s.r.IntN(6)),
		CacheBytes:    16 << 10,
		Compaction: compaction.Config{
			BaseBytes:        1 << (10 + s.r.IntN(8)),
			TableBytes:       1 << (5 + s.r.IntN(11)),
			Multiplier:       2 + s.r.IntN(9),
			LevelZeroTrigger: 1 + s.r.IntN(5),
		},
	})
	s.on.Store(s.seed%2 == 1)
	corrupted := s.seed%4 == 3
	for s.writes = range 1500 {
		s.write(db)
		if corrupted && s.writes == 700 {
			s.corrupt(db, mem)
		}
		if s.t.Failed() {
			break
		}
	}
	s.on.Store(false)
	s.write(db)
	if err := db.Close(); err != nil && !corrupted {
		s.t.Errorf("seed %d: Close: %v", s.seed, err)
	}
}

// write puts one pair, however often it has to try.
func (s *stallRun) write(db *DB) {
	key := fmt.Appendf(nil, "%04d", s.r.IntN(3000))
	value := make([]byte, s.r.IntN(1<<s.r.IntN(12)))
	began := time.Now()
	for {
		err := db.Put(key, value, Durability(s.r.IntN(3)))
		took := time.Since(began)
		s.worst = max(s.worst, took)
		if took > stallMax {
			s.t.Errorf("seed %d: write %d took %v: %v", s.seed, s.writes, took, err)
			return
		}
		if err == nil {
			return
		}
		if !errors.Is(err, ErrSuspended) && !errors.Is(err, ErrDiskFull) {
			s.t.Errorf("seed %d: write %d: %v", s.seed, s.writes, err)
			return
		}
		time.Sleep(time.Millisecond)
	}
}

// corrupt flips a byte of the newest table, so that compactions leave it alone for ever.
func (s *stallRun) corrupt(db *DB, mem *vfs.Mem) {
	for _, tables := range db.state.Load().version.tables {
		if len(tables) > 0 {
			if err := mem.FlipByte(tables[0].name, 3, 1); err != nil {
				s.t.Error(err)
			}
			return
		}
	}
}

// CPU-bound goroutines keep a processor for 10 ms each, so a flush beside them must not yield too
// often. It takes 0.3 to 0.9 s, compared with 0.06 to 0.2 s alone. Yielding at every step and write
// would take 27 s.
func TestFlushBesideBusyGoroutines(t *testing.T) {
	testform.Slow(t)
	if testform.Size(true, true, false) {
		t.Skip("keeps two processors busy for seconds; set KVD_TEST_LONG=1 to run it")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2))
	value := make([]byte, 1000)
	rand.NewChaCha8([32]byte{}).Read(value)
	write := func() time.Duration {
		db := mustOpen(t, t.TempDir(), Options{MemtableBytes: 64 << 20})
		defer db.Close()
		began := testform.ProcessorTime()
		for i := range 32 << 10 {
			if err := db.Put(fmt.Append(nil, i), value, NoSync); err != nil {
				t.Fatal(err)
			}
		}
		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}
		// Unlike the clock, this leaves out the time that other processes had the processors.
		return (testform.ProcessorTime() - began) / 2
	}
	alone := write()
	spin(t)
	spin(t)
	limit, beside := 10*alone+2*time.Second, write()
	// A busy disk or machine can delay one run. A flush that yields too often is slow in all of them.
	for try := 1; try < 5 && beside > limit; try++ {
		beside = write()
	}
	t.Logf("32 MB took %v alone, %v beside", alone, beside)
	if beside > limit {
		t.Errorf("%v alone, %v beside four that are busy", alone, beside)
	}
}

// While the cleaner waited for one lookup, every rotation allocated another memtable.
func TestSlowLookupDoesNotAccumulateMemtables(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const memtableBytes = 2 << 20
		db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: memtableBytes, CacheBytes: -1})
		defer mustClose(t, db)
		before := offheap.Mapped()
		lookup := db.readers.Enter()
		time.AfterFunc(100*time.Millisecond, lookup.Exit)
		for i := range 30 {
			check(t, db.Put([]byte("k"), nil, NoSync))
			check(t, db.Flush())
			if grown := offheap.Mapped() - before; grown > 2*maxUncleaned*memtableBytes {
				t.Fatalf("%d more bytes are mapped after %d flushes", grown, i+1)
			}
		}
	})
}

// After meeting a lookup, the cleaner slept until the simulated clock advanced.
func TestCleanerResumesWithoutTheClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: 2 << 20, CacheBytes: -1})
		defer mustClose(t, db)
		flush := func() {
			check(t, db.Put([]byte("k"), nil, NoSync))
			check(t, db.Flush())
			synctest.Wait()
		}
		lookup := db.readers.Enter()
		flush()
		lookup.Exit()
		for range 2 * maxUncleaned {
			flush()
		}
		if n := db.Metrics().Stalls; n > 0 {
			t.Errorf("%d write stalls", n)
		}
	})
}
