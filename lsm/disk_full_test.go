package lsm

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

var fillSeed = flag.Uint64("fill.seed", 0, "run only this seed of TestDeletingHalfMakesAFullDatabaseWritable")

// For a test without a model of time, a write with distantExpiry is a put, and one with pastExpiry is a delete.
var distantExpiry, pastExpiry = time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC), time.Unix(1, 0)

// fillStory is a database on a small disk, and the writes that it has acknowledged.
type fillStory struct {
	t     *testing.T
	rand  *rand.Rand
	bytes *rand.ChaCha8
	disk  *vfs.Mem
	opts  Options
	db    *DB

	capacity   int64
	valueBytes int // the mean
	isOrdered  bool
	expires    time.Time // of every second put
	next       uint64
	acked      map[string][]byte // nil for a deleted key
}

func newFillStory(t *testing.T, seed uint64, capacity int64, o Options) *fillStory {
	s := &fillStory{t: t, rand: rand.New(rand.NewPCG(seed, 1)), bytes: rand.NewChaCha8([32]byte{byte(seed)}),
		disk: vfs.NewMem(), opts: o, capacity: capacity, valueBytes: 1000, isOrdered: true, acked: map[string][]byte{}}
	s.disk.SetCapacity(capacity)
	s.open()
	t.Cleanup(func() { _ = s.db.Close() })
	return s
}

func (s *fillStory) open() {
	s.t.Helper()
	s.opts.FS = s.disk
	s.db = mustOpen(s.t, "data", s.opts)
}

func (s *fillStory) put() error {
	s.next++
	n := s.next
	if !s.isOrdered {
		n *= 0x9e3779b97f4a7c15
	}
	key, value := fmt.Sprintf("%016x", n), make([]byte, s.valueBytes/2+s.rand.IntN(s.valueBytes))
	_, _ = s.bytes.Read(value)
	expires := []time.Time{{}, s.expires}[s.next%2]
	err := s.db.PutExpiring([]byte(key), value, expires, Durability(s.rand.IntN(3)))
	if errors.Is(err, ErrInDoubt) || err != nil && !errors.Is(err, ErrDiskFull) {
		s.t.Fatalf("put: %v\n%+v", err, s.db.Disk())
	}
	if err == nil {
		s.acked[key] = value
	}
	return err
}

// fill writes until puts stay rejected.
func (s *fillStory) fill() {
	for refusals := 0; refusals < 3; refusals++ {
		for s.put() == nil {
			refusals = 0
		}
		time.Sleep(time.Second)
	}
}

// takeRest is another program that takes all free space.
func (s *fillStory) takeRest() {
	f, err := s.disk.Create(fmt.Sprint("other", s.rand.Uint64()))
	if err != nil {
		s.t.Fatal(err)
	}
	synctest.Wait()
	if err := errors.Join(f.Truncate(s.capacity-s.disk.UsedBytes()), f.Close()); err != nil {
		s.t.Fatal(err)
	}
}

// crash cuts the power after a sync, and opens the database again.
func (s *fillStory) crash() {
	s.t.Helper()
	if err := errors.Join(s.db.Apply(new(Batch), Sync), s.disk.SyncDir("/")); err != nil {
		s.t.Fatalf("sync: %v", err)
	}
	synctest.Wait()
	old := s.db
	s.disk = s.disk.Crash(s.rand, vfs.KeepAll)
	s.disk.SetCapacity(s.capacity)
	_ = old.Close()
	s.open()
}

func (s *fillStory) liveKeys() (keys []string) {
	for key, value := range s.acked {
		if len(value) > 1 {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}

// The ways to delete. A replication layer overwrites a value with a small marker.
const (
	byRange = iota
	byKeys
	byMarkers
)

func (s *fillStory) deleteHalf(way int) {
	s.t.Helper()
	keys := s.liveKeys()
	if way == byRange {
		keys = keys[len(keys)/4:][:len(keys)/2+1]
		if err := s.db.DeleteRange([]byte(keys[0]), []byte(keys[len(keys)-1]+"\x00"), Sync); err != nil {
			s.t.Fatalf("delete a range: %v\n%+v", err, s.db.Disk())
		}
	} else {
		s.rand.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
		keys = keys[:len(keys)/2]
	}
	for i, key := range keys {
		var b Batch
		s.acked[key] = nil
		switch way {
		case byKeys:
			b.Delete([]byte(key))
		case byMarkers:
			s.acked[key] = []byte{1}
			b.Put([]byte(key), s.acked[key])
			b.AllowWhenFull()
		}
		if err := s.db.Apply(&b, Async); err != nil {
			s.t.Fatalf("delete %d of %d: %v\n%+v\n%v", i, len(keys), err, s.db.Disk(), s.db.Metrics())
		}
	}
}

func (s *fillStory) awaitWritable() {
	s.t.Helper()
	for began := time.Now(); s.put() != nil; time.Sleep(100 * time.Millisecond) {
		if time.Since(began) > 3*time.Second {
			s.t.Fatalf("writes do not resume: %+v\n%v", s.db.Disk(), s.db.Metrics())
		}
	}
}

// check compares a database with the acknowledged writes. Rejected writes must be absent.
func (s *fillStory) check(db *DB) {
	s.t.Helper()
	it, missing := db.NewIter(IterOptions{}), 0
	for _, value := range s.acked {
		if value != nil {
			missing++
		}
	}
	for key, value := range it.All() {
		missing--
		if want := s.acked[string(key)]; want == nil || !bytes.Equal(value, want) {
			s.t.Errorf("%s has %d bytes, want %d", key, len(value), len(want))
			break
		}
	}
	if err := errors.Join(it.Close(), db.Check()); err != nil || missing != 0 {
		s.t.Fatalf("%d keys are missing: %v", missing, err)
	}
}

func TestDeletingHalfMakesAFullDatabaseWritable(t *testing.T) {
	first, last := uint64(1), uint64(testform.Size(3, 3, 100))
	if *fillSeed != 0 {
		first, last = *fillSeed, *fillSeed
	}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprint("seed", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runFillStory(t, seed, nil) })
		})
	}
}

// runFillStory separates values if values is not nil.
func runFillStory(t *testing.T, seed uint64, values *valueCoverage) {
	r := rand.New(rand.NewPCG(seed, 0))
	o := Options{MemtableBytes: []int64{0, 32 << 10, 1 << 20}[r.IntN(3)], CacheBytes: 1 << 20}
	if r.IntN(4) == 0 {
		o.FilterBitsPerKey = -1
	}
	o.Compression = []Compression{Snappy, NoCompression, ZstdBottom, Snappy, Snappy, Snappy, Snappy, Zstd}[seed%8]
	valueBytes, way := []int{24, 200, 4000, 100_000}[r.IntN(4)], int(seed%3)
	if way == byMarkers {
		valueBytes = max(valueBytes, 200) // a marker must be smaller than the value
	}
	if values != nil {
		o.SeparateValues = true
		o.OnEvent = values.observe
		valueBytes = max(valueBytes, 4000)
	}
	capacity := min(int64(valueBytes)<<15+1<<20, int64(4+r.IntN(12))<<20)
	isOrdered, isShared, crashes := r.IntN(2) == 0, r.IntN(2) == 0, r.IntN(2) == 0
	o.Ballast = isShared || seed%4 == 0
	if seed%7 == 3 {
		o.ReserveBytes = 1 // the least that deletes need
	}
	s := newFillStory(t, seed, capacity, o)
	s.valueBytes, s.isOrdered = valueBytes, isOrdered
	if seed%5 == 1 {
		s.expires = distantExpiry
	}
	t.Logf("capacity %d, memtable %d, values %d, ordered %v, way %d, shared %v, crashes %v",
		s.capacity, o.MemtableBytes, valueBytes, s.isOrdered, way, isShared, crashes)
	if isShared && r.IntN(2) == 0 {
		for s.disk.UsedBytes() < s.capacity*6/10 && s.put() == nil {
		}
		if err := s.db.Apply(new(Batch), Async); err != nil {
			t.Fatal(err)
		}
		s.takeRest()
	}
	s.fill()
	// Postponed idle work may have freed space since the last refusal.
	for synctest.Wait(); !s.db.Disk().IsFull && s.put() == nil; synctest.Wait() {
		s.fill()
	}
	d, m := s.db.Disk(), s.db.Metrics()
	if !d.IsFull || d.Refused == 0 || d.AvailableBytes != 0 || !errors.Is(m.WriteError, ErrDiskFull) {
		t.Errorf("a full disk is reported as %+v, %v", d, m.WriteError)
	}
	if size, err := s.db.Size(); err != nil || !isShared && size.Local < uint64(s.capacity)*7/10 {
		t.Errorf("the database is full at %d bytes: %v", size.Local, err)
	}
	if isShared && d.FreeBytes > d.ReserveBytes/2 {
		s.takeRest()
	}
	if crashes {
		s.crash()
	}
	s.check(s.db)
	before, err := s.db.Size()
	check(t, err)
	s.deleteHalf(way)
	s.awaitWritable()
	time.Sleep(10 * time.Second)
	// Without filters, overwritten values are found only while space is low.
	isEstimated := valueBytes >= 200 && (way != byMarkers || o.FilterBitsPerKey == 0)
	if after, err := s.db.Size(); err != nil || isEstimated && after.Local > before.Local*3/4 {
		t.Errorf("%d of %d bytes remain: %v\n%v", after.Local, before.Local, err, s.db.Metrics())
	}
	s.check(s.db)
	s.crash()
	s.check(s.db)
}

// A merge that ran out of room paused the sweep too. If its retries failed as well, writes stayed
// rejected although half of the data had been deleted.
func TestMergeWithoutSpaceDoesNotPauseTheSweep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 2<<20, Options{})
		s.fill()
		synctest.Wait()
		cp, merge := &s.db.compactor, &compactionRun{background: true}
		s.db.mu.Lock()
		cp.beginJobLocked(merge)
		s.db.mu.Unlock()
		cp.endJob(merge, errNoSpace)
		s.db.mu.Lock()
		cp.retryAfter = time.Now().Add(time.Hour) // as if every retry failed
		s.db.mu.Unlock()

		s.deleteHalf(byKeys)
		s.awaitWritable()
		s.check(s.db)
	})
}

func TestFullDiskRecoversByExpiryAlone(t *testing.T) {
	testform.Slow(t)
	for _, isShared := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newFillStory(t, 1, 4<<20, Options{Ballast: isShared})
			s.isOrdered = isShared
			s.expires = time.Now().Add(2 * time.Minute)
			s.fill()
			if isShared {
				s.takeRest()
				s.crash()
			}
			time.Sleep(time.Until(s.expires) - time.Minute)
			s.fill() // takes the space that idle work has freed
			s.check(s.db)
			for key := range s.acked {
				if expires, _ := s.db.Expiry([]byte(key)); !expires.IsZero() {
					delete(s.acked, key)
				}
			}
			time.Sleep(time.Until(s.expires) + 2*expirySweepInterval)
			if d := s.db.Disk(); d.IsFull || d.AvailableBytes < s.capacity/8 {
				t.Errorf("after the expiry: %+v\n%v", d, s.db.Metrics())
			}
			s.expires = time.Time{}
			check(t, s.put())
			s.check(s.db)
		})
	}
}

// An expired entry that was too small to justify a rewrite started a new sweep at every check.
func TestExpiredEntryDoesNotRepeatSweepsForever(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 4<<20, Options{ScrubPeriod: -1})
		s.expires = distantExpiry
		check(t, s.db.PutExpiring([]byte("0"), nil, time.Now().Add(time.Minute), Sync))
		for i := range 1000 { // so that the SSTable of that key has no later expiry time
			check(t, s.db.Put(fmt.Append(nil, "0-", i), coldValue(i), NoSync))
		}
		// Space must be low at rest, not only while flushes and compactions hold some of it.
		for d := s.db.disk.State(); d.Available > 5*d.MemtableBytes; d = s.db.disk.Measure() {
			for range 40 {
				check(t, s.put())
			}
			check(t, s.db.Flush())
			synctest.Wait()
			s.db.trimLog()
		}
		mustClose(t, s.db)
		var reads atomic.Int64
		s.opts.FS = vfs.NewFault(s.disk, func(o vfs.Op) error {
			if o.Kind == vfs.OpReadAt {
				reads.Add(1)
			}
			return nil
		})
		s.db = mustOpen(t, "data", s.opts)
		time.Sleep(2 * time.Minute)
		reads.Store(0)
		time.Sleep(time.Minute)
		if n := reads.Load(); n > 0 || !s.db.disk.State().IsLow {
			t.Errorf("%d reads by an idle database: %+v", n, s.db.Disk())
		}
	})
}

// The default memtable is twice as large as this disk.
func TestFullDiskAcceptsRangeDeletion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 32<<20, Options{})
		s.fill()
		if err := s.db.Update(func(tx *Txn) error { return tx.Put([]byte("k"), nil) }); !errors.Is(err, ErrDiskFull) {
			t.Errorf("a transaction with new data: %v", err)
		}
		build := func(w IngestWriter) error { return w.Put([]byte("k"), nil) }
		if err := s.db.Ingest(t.Context(), nil, IngestOptions{Build: build}); !errors.Is(err, ErrDiskFull) {
			t.Errorf("an ingestion: %v", err)
		}
		s.acked["k"] = []byte{1}
		err := s.db.Update(func(tx *Txn) error {
			tx.AllowWhenFull()
			return tx.Put([]byte("k"), s.acked["k"])
		})
		if err != nil {
			t.Errorf("a transaction that may use the reserve: %v", err)
		}
		s.deleteHalf(byRange)
		s.awaitWritable()
		s.check(s.db)
	})
}

// Compact has no room to merge the levels, and frees the space all the same. A snapshot keeps its data.
func TestCompactOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 4<<20, Options{})
		s.isOrdered = false
		s.fill()
		keys, snap := s.liveKeys(), s.db.NewSnapshot()
		old := fillStory{acked: map[string][]byte{}}
		for _, key := range keys {
			old.acked[key] = s.acked[key]
		}
		s.deleteHalf(byKeys)
		if err := s.db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		for _, key := range keys {
			if got, err := snap.Get([]byte(key)); err != nil || !bytes.Equal(got, old.acked[key]) {
				t.Fatalf("the snapshot has %d bytes for %s: %v", len(got), key, err)
			}
		}
		if err := errors.Join(snap.Close(), s.db.Compact(t.Context(), nil, nil), s.put()); err != nil {
			t.Fatal(err)
		}
		s.check(s.db)
	})
}

// Overwrites of data that takes two thirds of the disk must go on, although no merge of a level fits.
func TestOverwritesOnCrowdedDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 4<<20, Options{})
		s.isOrdered = false
		const keys = 2600
		for range 3 * keys {
			s.next = s.rand.Uint64N(keys)
			s.awaitWritable()
		}
		s.check(s.db)
	})
}

// Another program has taken the space of the ballast too, and the WAL has records.
func TestOpenWithoutFreeSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 16<<20, Options{Ballast: true})
		for range 1000 {
			s.awaitWritable()
		}
		s.deleteHalf(byRange)
		mustClose(t, s.db)
		if err := s.disk.Remove("data/" + datadir.BallastName); err != nil {
			t.Fatal(err)
		}
		other := vfs.NewMem()
		s.opts.MemtableBytes = 16 << 10 // the WAL takes several
		for range 2 {
			s.disk.SetCapacity(s.disk.UsedBytes())
			s.opts.FS = twoDisks{s.disk, other}
			s.db = mustOpen(t, "data", s.opts)
			s.check(s.db)
			if err := s.put(); err == nil || !s.db.Disk().IsFull {
				t.Fatalf("a put without space: %v, %+v", err, s.db.Disk())
			}
			dir := fmt.Sprint("other/", s.next)
			if err := s.db.Checkpoint(dir); err != nil {
				t.Fatal(err)
			}
			copied := mustOpen(t, dir, Options{FS: other})
			s.check(copied)
			mustClose(t, copied)
			mustClose(t, s.db)
		}
		s.open()
		s.disk.SetCapacity(s.capacity)
		s.awaitWritable()
		s.check(s.db)
		s.crash()
		s.check(s.db)
	})
}

// twoDisks has another disk mounted at "other".
type twoDisks struct {
	*vfs.Mem
	other *vfs.Mem
}

func (d twoDisks) OpenDir(dir string) (vfs.FS, io.Closer, error) {
	if !strings.HasPrefix(dir, "other") {
		return vfs.OpenDir(d.Mem, dir)
	}
	noLinks := vfs.NewFault(d.other, func(o vfs.Op) error {
		if o.Kind == vfs.OpLink {
			return syscall.EXDEV
		}
		return nil
	})
	return noLinks, io.NopCloser(nil), d.other.MkdirAll(dir)
}

func TestSmallDatabaseOnCrowdedSharedDisk(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: crowdedDisk{vfs.NewMem()}})
	defer mustClose(t, db)
	for i := range 3000 {
		if err := db.Put(coldKey(i), make([]byte, 1000), NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if m := db.Metrics(); m.FlushedBytes > 0 || m.Disk.AvailableBytes < 8<<30 {
		t.Errorf("%d bytes flushed, %+v", m.FlushedBytes, m.Disk)
	}
}

// crowdedDisk is a terabyte that is 99% full.
type crowdedDisk struct{ *vfs.Mem }

func (crowdedDisk) Usage(string) (used, capacity int64, err error) { return 990 << 30, 1000 << 30, nil }

func TestDiskGrowthFollowsTheWriteRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 16<<20, Options{})
		for range 1200 {
			s.awaitWritable()
			time.Sleep(time.Second)
		}
		if rate := s.db.Disk().GrowthBytesPerSecond; rate < 800 || rate > 1500 {
			t.Errorf("%.0f bytes per second, want about 1000", rate)
		}
	})
}

// Without space, Open keeps the WAL's range tombstones in memory. A manifest edit before their flush must
// still record the older ones, and the outputs of an interrupted compaction must not wait for that flush.
func TestOpenWithoutFreeSpaceKeepsFlushedRangeTombstones(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		db := mustOpen(t, "data", Options{FS: disk})
		pauseCompactions(db)
		check(t, errors.Join(db.Put([]byte("a"), nil, Sync), db.Put([]byte("z"), nil, Sync), db.Flush()))
		check(t, errors.Join(db.DeleteRange([]byte("a"), []byte("b"), Sync), db.Flush()))
		for _, lower := range []string{"c", "e", "g"} {
			check(t, db.DeleteRange([]byte(lower), []byte(lower+"z"), Sync))
		}
		mustClose(t, db)
		orphan := datadir.TableName("data", 999)
		check(t, disk.WriteFile(orphan, make([]byte, 1000)))
		db = mustOpen(t, "data", Options{FS: vfs.NewFault(disk, func(o vfs.Op) error {
			if o.Kind == vfs.OpCreate && !strings.Contains(o.Name, "CURRENT") &&
				!strings.Contains(o.Name, datadir.ManifestPrefix) {
				return syscall.ENOSPC
			}
			return nil
		})})
		if _, err := disk.Size(orphan); err == nil {
			t.Error("an obsolete SSTable keeps its space")
		}
		check(t, db.rotateManifest())
		mustClose(t, db)
		if got := contentsOf(t, disk, "data"); len(got) != 1 {
			t.Errorf("the database has %v, want only z", got)
		}
	})
}

func TestElasticFileSystemHasNoLimit(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: elasticDisk{vfs.NewMem()}})
	defer mustClose(t, db)
	for i := range 3 {
		check(t, errors.Join(db.Put(coldKey(i), make([]byte, 2<<20), Async), db.Flush()))
	}
}

type elasticDisk struct{ *vfs.Mem }

func (elasticDisk) Usage(string) (used, capacity int64, err error) { return 0, 1<<63 - 1<<20, nil }

// Open compacts the SSTables of earlier runs. When that compaction ran out of space, it waited for
// the deletion of obsolete files, by a goroutine that Open had not started yet.
func TestOpenReturnsWhenItsCompactionRunsOutOfSpace(t *testing.T) {
	for measurements := range int64(6) {
		synctest.Test(t, func(t *testing.T) {
			disk := &fillingDisk{Mem: vfs.NewMem()}
			disk.roomy.Store(math.MaxInt64)
			for run := range minLeftoverTables + 1 {
				o := Options{FS: disk}
				if run < minLeftoverTables {
					o.Compaction.LevelZeroTrigger = 100
				} else {
					disk.roomy.Store(measurements)
				}
				hung := time.AfterFunc(time.Minute, func() { panic("Open does not return") })
				db, err := Open("/db", o)
				hung.Stop()
				if err != nil {
					t.Fatal(err)
				}
				if err := db.Put([]byte("key"), []byte("value"), Sync); err != nil && run < minLeftoverTables {
					t.Fatal(err)
				}
				if err := db.Close(); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
}

// fillingDisk reports free space for the given number of measurements, and none afterwards.
type fillingDisk struct {
	*vfs.Mem
	roomy atomic.Int64
}

func (d *fillingDisk) Usage(string) (used, capacity int64, err error) {
	if d.roomy.Add(-1) >= 0 {
		return 1 << 20, 1 << 30, nil
	}
	return 1 << 30, 1 << 30, nil
}
