package lsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// savedTables is a backup in memory that a test can have go wrong.
type savedTables struct {
	before func(method, file string) error // asked before each request, if not nil
	files  map[string][]byte

	once sync.Once
	done chan struct{} // closed when the database needs it no more
}

func (s *savedTables) Bytes() (n int64) {
	for _, data := range s.files {
		n += int64(len(data))
	}
	return n
}

func (s *savedTables) ReadAt(_ context.Context, file string, p []byte, off int64) error {
	if s.before != nil {
		if err := s.before("ReadAt", file); err != nil {
			return err
		}
	}
	if _, err := bytes.NewReader(s.files[file]).ReadAt(p, off); err != nil {
		return datadir.CorruptAt(file, off, "not in the backup")
	}
	return nil
}

func (s *savedTables) Fetch(_ context.Context, file string, w io.Writer) error {
	data, ok := s.files[file]
	if !ok {
		return datadir.CorruptAt(file, -1, "not in the backup")
	}
	var err error
	if s.before != nil {
		if err = s.before("Fetch", file); err != nil {
			data = data[:len(data)/2]
		}
	}
	_, writeErr := w.Write(data)
	return errors.Join(err, writeErr)
}

func (s *savedTables) Done() error {
	s.once.Do(func() { close(s.done) })
	return nil
}

// restoringDir makes the directory d of what a closed database has in another one, as a restore
// does that leaves the tables to the node.
func restoringDir(t *testing.T, disk *vfs.Mem, from string) *savedTables {
	t.Helper()
	saved := &savedTables{files: map[string][]byte{}, done: make(chan struct{})}
	names, err := disk.List(from)
	if err != nil {
		t.Fatal(err)
	}
	if err := disk.MkdirAll("d"); err != nil {
		t.Fatal(err)
	}
	for _, base := range names {
		data, err := disk.ReadFile(filepath.Join(from, base))
		if err != nil {
			t.Fatal(err)
		}
		switch kind, _ := datadir.ParseName(base); {
		case kind == datadir.FileTable:
			saved.files[base] = data
			continue
		case base == datadir.LockName:
			continue
		case base == datadir.CurrentName:
			base = RestoringName
		}
		if err := disk.WriteFile(filepath.Join("d", base), data); err != nil {
			t.Fatal(err)
		}
	}
	if err := disk.SyncDir("."); err != nil {
		t.Fatal(err)
	}
	return saved
}

func restoreOptions(fsys vfs.FS, from RestoreSource) Options {
	o := Options{FS: fsys, MemtableBytes: 64 << 10, CacheBytes: -1, ScrubPeriod: -1, Restore: from}
	o.Compaction.TableBytes = 4 << 10
	return o
}

// checkPairs compares all pairs with a model.
func checkPairs(t *testing.T, db *DB, model map[string]string) {
	t.Helper()
	keys, n := slices.Sorted(maps.Keys(model)), 0
	it := db.NewIter(IterOptions{})
	for key, value := range it.All() {
		if n == len(keys) || string(key) != keys[n] || string(value) != model[keys[n]] {
			t.Fatalf("pair %d of %d is %s", n, len(keys), key)
		}
		n++
	}
	if err := it.Close(); err != nil || n != len(keys) {
		t.Fatalf("%d pairs of %d, %v", n, len(keys), err)
	}
}

// savedPairs fills a database and returns what is in it.
func savedPairs(t *testing.T, disk *vfs.Mem, pairs int) map[string]string {
	t.Helper()
	model := map[string]string{}
	db := mustOpen(t, "saved", restoreOptions(disk, nil))
	for i := range pairs {
		if err := db.Put(coldKey(i), coldValue(i), NoSync); err != nil {
			t.Fatal(err)
		}
		model[string(coldKey(i))] = string(coldValue(i))
	}
	if err := db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	mustClose(t, db)
	return model
}

// The power fails before every disk write while a database is being restored and serves reads and
// writes. Each time, the restore resumes, keeps all acknowledged writes and finishes.
func TestRestoreCrashAnywhere(t *testing.T) {
	testform.Slow(t)
	for _, mode := range []vfs.CrashMode{vfs.KeepAll, vfs.KeepNone, vfs.Random} {
		t.Run(mode.String(), func(t *testing.T) {
			type image struct {
				at    string
				disk  *vfs.Mem
				wrote int
			}
			disk, r := newCrashDisk(mode == vfs.Random), rand.New(rand.NewPCG(uint64(mode), 7))
			model := savedPairs(t, disk, 200)
			saved := restoringDir(t, disk, "saved")
			var mu sync.Mutex
			var images []image
			wrote, started := 0, make(chan struct{})
			saved.before = func(method, _ string) error {
				if method == "Fetch" {
					<-started
				}
				return nil
			}
			o := restoreOptions(vfs.NewFault(disk, func(o vfs.Op) error {
				if o.Kind.Writes() {
					mu.Lock()
					defer mu.Unlock()
					images = append(images, image{o.String(), disk.Crash(r, mode), wrote})
				}
				return nil
			}), saved)
			db := mustOpen(t, "d", o)
			checkPairs(t, db, model) // nothing is here yet
			close(started)
			for i := range 20 {
				if err := db.Put(coldKey(10*i), []byte("written later"), Sync); err != nil {
					t.Fatal(err)
				}
				mu.Lock()
				wrote = i + 1
				mu.Unlock()
			}
			<-saved.done
			mustClose(t, db)
			step := max(len(images)/60, 1)
			for i := r.IntN(step); i < len(images); i += step {
				c := images[i]
				saved := &savedTables{files: saved.files, done: make(chan struct{})}
				db, err := Open("d", restoreOptions(c.disk, saved))
				if err != nil {
					t.Fatalf("before %s: %v", c.at, err)
				}
				for i := range 20 { // one more than was acknowledged may be there
					value, err := db.Get(coldKey(10 * i))
					isNew := string(value) == "written later"
					if err != nil || !isNew && (i < c.wrote || !bytes.Equal(value, coldValue(10*i))) {
						t.Fatalf("before %s: write %d of %d: %q, %v", c.at, i, c.wrote, value, err)
					}
					model[string(coldKey(10*i))] = string(value)
				}
				checkPairs(t, db, model)
				if _, err := c.disk.Size("d/" + RestoringName); err == nil {
					<-saved.done
				}
				if err := db.Check(); err != nil {
					t.Errorf("before %s: %v", c.at, err)
				}
				mustClose(t, db)
				db = mustOpen(t, "d", restoreOptions(c.disk, nil))
				checkPairs(t, db, model)
				mustClose(t, db)
			}
		})
	}
}

// Random writes, reads, compactions and restarts give the same results as a map, while the backup
// fails intermittently.
func TestRestoreHistories(t *testing.T) {
	for seed := range uint64(8) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testRestoreHistory(t, seed) })
		})
	}
}

func testRestoreHistory(t *testing.T, seed uint64) {
	r, disk := rand.New(rand.NewPCG(seed, 17)), vfs.NewMem()
	model := savedPairs(t, disk, 300)
	saved := restoringDir(t, disk, "saved")
	var mu sync.Mutex
	luck, fails := rand.New(rand.NewPCG(seed, 19)), 50
	saved.before = func(string, string) error {
		mu.Lock()
		defer mu.Unlock()
		if luck.IntN(100) < fails {
			return fmt.Errorf("%w: by chance", tier.ErrAway)
		}
		return nil
	}
	setFails := func(n int) {
		mu.Lock()
		defer mu.Unlock()
		fails = n
	}
	db := mustOpen(t, "d", restoreOptions(disk, saved))
	for range 300 {
		i := r.IntN(300)
		switch r.IntN(20) {
		case 0:
			if err := db.DeleteRange(coldKey(i), coldKey(i+9), NoSync); err != nil {
				t.Fatal(err)
			}
			for j := range 9 {
				delete(model, string(coldKey(i+j)))
			}
		case 1:
			err := db.Compact(t.Context(), coldKey(i), coldKey(i+50))
			if err != nil && !errors.Is(err, ErrTierAway) {
				t.Fatal(err)
			}
		case 2:
			setFails(r.IntN(3) * 40)
		case 3:
			if r.IntN(4) == 0 {
				mustClose(t, db)
				db = mustOpen(t, "d", restoreOptions(disk, saved))
			}
		case 4, 5, 6, 7, 8, 9:
			got, err := db.Get(coldKey(i))
			want, ok := model[string(coldKey(i))]
			if errors.Is(err, ErrTierAway) {
				continue
			}
			if ok && string(got) != want || !ok && !errors.Is(err, ErrNotFound) {
				t.Fatalf("key %d: %d bytes, %v; in the model %v", i, len(got), err, ok)
			}
		default:
			value := coldValue(r.IntN(1 << 30))[:r.IntN(300)]
			if err := db.Put(coldKey(i), value, NoSync); err != nil {
				t.Fatal(err)
			}
			model[string(coldKey(i))] = string(value)
		}
	}
	setFails(0)
	// Readers of one chunk share a request and its error. A compaction may have a request in flight
	// that has already failed.
	synctest.Wait()
	checkPairs(t, db, model)
	mustClose(t, db)
	db = mustOpen(t, "d", restoreOptions(disk, saved)) // which does not wait to try again
	<-saved.done
	if m := db.Metrics(); m.Damaged > 0 || m.Restore != (RestoreMetrics{}) {
		t.Error(m.DamagedFiles, m.Restore)
	}
	if err := db.Check(); err != nil {
		t.Error(err)
	}
	mustClose(t, db)
	db = mustOpen(t, "d", restoreOptions(disk, nil))
	checkPairs(t, db, model)
	mustClose(t, db)
}

// Each disk write fails once in turn, also with an unknown outcome. The restore still finishes, at
// the latest after a restart, and loses nothing.
func TestRestoreFaultAnywhere(t *testing.T) {
	testform.Slow(t)
	disk := vfs.NewMem()
	model := savedPairs(t, disk, 200)
	files := restoringDir(t, disk, "saved").files
	for at := int64(1); ; at += 7 {
		disk := disk.Crash(nil, vfs.KeepAll)
		var changes atomic.Int64
		fault := vfs.NewFault(disk, func(o vfs.Op) error {
			if o.Kind.Writes() && changes.Add(1) == at {
				return syscall.EIO
			}
			return nil
		})
		saved := &savedTables{files: files, done: make(chan struct{})}
		db, err := Open("d", restoreOptions(fault, saved))
		if err == nil {
			awaitMetrics(t, db, "restored, or stopped by the fault", func(m Metrics) bool {
				return m.Restore.Tables == 0 || m.State != "healthy"
			})
			checkPairs(t, db, model)
			_ = db.Close() // it may tell of the fault
		}
		saved = &savedTables{files: files, done: make(chan struct{})}
		db = mustOpen(t, "d", restoreOptions(disk, saved))
		awaitMetrics(t, db, "restored", func(m Metrics) bool { return m.Restore.Tables == 0 })
		checkPairs(t, db, model)
		mustClose(t, db)
		if changes.Load() < at {
			return
		}
	}
}

// A flush makes no request to the backup, so an unresponsive backup does not stall writes.
func TestRestoreFlushSendsNoRequest(t *testing.T) {
	disk := vfs.NewMem()
	savedPairs(t, disk, 200)
	saved := restoringDir(t, disk, "saved")
	var requests atomic.Int64
	hold := make(chan struct{})
	saved.before = func(method, _ string) error {
		if method == "Fetch" {
			<-hold // its own work
		} else {
			requests.Add(1)
		}
		return tier.ErrAway
	}
	db := mustOpen(t, "d", restoreOptions(disk, saved))
	pauseCompactions(db) // a compaction after the flush may make requests
	for i := range 200 {
		err := db.Put(coldKey(i), []byte("later"), NoSync)
		if i%3 == 0 && err == nil {
			err = db.Delete(coldKey(i), NoSync)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Flush(); err != nil || requests.Load() > 0 {
		t.Errorf("%d requests, %v", requests.Load(), err)
	}
	close(hold)
	mustClose(t, db)
}

// Close starts no compaction that reads from the backup, because it could wait for that forever.
func TestCloseDuringARestoreSendsNoRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		savedPairs(t, disk, 200)
		saved := restoringDir(t, disk, "saved")
		var requests atomic.Int64
		saved.before = func(method, _ string) error {
			if method == "Fetch" {
				return tier.ErrAway // the SSTables stay in the backup
			}
			requests.Add(1)
			return nil
		}
		o := restoreOptions(disk, saved)
		o.Compaction.LevelZeroTrigger, o.Compaction.BaseBytes = 2, 4<<10
		db := mustOpen(t, "d", o)
		pauseCompactions(db)
		for range 4 {
			for i := range 200 {
				check(t, db.Put(coldKey(i), coldValue(i), NoSync))
			}
			check(t, db.Flush())
		}
		synctest.Wait()
		mustClose(t, db)
		if n := requests.Load(); n > 0 {
			t.Errorf("%d requests", n)
		}
	})
}

// An unreadable or corrupt object neither holds up other downloads nor prevents a restart. The
// downloaded data can be salvaged.
func TestRestoreBesideBadTables(t *testing.T) {
	disk := vfs.NewMem()
	model := savedPairs(t, disk, 300)
	saved := restoringDir(t, disk, "saved")
	names := slices.Sorted(maps.Keys(saved.files))
	refused, corrupted := names[0], names[1]
	saved.before = func(_, file string) error {
		if file == refused {
			return errors.New("access denied")
		}
		return nil
	}
	data := saved.files[corrupted]
	data[len(data)-10] ^= 1 // the footer
	db := mustOpen(t, "d", restoreOptions(disk, saved))
	others := func(m Metrics) bool { return m.Restore.Tables == 2 && m.Restore.Failed == 1 }
	awaitMetrics(t, db, "the others are here", others)
	mustClose(t, db)
	db = mustOpen(t, "d", restoreOptions(disk, saved))
	awaitMetrics(t, db, "still", others)
	mustClose(t, db)
	report, err := Salvage(t.Context(), disk, "d", "new", SalvageOptions{New: restoreOptions(nil, nil)})
	if err != nil || len(report.Losses) != 2 || report.Entries == 0 {
		t.Fatalf("%+v, %v", report, err)
	}
	db = mustOpen(t, "new", restoreOptions(disk, nil))
	n, it := 0, db.NewIter(IterOptions{})
	for key, value := range it.All() {
		if n++; model[string(key)] != string(value) {
			t.Fatalf("%s has another value", key)
		}
	}
	if err := it.Close(); err != nil || n == 0 || n == len(model) {
		t.Errorf("%d pairs, %v", n, err)
	}
	mustClose(t, db)
}

// A database that has become read-only does not keep downloading SSTables that it cannot install.
func TestRestoreFetchesNothingInVain(t *testing.T) {
	disk := vfs.NewMem()
	savedPairs(t, disk, 300)
	saved := restoringDir(t, disk, "saved")
	var isOpen atomic.Bool
	var fetches atomic.Int32
	hold := make(chan struct{})
	saved.before = func(method, _ string) error {
		if method == "Fetch" {
			<-hold
			fetches.Add(1)
		}
		return nil
	}
	db := mustOpen(t, "d", restoreOptions(vfs.NewFault(disk, func(op vfs.Op) error {
		if kind, _ := datadir.ParseName(filepath.Base(op.Name)); isOpen.Load() && kind == datadir.FileManifest {
			return syscall.EIO
		}
		return nil
	}), saved))
	isOpen.Store(true)
	close(hold)
	awaitMetrics(t, db, "a round ends", func(m Metrics) bool { return m.Restore.Error != "" })
	if n := fetches.Load(); n > fetchers || len(saved.files) <= fetchers {
		t.Errorf("%d of %d tables were fetched", n, len(saved.files))
	}
	_ = db.Close() // it tells of the fault
}

// Downloads leave disk space for writes, and resume when there is space again.
func TestRestoreLeavesSpaceForWrites(t *testing.T) {
	disk := vfs.NewMem()
	model := savedPairs(t, disk, 300)
	saved := restoringDir(t, disk, "saved")
	hold := make(chan struct{})
	saved.before = func(method, _ string) error {
		if method == "Fetch" {
			<-hold
		}
		return nil
	}
	db := mustOpen(t, "d", restoreOptions(disk, saved))
	if err := db.segments.Prepare(walfile.ReadyTarget); err != nil { // or it happens at any moment
		t.Fatal(err)
	}
	used, _, err := disk.Usage("d")
	if err != nil {
		t.Fatal(err)
	}
	disk.SetCapacity(used + db.opts.MemtableBytes + saved.Bytes()/2)
	close(hold)
	var m Metrics // of that moment: the next round may do better
	awaitMetrics(t, db, "a round ends", func(now Metrics) bool {
		m = now
		return m.Restore.Error != ""
	})
	if !strings.HasPrefix(m.Restore.Error, "fetch ") || m.Restore.Tables == 0 {
		t.Errorf("tables were written until the disk was full: %+v", m.Restore)
	}
	if err := db.Put(coldKey(1), coldValue(1), Sync); err != nil {
		t.Error(err)
	}
	disk.SetCapacity(-1)
	<-saved.done
	checkPairs(t, db, model)
	mustClose(t, db)
}

// On a disk of any size, a restore either finishes or leaves space for writes. It finishes also if
// it needs the space that is reserved for compactions.
func TestRestoreFinishesOrLeavesSpaceForWrites(t *testing.T) {
	var unfinished, finishedInReserve int
	for percent := int64(90); percent <= 124; percent += 2 {
		synctest.Test(t, func(t *testing.T) {
			disk := vfs.NewMem()
			savedPairs(t, disk, 3000)
			saved := restoringDir(t, disk, "saved")
			used, _, err := disk.Usage("d")
			if err != nil {
				t.Fatal(err)
			}
			disk.SetCapacity(used + saved.Bytes()*percent/100)
			db := mustOpen(t, "d", restoreOptions(disk, saved))
			defer mustClose(t, db)
			time.Sleep(2 * fetchPauseMax)
			err = db.Put(coldKey(1), coldValue(1), Sync)
			switch left := db.Metrics().Restore.Tables; {
			case left > 0 && err != nil:
				t.Errorf("with space for %d%% of the backup, %d SSTables remain: %v", percent, left, err)
			case left > 0:
				unfinished++
			case errors.Is(err, ErrDiskFull):
				finishedInReserve++
			}
		})
	}
	if unfinished == 0 || finishedInReserve == 0 {
		t.Errorf("%d restores did not fit, and %d barely did; want some of each", unfinished, finishedInReserve)
	}
}

// The file that caches reads from the backup never shrinks.
func TestReadsDoNotTakeTheSpaceOfARestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pairs = 30_000
		disk := vfs.NewMem()
		savedPairs(t, disk, pairs)
		saved, hold := restoringDir(t, disk, "saved"), make(chan struct{})
		saved.before = func(method, _ string) error {
			if method == "Fetch" {
				<-hold
			}
			return nil
		}
		used, _, err := disk.Usage("d")
		check(t, err)
		disk.SetCapacity(used + saved.Bytes()*130/100)
		db := mustOpen(t, "d", restoreOptions(disk, saved))
		defer mustClose(t, db)
		for i := 0; i < pairs; i += 50 {
			_, _ = db.Get(coldKey(i))
			time.Sleep(10 * time.Millisecond)
		}
		close(hold)
		time.Sleep(2 * fetchPauseMax)
		if m := db.Metrics().Restore; m.Tables > 0 {
			t.Errorf("the restore has not finished: %+v", m)
		}
	})
}
