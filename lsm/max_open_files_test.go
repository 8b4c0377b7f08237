package lsm

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/filecache"
	"kvd/lsm/procs"
	"kvd/lsm/vfs"
)

const limitedPairs = 200

// limitedDB returns a database of about 25 SSTables, of which at most limit may be open.
func limitedDB(t *testing.T, dir string, o Options, limit int) *DB {
	t.Helper()
	o.MaxOpenFiles, o.CacheBytes, o.BlockBytes, o.ScrubPeriod = limit, -1, 1024, -1
	o.MemtableBytes, o.Compaction = 1<<20, compaction.Config{TableBytes: 4 << 10}
	db := mustOpen(t, dir, o)
	rewriteLimited(t, db)
	rewriteLimited(t, db) // overlaps the first SSTable, so the compaction splits the data
	if _, all := db.countCold(); all < 20 {
		t.Fatalf("only %d SSTables", all)
	}
	return db
}

func rewriteLimited(t *testing.T, db *DB) {
	t.Helper()
	for i := range limitedPairs {
		check(t, db.Put(coldKey(i), coldValue(i), NoSync))
	}
	check(t, db.Compact(t.Context(), nil, nil))
}

// scanLimited reads all pairs and closes it.
func scanLimited(it *Iter) error {
	n := 0
	for key, value := range it.All() {
		if string(key) != string(coldKey(n)) || string(value) != string(coldValue(n)) {
			break
		}
		n++
	}
	if err := it.Close(); err != nil || n == limitedPairs {
		return err
	}
	return errors.New("the scan returned wrong pairs and no error")
}

// openTableCounter tracks the peak number of open SSTables and tail files.
type openTableCounter struct {
	vfs.FS
	mu         sync.Mutex
	open, peak int
	tries      atomic.Int32
}

type countedTable struct {
	vfs.File
	c *openTableCounter
}

func (c *openTableCounter) add(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.open += n
	c.peak = max(c.peak, c.open)
}

func (c *openTableCounter) count(name string, open func(string) (vfs.File, error)) (vfs.File, error) {
	f, err := open(name)
	if err != nil || !strings.HasSuffix(name, ".sst") && !strings.HasSuffix(name, ".tail") {
		return f, err
	}
	c.add(1)
	return countedTable{f, c}, nil
}

func (c *openTableCounter) Open(name string) (vfs.File, error)   { return c.count(name, c.FS.Open) }
func (c *openTableCounter) Create(name string) (vfs.File, error) { return c.count(name, c.FS.Create) }

func (f countedTable) Close() error {
	f.c.add(-1)
	return f.File.Close()
}

func (f countedTable) TryReadAt(p []byte, off int64) (filled, started bool) {
	f.c.tries.Add(1)
	_, err := f.ReadAt(p, off)
	return err == nil, false
}

// strictExceptCache exempts the file of the remote cache, which is unlinked while open by design.
type strictExceptCache struct{ *strictFS }

func (s strictExceptCache) Create(name string) (vfs.File, error) {
	if strings.HasSuffix(name, datadir.CacheFileName) {
		return s.FS.Create(name)
	}
	return s.strictFS.Create(name)
}

// The limit covers SSTables that are current, obsolete under an iterator, written by a compaction
// but not yet installed, and remote. No file is deleted while it is open.
func TestMaxOpenFilesBoundsDescriptors(t *testing.T) {
	for _, limit := range []int{1, 8} {
		strict := &strictFS{FS: vfs.NewMem(), t: t, open: map[string]int{}, all: map[*strictFile]bool{}}
		counter := &openTableCounter{FS: strictExceptCache{strict}}
		db := limitedDB(t, "data", coldOptions(counter, newMemoryStore(t)), limit)
		obsolete := db.NewIter(IterOptions{})
		var readers sync.WaitGroup
		for range 10 {
			readers.Go(func() {
				if err := scanLimited(db.NewIter(IterOptions{})); err != nil {
					t.Error(err)
				}
			})
		}
		rewriteLimited(t, db)
		readers.Wait()
		moved := db.NewIter(IterOptions{})
		moveAll(t, db)
		check(t, scanLimited(obsolete), scanLimited(moved), scanLimited(db.NewIter(IterOptions{})), db.Check())
		if m := db.Metrics(); m.OpenFiles == 0 || m.OpenFiles > limit || m.FileReopens == 0 || m.Tier.Tables < 20 {
			t.Errorf("limit %d: %d open, %d reopens, %d remote", limit, m.OpenFiles, m.FileReopens, m.Tier.Tables)
		}
		mustClose(t, db)
		beingWritten := compaction.WorkersMax(procs.All()) + 1
		if counter.peak > limit+beingWritten || counter.open != 0 {
			t.Errorf("limit %d: peak of %d open SSTables, %d after Close", limit, counter.peak, counter.open)
		}
	}
}

func TestReopenedTableIsMissingOrReplaced(t *testing.T) {
	for name, corruption := range map[string]func(disk *vfs.Mem, name, reference string) error{
		"missing":   func(disk *vfs.Mem, name, _ string) error { return disk.Remove(name) },
		"truncated": func(disk *vfs.Mem, name, _ string) error { return disk.WriteFile(name, nil) },
		"replaced":  func(disk *vfs.Mem, name, reference string) error { return disk.Rename(reference, name) },
	} {
		disk := vfs.NewMem()
		db, reference := limitedDB(t, "data", Options{FS: disk}, 1), limitedDB(t, "twin", Options{FS: disk}, 1)
		first := func(db *DB) string {
			return db.tablesWhere(func(t *table) bool { return t.covers(coldKey(0)) })[0].name
		}
		file, referenceFile := first(db), first(reference)
		mustClose(t, reference)
		_, err := db.Get(coldKey(limitedPairs - 1)) // evicts the first SSTable
		check(t, err, corruption(disk, file, referenceFile))
		_, err = db.Get(coldKey(0))
		for _, err := range []error{err, scanLimited(db.NewIter(IterOptions{}))} {
			if e, ok := errors.AsType[*CorruptError](err); !ok || e.File != file || errors.Is(err, ErrNotFound) {
				t.Errorf("%s: %v", name, err)
			}
		}
		_, err = db.Get(coldKey(limitedPairs - 1))
		check(t, err, db.Close())
	}
}

// A reopened SSTable uses the index in memory, so the scrub can still repair a corrupt footer.
func TestScrubRepairsEvictedTable(t *testing.T) {
	disk := vfs.NewMem()
	db := limitedDB(t, "data", Options{FS: disk}, 1)
	defer mustClose(t, db)
	first := db.tablesWhere(func(t *table) bool { return t.covers(coldKey(0)) })[0]
	_, err := db.Get(coldKey(limitedPairs - 1))
	check(t, err, disk.FlipByte(first.name, int64(first.meta.Bytes)-10, 1))
	if report, err := db.Scrub(t.Context()); err != nil || report.Found != 1 || report.Healed != 1 {
		t.Errorf("%+v, %v", report, err)
	}
	check(t, scanLimited(db.NewIter(IterOptions{})), db.Check())
}

func TestFailedReopenIsNotCorruption(t *testing.T) {
	var exhausted atomic.Bool
	db := limitedDB(t, "data", Options{FS: vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
		if o.Kind == vfs.OpOpen && exhausted.Load() {
			return syscall.EMFILE
		}
		return nil
	})}, 2)
	defer mustClose(t, db)
	// A parallel compaction can leave any SSTables open. After a scan, only the last two are.
	check(t, scanLimited(db.NewIter(IterOptions{})))
	exhausted.Store(true)
	if err := scanLimited(db.NewIter(IterOptions{})); !errors.Is(err, syscall.EMFILE) {
		t.Errorf("scan: %v", err)
	}
	if _, err := db.Get(coldKey(limitedPairs / 2)); !errors.Is(err, syscall.EMFILE) {
		t.Errorf("Get: %v", err)
	}
	exhausted.Store(false)
	check(t, scanLimited(db.NewIter(IterOptions{})))
	if m := db.Metrics(); m.Corruptions != 0 || m.WriteError != nil {
		t.Errorf("%d corruptions, state %s", m.Corruptions, m.State)
	}
}

func TestIteratorReopensNothingAfterClose(t *testing.T) {
	counter := &openTableCounter{FS: vfs.NewMem()}
	db := limitedDB(t, "data", Options{FS: counter}, 2)
	it := db.NewIter(IterOptions{})
	if db.Close() == nil {
		t.Error("Close did not report the iterator")
	}
	if err := scanLimited(it); !errors.Is(err, os.ErrClosed) || counter.open != 0 {
		t.Errorf("%v, %d SSTables open", err, counter.open)
	}
}

func TestTablesAreReopenedInRenamedDirectory(t *testing.T) {
	testform.SkipWindows(t, "the directory of an open database cannot be renamed")
	root := t.TempDir()
	db := limitedDB(t, root+"/data", Options{}, 16)
	defer mustClose(t, db)
	check(t, os.Rename(root+"/data", root+"/moved"), os.Mkdir(root+"/data", 0o700))
	before := db.Metrics().FileReopens
	check(t, scanLimited(db.NewIter(IterOptions{})))
	if db.Metrics().FileReopens == before {
		t.Error("no SSTable was reopened")
	}
}

func TestTryReadAtReachesTheFile(t *testing.T) {
	counter := &openTableCounter{FS: vfs.NewMem()}
	db := limitedDB(t, "data", Options{FS: counter}, -1)
	defer mustClose(t, db)
	first := db.tablesWhere(func(*table) bool { return true })[0]
	for _, f := range []io.ReaderAt{first.file, &trackedFile{first.file.(*filecache.File), first, 1}} {
		before := counter.tries.Load()
		try, ok := f.(filecache.TryReaderAt)
		if ok {
			ok, _ = try.TryReadAt(make([]byte, 8), 0)
		}
		if !ok || counter.tries.Load() != before+1 {
			t.Errorf("%T does not forward TryReadAt", f)
		}
	}
}

func TestIngestOfManyFilesBoundsDescriptors(t *testing.T) {
	disk, maximum := vfs.NewMem(), atomic.Int64{}
	fsys := vfs.NewFault(disk, func(vfs.Op) error {
		if n := int64(disk.OpenFiles()); n > maximum.Load() {
			maximum.Store(n)
		}
		return nil
	})
	db := mustOpen(t, "data", Options{FS: fsys, MaxOpenFiles: 16})
	defer mustClose(t, db)
	var paths []string
	model := map[string]string{}
	for i := range 100 {
		w := writesBetween(i, i+1, "value")
		paths, model = append(paths, w.build(t, disk)...), w.onto(model)
	}
	sources := filesOf(t, disk, "ext")
	readAll := func(_ *Batch, get func([]byte) ([]byte, error)) error {
		checkGets(t, get, model, 100)
		return nil
	}
	if err := db.Ingest(t.Context(), append(paths, paths[50]), IngestOptions{}); !errors.Is(err, ErrLocked) {
		t.Errorf("a file that is listed twice: %v", err)
	}

	// A failure after the files were stamped gives all of them back unchanged.
	ctx, cancel := context.WithCancel(t.Context())
	if err := db.Ingest(ctx, paths, duringIngest(func() error { cancel(); return nil })); !errors.Is(err, ctx.Err()) {
		t.Errorf("a canceled ingestion: %v", err)
	}
	if !maps.EqualFunc(sources, filesOf(t, disk, "ext"), bytes.Equal) {
		t.Error("a failed ingestion has changed its files")
	}

	check(t, db.Ingest(t.Context(), paths, IngestOptions{Overlay: readAll}))
	checkGets(t, db.Get, model, 100)
	if n := maximum.Load(); n > 16+40+12 {
		t.Errorf("%d descriptors were open", n)
	}
}
