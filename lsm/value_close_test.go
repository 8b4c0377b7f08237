package lsm

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

// briefRuns is a database with value files, of a program that runs briefly.
type briefRuns struct {
	*separatedDB
	written atomic.Int64 // bytes, to SSTables and value files
	read    atomic.Int64 // likewise
	reads   atomic.Int64
}

// withBriefRuns makes reads take time, so that a run ends before its background work.
func withBriefRuns(t *testing.T, story func(b *briefRuns)) {
	withSeparatedDB(t, func(s *separatedDB) {
		b := &briefRuns{separatedDB: s}
		s.o.FS = vfs.NewFault(s.o.FS, func(op vfs.Op) error {
			switch isTable := strings.HasSuffix(op.Name, ".sst"); {
			case isTable && op.Kind == vfs.OpReadAt:
				b.reads.Add(1)
				b.read.Add(op.Len)
				time.Sleep(100 * time.Microsecond)
			case isTable && op.Kind == vfs.OpWriteAt:
				b.written.Add(op.Len)
			}
			return nil
		})
		s.reopen()
		story(b)
	})
}

// keysPerRun is about a memtable of values.
const keysPerRun = 50

// run calls change keysPerRun times in each of n runs. It returns the mean and the peak size of the
// value files at the end of a run, relative to the values that were loaded.
func (b *briefRuns) run(n int, change func(run, i int)) (mean, peak float64) {
	for run := range n {
		for i := range keysPerRun {
			change(run, i)
		}
		b.must(b.Flush()) // as Close does for a memtable of the default size
		b.reopen()
		size := float64(b.Metrics().ValueFiles.Bytes) / (separatedKeys * separatedBytes)
		mean += size / float64(n)
		peak = max(peak, size)
	}
	return mean, peak
}

// Each Close left a value file, and no run lasted long enough to collect the earlier ones.
func TestCostTableOfBriefRunsWithSeparateValues(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the counts need no detector")
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // the number of compaction workers follows it
	const runs = 300
	random := rand.New(rand.NewPCG(1, 1))
	for _, c := range []struct {
		name string
		key  func(i int) int
	}{
		{"the same keys", func(i int) int { return separatedKeys - 1 - i }},
		{"random keys", func(int) int { return random.IntN(separatedKeys) }},
	} {
		withBriefRuns(t, func(b *briefRuns) {
			mean, peak := b.run(runs, func(_, i int) { b.put(c.key(i), separatedBytes) })
			if peak > 2 {
				b.t.Errorf("%s: the value files take %.2f times the live data", c.name, peak)
			}
			costs.Check(b.t, "engine, separate values, brief runs, "+c.name, costs.Counts{"mean-space": mean,
				"written": float64(b.written.Load()) / (runs * keysPerRun * separatedBytes)})
		})
	}
}

// collect returns the bytes that the collection of value files in Close reads, writes and frees.
func (b *briefRuns) collect() (read, written, freed int64) {
	b.must(b.Flush())
	read, written = -b.read.Load(), -b.written.Load()
	freed = int64(b.Metrics().ValueFiles.Bytes)
	b.compactor.collectValuesAtClose()
	return read + b.read.Load(), written + b.written.Load(), freed - int64(b.Metrics().ValueFiles.Bytes)
}

// Close took each small write for a replaced value, and read large values to find no garbage.
func TestCloseReadsLittleWithoutGarbage(t *testing.T) {
	testform.Slow(t)
	index := func(i int) []byte { return fmt.Appendf(nil, "index%05d", i) }
	for name, change := range map[string]func(b *briefRuns, i int) error{
		"added":    func(b *briefRuns, i int) error { return b.Put(index(10_000+i), nil, NoSync) },
		"replaced": func(b *briefRuns, i int) error { return b.Put(index(i), nil, NoSync) },
		"deleted":  func(b *briefRuns, i int) error { return b.Delete(index(i), NoSync) },
	} {
		withBriefRuns(t, func(b *briefRuns) {
			for i := range separatedKeys {
				b.must(b.Put(index(i), nil, NoSync))
			}
			b.must(b.Flush())
			b.reopen()
			for i := range separatedKeys {
				b.must(change(b, i))
			}

			b.must(b.Flush())
			if n := b.valueGarbage.obsoleted.Load(); n > 0 {
				b.t.Errorf("%s: %d bytes count as obsolete", name, n)
			}
			if read, _, _ := b.collect(); read > separatedKeys*separatedBytes/4 {
				b.t.Errorf("%s: Close reads %d bytes", name, read)
			}
			b.must(b.DeleteRange(index(0), []byte("index~"), NoSync))
		})
	}
}

// The background estimates began with 10 ms of reading, in which a fast machine sampled every file.
func TestBriefRunSamplesLargeValuesOnlyWhileItFindsGarbage(t *testing.T) {
	testform.Slow(t)
	for _, c := range []struct {
		name               string
		deletedPerFile     int
		minFiles, maxFiles int
	}{
		{"no garbage", 0, 1, 6},
		{"garbage in every file", 2, 16, 16},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := createLargeValueFiles(t, c.deletedPerFile)
				db := mustOpen(t, "data", o)
				defer mustClose(t, db)
				pauseCompactions(db)
				db.mu.Lock()
				db.valueGarbage.startLocked()
				db.mu.Unlock()

				for i := range 200 {
					check(t, db.Put(fmt.Appendf(nil, "index%05d", i), nil, NoSync))
					time.Sleep(100 * time.Microsecond)
				}
				if n := countEstimatedFiles(db); n < c.minFiles || n > c.maxFiles {
					t.Errorf("after 20 ms, %d files are sampled, want %d to %d", n, c.minFiles, c.maxFiles)
				}

				time.Sleep(time.Second)
				if n := countEstimatedFiles(db); n != 16 {
					t.Errorf("after a second, %d of 16 files are sampled", n)
				}
			})
		})
	}
}

// createLargeValueFiles creates a database with 16 value files of four values of 1 MiB each, and
// deletes the first values of each file. It returns options with which reading a value takes time.
func createLargeValueFiles(t *testing.T, deletedPerFile int) Options {
	const files, valuesPerFile, valueBytes = 16, 4, 1 << 20
	disk := vfs.NewMem()
	o := Options{FS: disk, SeparateValues: true, Compression: NoCompression, MemtableBytes: 6 * valueBytes}
	db := mustOpen(t, "data", o)
	defer mustClose(t, db)
	pauseCompactions(db)

	for file := range files {
		for i := range valuesPerFile {
			check(t, db.Put(separatedKey(file*valuesPerFile+i), make([]byte, valueBytes), NoSync))
		}
		check(t, db.Flush())
	}
	for file := range files {
		for i := range deletedPerFile {
			check(t, db.Delete(separatedKey(file*valuesPerFile+i), NoSync))
		}
	}
	check(t, db.Flush())

	// The copy keeps its garbage, whatever Close collects in the original.
	o.FS = vfs.NewFault(disk.Crash(nil, vfs.KeepAll), func(op vfs.Op) error {
		if op.Kind == vfs.OpReadAt && op.Len >= valueBytes {
			time.Sleep(100 * time.Microsecond)
		}
		return nil
	})
	return o
}

// countEstimatedFiles returns the number of value files whose garbage db has estimated.
func countEstimatedFiles(db *DB) (n int) {
	s := db.acquireState()
	defer db.releaseState(s)
	for _, file := range s.version.tables[ValueLevel] {
		if file.sample.isKnown.Load() {
			n++
		}
	}
	return n
}

// Close examined at most eight memtables, which is less than a run can make obsolete.
func TestCostTableOfCloseAfterLargeRuns(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the counts need no detector")
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // the number of compaction workers follows it
	const runs, changed = 60, separatedKeys / 2
	withBriefRuns(t, func(b *briefRuns) {
		b.o.MemtableBytes = 64 << 10
		random := rand.New(rand.NewPCG(1, 1))
		var read, written, space float64
		for range runs {
			b.reopen()
			for range changed {
				b.put(random.IntN(separatedKeys), separatedBytes)
			}
			r, w, _ := b.collect()
			read += float64(r) / (runs * changed * separatedBytes)
			written += float64(w) / (runs * changed * separatedBytes)
			space += float64(b.Metrics().ValueFiles.Bytes) / (runs * separatedKeys * separatedBytes)
		}
		costs.Check(b.t, "engine, separate values, Close after large runs",
			costs.Counts{"read": read, "written": written, "mean-space": space})
	})
}

// Two obsolete values in a sample of four made Close copy a file that had little garbage.
func TestCloseDoesNotPurgeOnASmallSample(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	const values = 40
	db := mustOpen(t, "data", Options{FS: vfs.NewMem(), SeparateValues: true, Compression: NoCompression})
	defer mustClose(t, db)
	pauseCompactions(db)
	for i := range values {
		check(t, db.Put(separatedKey(i), make([]byte, 900<<10), NoSync))
	}
	check(t, db.Flush())
	for i := 0; i < values; i += 4 {
		check(t, db.Delete(separatedKey(i), NoSync))
	}
	check(t, db.Flush())

	s := db.acquireState()
	defer db.releaseState(s)
	db.mu.Lock()
	filter := db.newValueFilterLocked(s, db.published.Seq())
	db.mu.Unlock()
	for _, file := range s.version.tables[ValueLevel] {
		for range 30 {
			if garbage, _ := file.garbageAtClose(filter); 2*garbage >= file.meta.Bytes {
				t.Fatalf("a quarter is garbage, but the estimate is %d of %d bytes", garbage, file.meta.Bytes)
			}
		}
	}
}

func TestBriefRunsThatOnlyDeleteFreeTheirValues(t *testing.T) {
	testform.Slow(t)
	for name, remove := range map[string]func(b *briefRuns, i int){
		"keys": (*briefRuns).delete,
		"ranges": func(b *briefRuns, i int) {
			delete(b.want, string(separatedKey(i)))
			b.must(b.DeleteRange(separatedKey(i), separatedKey(i+1), NoSync))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withBriefRuns(t, func(b *briefRuns) {
				b.run(separatedKeys/keysPerRun*4/5, func(run, i int) { remove(b, run*keysPerRun+i) })
				b.expectValues(separatedKeys/5, separatedKeys/2)
			})
		})
	}
}

// A sample of the deletes missed the few that had large values.
func TestFlushCountsLargeValuesAmongSmallDeletes(t *testing.T) {
	withBriefRuns(t, func(b *briefRuns) {
		const small, large = 3000, 7
		smallKey := func(i int) []byte { return fmt.Appendf(nil, "\x01%05d", i) }
		for i := range small {
			b.must(b.Put(smallKey(i), []byte("v"), NoSync))
		}
		b.must(b.Flush())
		b.reopen()

		for i := range small {
			b.must(b.Delete(smallKey(i), NoSync))
		}
		for i := range large {
			b.delete(i)
		}
		b.must(b.Flush())
		if got := b.valueGarbage.obsoleted.Load(); got != large*separatedBytes {
			t.Errorf("%d bytes are obsolete, want %d", got, large*separatedBytes)
		}
	})
}

// The deletes are too small for a flush in Close, so only later runs can find their garbage.
func TestSmallRunsFreeWhatOneRunHasDeleted(t *testing.T) {
	const deleted = separatedKeys * 4 / 5
	for _, isRange := range []bool{false, true} {
		withBriefRuns(t, func(b *briefRuns) {
			for i := range deleted {
				delete(b.want, string(separatedKey(i)))
				if !isRange {
					b.delete(i)
				}
			}
			if isRange {
				b.must(b.DeleteRange(nil, separatedKey(deleted), NoSync))
			}
			for range 30 {
				b.reopen()
				b.put(0, 10)
			}
			b.expectValues(separatedKeys/5, separatedKeys*2/5)
		})
	}
}

func TestCloseExaminesValueFilesOnlyAfterABriefRunThatWrites(t *testing.T) {
	withBriefRuns(t, func(b *briefRuns) {
		for name, c := range map[string]struct {
			writes   int
			length   time.Duration
			examines bool
		}{
			"brief":         {keysPerRun, 0, true},
			"brief, reader": {0, 0, false},
			"long":          {keysPerRun, time.Minute, false},
		} {
			b.reopen()
			for i := range c.writes {
				b.put(i, separatedBytes)
			}
			b.must(b.Flush())
			time.Sleep(c.length)
			before := b.reads.Load()
			b.compactor.collectValuesAtClose()
			if reads := b.reads.Load() - before; reads > 0 != c.examines {
				b.t.Errorf("%s: %d reads", name, reads)
			}
		}
	})
}

// From each file operation of Close on, the disk is full or broken, and it then loses power.
func TestFailedCollectionInCloseLosesNothing(t *testing.T) {
	testform.Slow(t)
	withSeparatedDB(t, func(s *separatedDB) {
		for i := range separatedKeys * 3 / 4 {
			s.delete(i)
		}
		s.must(s.Flush())
		image := s.o.FS.(*vfs.Mem).Crash(nil, vfs.KeepAll)

		// The work of Close follows the values that a run has made obsolete, so each run on the
		// image deletes some that are still live there.
		const firstDeleted = separatedKeys - keysPerRun
		for i := firstDeleted; i < separatedKeys; i++ {
			s.delete(i)
		}

		for _, fault := range []error{syscall.ENOSPC, syscall.EIO} {
			for first, isReached := int64(0), true; isReached; first++ {
				var left atomic.Int64
				left.Store(1 << 40)
				disk, o := image.Crash(nil, vfs.KeepAll), s.o
				o.FS = vfs.NewFault(disk, func(op vfs.Op) error {
					switch op.Kind {
					case vfs.OpReadAt:
						time.Sleep(100 * time.Microsecond)
					case vfs.OpCreate, vfs.OpWriteAt, vfs.OpSync, vfs.OpSyncDir, vfs.OpRename:
						if left.Add(-1) < 0 {
							return fault
						}
					}
					return nil
				})
				db := mustOpen(s.t, "data", o)
				for i := firstDeleted; i < separatedKeys; i++ {
					s.must(db.Delete(separatedKey(i), Sync))
				}
				s.must(db.Flush())
				synctest.Wait()
				left.Store(first)
				_ = db.Close() // it may report the fault
				isReached = left.Load() < 0
				o.FS = disk.Crash(rand.New(rand.NewPCG(uint64(first), 0)), vfs.KeepNone)
				if !isReached {
					if n := countSeparatedValues(s.t, o); n > separatedKeys/2 {
						s.t.Errorf("without a fault, Close has left %d values", n)
					}
				}

				after := &separatedDB{DB: mustOpen(s.t, "data", o), t: s.t, want: s.want}
				after.verify()
				mustClose(s.t, after.DB)
			}
		}
	})
}

// countSeparatedValues returns the number of entries in the value files of a closed database. It
// opens the database read-only, because background work would otherwise collect garbage meanwhile.
func countSeparatedValues(t *testing.T, o Options) uint64 {
	o.ReadOnly = true
	db := mustOpen(t, "data", o)
	defer mustClose(t, db)
	return db.Metrics().ValueFiles.Entries
}

// A range between two keys counted half a block of their large values as garbage.
func TestFlushCountsOnlyTheValuesInAShortRange(t *testing.T) {
	withBriefRuns(t, func(b *briefRuns) {
		for _, name := range []string{"\xf0a", "\xf0c", "\xf0e"} {
			b.must(b.Put([]byte(name), make([]byte, separatedBytes), NoSync))
		}
		b.must(b.Flush())
		b.reopen()

		for values, bounds := range [][2]string{{"\xf0b", "\xf0c"}, {"\xf0c", "\xf0d"}} {
			b.must(b.DeleteRange([]byte(bounds[0]), []byte(bounds[1]), NoSync))
			b.must(b.Flush())
			if got := b.valueGarbage.obsoleted.Load(); got != uint64(values*separatedBytes) {
				t.Errorf("after deleting %q, %d bytes are obsolete, want %d", bounds, got, values*separatedBytes)
			}
		}
		b.must(b.DeleteRange([]byte("\xf0a"), []byte("\xf0f"), NoSync)) // the model lacks these keys
	})
}
