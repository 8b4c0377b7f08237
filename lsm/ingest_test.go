package lsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/ingest"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// ingestWrites maps keys to values. The empty value stands for a deletion.
type ingestWrites map[string]string

// writesBetween returns writes of the keys from lo up to, but not including, hi.
func writesBetween(lo, hi int, value string) ingestWrites {
	w := ingestWrites{}
	for i := lo; i < hi; i++ {
		w[string(coldKey(i))] = value
	}
	return w
}

// build writes w to small tables in the directory "ext".
func (w ingestWrites) build(t testing.TB, fsys vfs.FS) []string {
	t.Helper()
	return w.buildIn(t, "ext", ingest.Options{FS: fsys, TableBytes: 700, BlockBytes: 128})
}

func (w ingestWrites) buildIn(t testing.TB, dir string, o ingest.Options) []string {
	t.Helper()
	b, err := ingest.NewBuilder(dir, o)
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range slices.Sorted(maps.Keys(w)) {
		if w[key] == "" {
			_ = b.Delete([]byte(key))
		} else {
			_ = b.Put([]byte(key), []byte(w[key]))
		}
	}
	paths, err := b.Finish()
	if err != nil {
		t.Fatal(err)
	}
	return paths
}

func (w ingestWrites) addTo(b *Batch) {
	for _, key := range slices.Sorted(maps.Keys(w)) {
		if w[key] == "" {
			b.Delete([]byte(key))
		} else {
			b.Put([]byte(key), []byte(w[key]))
		}
	}
}

// onto returns a copy of model with w applied.
func (w ingestWrites) onto(model map[string]string) map[string]string {
	next := map[string]string{}
	maps.Copy(next, model)
	maps.Copy(next, w)
	maps.DeleteFunc(next, func(_, value string) bool { return value == "" })
	return next
}

func (w ingestWrites) apply(t *testing.T, db *DB, d Durability) {
	t.Helper()
	var b Batch
	w.addTo(&b)
	check(t, db.Apply(&b, d))
}

func (w ingestWrites) ingest(t *testing.T, db *DB) {
	t.Helper()
	check(t, db.Ingest(t.Context(), w.build(t, db.baseFS), IngestOptions{}))
}

func (w ingestWrites) overlay() IngestOptions {
	return IngestOptions{Overlay: func(b *Batch, _ func([]byte) ([]byte, error)) error {
		w.addTo(b)
		return nil
	}}
}

// drainPairs closes it and returns its pairs.
func drainPairs(t *testing.T, it *Iter) map[string]string {
	t.Helper()
	got := map[string]string{}
	for key, value := range it.All() {
		got[string(key)] = string(value)
	}
	check(t, it.Close())
	return got
}

func checkGets(t *testing.T, get func([]byte) ([]byte, error), model map[string]string, keys int) {
	t.Helper()
	for i := range keys {
		value, err := get(coldKey(i))
		want := model[string(coldKey(i))]
		if string(value) != want || err != nil && (want != "" || err != ErrNotFound) {
			t.Fatalf("key %d is %q, %v; want %q", i, value, err, want)
		}
	}
}

// Ingestion behaves like a batch among writes, range deletions, snapshots, open iterators, background
// compactions, checkpoints and power losses.
func TestIngestModel(t *testing.T) {
	for seed := range uint64(4) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { runIngestModel(t, rand.New(rand.NewPCG(seed, 3))) })
	}
}

func runIngestModel(t *testing.T, r *rand.Rand) {
	const keys = 200
	disk, model := vfs.NewMem(), map[string]string{}
	db := mustOpen(t, "d", tinyOptions(disk))
	var views []func()
	closeAll := func() {
		for _, verify := range views {
			verify()
		}
		views = nil
		check(t, db.Check())
		mustClose(t, db)
	}
	draw := func(step, maximum int) ingestWrites {
		w, lo, width := ingestWrites{}, r.IntN(keys), 1+r.IntN(keys/2)
		for range r.IntN(maximum) {
			key := string(coldKey((lo + r.IntN(width)) % keys))
			if w[key] = ""; r.IntN(4) > 0 {
				w[key] = fmt.Sprint(step, "-", r.Uint64())
			}
		}
		return w
	}
	for step := range 150 {
		switch op := r.IntN(20); {
		case op < 6:
			w, above := draw(step, 60), draw(step, 1+4*r.IntN(2))
			paths := w.build(t, disk)
			r.Shuffle(len(paths), func(i, j int) { paths[i], paths[j] = paths[j], paths[i] })
			check(t, db.Ingest(t.Context(), paths, above.overlay()))
			model = above.onto(w.onto(model))
		case op < 12:
			w := draw(step, 30)
			w.apply(t, db, Sync)
			model = w.onto(model)
		case op < 14:
			lo := r.IntN(keys)
			hi := lo + r.IntN(keys/2)
			check(t, db.DeleteRange(coldKey(lo), coldKey(hi), Sync))
			model = writesBetween(lo, hi, "").onto(model)
		case op < 16:
			snap, it, then := db.NewSnapshot(), db.NewIter(IterOptions{}), model
			views = append(views, func() {
				checkGets(t, snap.Get, then, keys)
				if !maps.Equal(drainPairs(t, it), then) ||
					!maps.Equal(drainPairs(t, snap.NewIter(IterOptions{})), then) {
					t.Fatalf("the view of step %d has changed", step)
				}
				check(t, snap.Close())
			})
		case op < 17:
			check(t, db.Compact(t.Context(), coldKey(r.IntN(keys)), nil))
		case op < 18:
			check(t, db.Checkpoint(fmt.Sprint("copy", step)))
			if !maps.Equal(contentsOf(t, disk, fmt.Sprint("copy", step)), model) {
				t.Fatalf("step %d: the checkpoint differs", step)
			}
		case op < 19:
			next := disk.Crash(r, vfs.Random)
			closeAll()
			disk, db = next, mustOpen(t, "d", tinyOptions(next))
		}
		checkPairs(t, db, model)
		checkGets(t, db.Get, model, keys)
	}
	closeAll()
	if v, err := Verify(disk, "d", nil); err != nil || len(v.Damages) > 0 {
		t.Errorf("verify: %v, %v", v.Damages, err)
	}
}

// Concurrent readers see each ingestion entirely or not at all, and never an older one again.
func TestIngestIsAtomicForConcurrentReaders(t *testing.T) {
	db := mustOpen(t, "d", tinyOptions(vfs.NewMem()))
	defer mustClose(t, db)
	writesBetween(0, 100, "000").ingest(t, db)
	var readers sync.WaitGroup
	var stop atomic.Bool
	defer readers.Wait()
	defer stop.Store(true)
	readers.Go(func() {
		for last := ""; !stop.Load(); {
			if err := db.Put([]byte("other"), []byte(last), NoSync); err != nil {
				t.Error(err)
			}
			it := db.NewIter(IterOptions{Prefix: []byte("key")})
			var seen []string
			for _, value := range it.All() {
				seen = append(seen, string(value))
			}
			err := it.Close()
			if err != nil || len(seen) != 100 || slices.Min(seen) != slices.Max(seen) || seen[0] < last {
				t.Errorf("after %q: %v, %v", last, seen, err)
				return
			}
			last = seen[0]
		}
	})
	for round := range 15 {
		writesBetween(0, 100, fmt.Sprintf("%03d", round)).ingest(t, db)
	}
}

func TestIngestWritesEachByteOnce(t *testing.T) {
	for _, linkErr := range []error{nil, syscall.EXDEV, errors.ErrUnsupported} {
		var written atomic.Int64
		disk := vfs.NewMem()
		fsys := vfs.NewFault(disk, func(op vfs.Op) error {
			if op.Kind == vfs.OpWriteAt && strings.HasSuffix(op.Name, ".sst") {
				written.Add(op.Len)
			}
			if op.Kind == vfs.OpLink {
				return linkErr
			}
			return nil
		})
		db, w := mustOpen(t, "d", Options{FS: fsys, MemtableBytes: 64 << 10}), ingestWrites{}
		for i := range 1000 {
			w[string(coldKey(i))] = string(coldValue(i))
		}
		paths := w.buildIn(t, "ext", ingest.Options{FS: fsys, TableBytes: 128 << 10})
		check(t, db.Ingest(t.Context(), paths, IngestOptions{}))
		m := db.Metrics()
		bottom := m.Levels[compaction.NumLevels-1]
		want := int64(bottom.Bytes) + 128*int64(len(paths)) // the footers are written again
		if linkErr != nil {
			want += int64(bottom.Bytes)
		}
		if len(paths) != 4 || bottom.Tables != 4 || written.Load() != want || bottom.Bytes > 525_000 ||
			m.IngestedBytes != bottom.Bytes || m.FlushedBytes+m.CompactedWrittenBytes > 0 {
			t.Errorf("link error %v: wrote %d bytes, want %d\n%v", linkErr, written.Load(), want, m)
		}
		if left := filesOf(t, disk, "ext"); len(left) > 0 {
			t.Errorf("%d source files remain", len(left))
		}
		checkPairs(t, db, w)
		mustClose(t, db)
	}
}

func TestIngestRejectsBadInputAndChangesNothing(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", tinyOptions(disk))
	defer mustClose(t, db)
	pauseCompactions(db)
	model := writesBetween(0, 10, "old")
	model.apply(t, db, Sync)
	check(t, db.Flush())
	live := db.state.Load().version.tables[0][0].name

	other, used := mustOpen(t, "other", tinyOptions(disk)), writesBetween(500, 501, "x").build(t, disk)
	check(t, other.Ingest(t.Context(), used, IngestOptions{}))
	copyFile(t, disk, other.tablesWhere(func(*table) bool { return true })[0].name, "ext/used")
	defer mustClose(t, other)

	good, touching := writesBetween(0, 100, "new").build(t, disk), writesBetween(99, 101, "x").build(t, disk)
	data, err := disk.ReadFile(writesBetween(200, 220, "x").build(t, disk)[0])
	check(t, errors.Join(err, disk.WriteFile("ext/short", data[:len(data)-1]), disk.WriteFile("ext/empty", nil),
		disk.WriteFile("ext/flipped", data), disk.FlipByte("ext/flipped", 20, 1), disk.Link(good[0], "ext/alias")))
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	overlay := func(fill func(*Batch) error) IngestOptions {
		return IngestOptions{Overlay: func(b *Batch, _ func([]byte) ([]byte, error)) error { return fill(b) }}
	}
	sources := filesOf(t, disk, "ext")
	for want, c := range map[string]struct {
		extra string
		o     IngestOptions
		is    error
	}{
		"tables overlap":          {extra: touching[0], is: ErrOverlap},
		"listed twice":            {extra: good[0], is: ErrLocked},
		"ext/alias: listed twice": {extra: "ext/alias", is: ErrLocked},
		"belongs to a database":   {extra: live, is: ErrNotExternal},
		"already ingested":        {extra: "ext/used", is: ErrNotExternal},
		"ext/missing":             {extra: "ext/missing", is: fs.ErrNotExist},
		"corrupt file ext/short":  {extra: "ext/short"},
		"corrupt file ext/empty":  {extra: "ext/empty"},
		"corrupt file ext/flip":   {extra: "ext/flipped"},
		"canceled":                {is: context.Canceled},
		"invalid key":             {o: overlay(func(b *Batch) error { b.Put(nil, nil); return nil })},
		"range deletion":          {o: overlay(func(b *Batch) error { b.DeleteRange(nil, nil); return nil })},
		"permission":              {o: overlay(func(*Batch) error { return fs.ErrPermission }), is: fs.ErrPermission},
	} {
		ctx, paths := t.Context(), slices.Clone(good)
		if c.extra != "" {
			paths = append(paths, c.extra)
		}
		if c.is == context.Canceled {
			ctx = canceled
		}
		err := db.Ingest(ctx, paths, c.o)
		if err == nil || !strings.Contains(err.Error(), want) || c.is != nil && !errors.Is(err, c.is) {
			t.Errorf("got %v, want %q", err, want)
		}
		if !maps.EqualFunc(filesOf(t, disk, "ext"), sources, bytes.Equal) {
			t.Fatalf("%s: the source files have changed", want)
		}
		checkPairs(t, db, model)
		check(t, db.Check())
	}
	check(t, db.Checkpoint("copy"))
	readOnly := mustOpen(t, "copy", Options{FS: disk, ReadOnly: true})
	if err := readOnly.Ingest(t.Context(), good, IngestOptions{}); !errors.Is(err, ErrReadOnly) {
		t.Errorf("read-only: %v", err)
	}
	mustClose(t, readOnly)
	if err := readOnly.Ingest(t.Context(), good, IngestOptions{}); !errors.Is(err, ErrClosed) {
		t.Errorf("closed: %v", err)
	}
	check(t, db.Ingest(t.Context(), good, IngestOptions{}))
	checkPairs(t, db, writesBetween(0, 100, "new"))
	check(t, other.Check())
}

func TestIngestRejectsSymbolicLink(t *testing.T) {
	if !testform.HasSymlinks(t) {
		t.Skip("symbolic links are not available")
	}
	dir := t.TempDir()
	db := mustOpen(t, filepath.Join(dir, "d"), tinyOptions(nil))
	defer mustClose(t, db)
	paths, link := writesBetween(0, 3, "v").buildIn(t, dir, ingest.Options{}), filepath.Join(dir, "link")
	check(t, os.Symlink(paths[0], link))
	if err := db.Ingest(t.Context(), []string{link}, IngestOptions{}); err == nil ||
		!strings.Contains(err.Error(), "not a regular file") {
		t.Errorf("got %v", err)
	}
}

func TestTombstoneSpanDoesNotHideIngestedKeys(t *testing.T) {
	db := mustOpen(t, "d", Options{FS: vfs.NewMem(), MemtableBytes: 64 << 10})
	defer mustClose(t, db)
	pauseCompactions(db)
	defer db.NewSnapshot().Close() // keeps the tombstones
	writesBetween(0, 200, "").apply(t, db, NoSync)
	checkPairs(t, db, nil)
	if db.spans.set.Load() == nil {
		t.Fatal("the scan recorded no span")
	}
	w := writesBetween(150, 151, "new")
	w.ingest(t, db)
	checkPairs(t, db, w)
}

// ingestHook returns a file system that calls *hook, if set, before each operation.
func ingestHook(disk vfs.FS) (fsys vfs.FS, hook *atomic.Pointer[func(vfs.Op) error]) {
	hook = new(atomic.Pointer[func(vfs.Op) error])
	return vfs.NewFault(disk, func(op vfs.Op) error {
		if f := hook.Load(); f != nil {
			return (*f)(op)
		}
		return nil
	}), hook
}

// The output of the compaction spans the gap between its inputs, into which the table is ingested.
func TestIngestAvoidsOutputOfRunningCompaction(t *testing.T) {
	fsys, hook := ingestHook(vfs.NewMem())
	db := mustOpen(t, "d", Options{FS: fsys, MemtableBytes: 64 << 10})
	defer mustClose(t, db)
	pauseCompactions(db)
	left, right, middle := writesBetween(0, 5, "a"), writesBetween(90, 95, "b"), writesBetween(40, 45, "c")
	for _, w := range []ingestWrites{left, right} {
		w.apply(t, db, NoSync)
		check(t, db.Flush())
	}
	paths, once := middle.build(t, fsys), atomic.Bool{}
	during := func(op vfs.Op) error {
		if op.Kind == vfs.OpCreate && strings.HasSuffix(op.Name, ".sst") && !once.Swap(true) {
			return db.Ingest(t.Context(), paths, IngestOptions{})
		}
		return nil
	}
	hook.Store(&during)
	check(t, db.Compact(t.Context(), nil, nil))
	checkPairs(t, db, middle.onto(left.onto(right)))
	check(t, db.Check())
}

// Writers continue during all I/O on the tables. Their writes are older than the ingestion, even if
// they use up the sequence numbers that it has left for them.
func TestIngestDoesNotBlockWritersDuringTableIO(t *testing.T) {
	fsys, hook := ingestHook(vfs.NewMem())
	db := mustOpen(t, "d", Options{FS: fsys, MemtableBytes: 64 << 10, ScrubPeriod: -1})
	defer mustClose(t, db)
	pauseCompactions(db)
	w := writesBetween(0, 100, "ingested")
	paths, stamps := w.build(t, fsys), 0
	var linked sync.Map
	during := func(op vfs.Op) error {
		if op.Kind == vfs.OpLink && slices.Contains(paths, op.Name) {
			linked.Store(op.NewName, true)
		}
		if _, ok := linked.Load(op.Name); !ok {
			return nil
		}
		if op.Kind == vfs.OpWriteAt {
			if stamps++; stamps == 1 { // as if a million writes had been flushed
				check(t, db.Flush())
				db.commit.Lock()
				db.commit.lastSeq += ingestSeqGap
				db.published.Publish(db.commit.lastSeq-ingestSeqGap+1, db.commit.lastSeq)
				db.commit.Unlock()
			}
		}
		return db.Put(coldKey(0), []byte("concurrent"), NoSync)
	}
	hook.Store(&during)
	check(t, db.Ingest(t.Context(), paths, IngestOptions{}))
	hook.Store(nil)
	if stamps != 2*len(paths) {
		t.Errorf("%d stamps for %d tables", stamps, len(paths))
	}
	check(t, db.Compact(t.Context(), nil, nil))
	checkPairs(t, db, w)
}

func TestIngestOverlayMergesLiveWrites(t *testing.T) {
	db := mustOpen(t, "d", tinyOptions(vfs.NewMem()))
	defer mustClose(t, db)
	w, live := writesBetween(1, 100, "stream"), ingestWrites{}
	w[string(coldKey(7))] = ""
	for _, i := range []int{0, 7, 50, 99, 100} {
		live[string(coldKey(i))] = "live"
	}
	live.apply(t, db, NoSync)
	merge := func(b *Batch, get func([]byte) ([]byte, error)) error {
		for key, value := range drainPairs(t, db.NewIter(IterOptions{})) {
			streamed, err := get([]byte(key))
			if err != nil && err != ErrNotFound {
				return err
			}
			b.Delete([]byte(key)) // the last write of a key wins
			b.Put([]byte(key), append(streamed, value...))
		}
		return nil
	}
	check(t, db.Ingest(t.Context(), w.build(t, db.baseFS), IngestOptions{Overlay: merge}))
	live[string(coldKey(50))], live[string(coldKey(99))] = "streamlive", "streamlive"
	checkPairs(t, db, live.onto(w))
}

func TestIngestedTablesChangeTheFormatUntilTheyAreCompacted(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", tinyOptions(disk))
	pauseCompactions(db)
	want := func(dir, format string) {
		t.Helper()
		if line, err := datadir.ReadSmall(disk, dir+"/CURRENT"); err != nil || !strings.HasPrefix(line, format) {
			t.Errorf("%s has %q, %v; want %s", dir, line, err, format)
		}
	}
	check(t, db.Ingest(t.Context(), nil, IngestOptions{}))
	want("d", "kvd-1")
	writesBetween(0, 5, "v").ingest(t, db)
	check(t, db.Checkpoint("copy"))
	want("d", "kvd-5")
	want("copy", "kvd-5")
	mustClose(t, db)
	db = mustOpen(t, "d", tinyOptions(disk))
	want("d", "kvd-5")
	writesBetween(0, 5, "w").apply(t, db, NoSync)
	check(t, db.Compact(t.Context(), nil, nil))
	mustClose(t, db)
	mustClose(t, mustOpen(t, "d", tinyOptions(disk)))
	want("d", "kvd-1")
}

func TestIngestedTablesMoveToTheObjectStore(t *testing.T) {
	disk := vfs.NewMem()
	o := coldOptions(disk, newMemoryStore(t))
	o.Tier.Stub, o.MemtableBytes = firstBytes, 64<<10
	db := mustOpen(t, "d", o)
	before, w := db.NewSnapshot(), writesBetween(0, 60, "ingested")
	w.ingest(t, db)
	moveAll(t, db)
	if cold, all := db.countCold(); cold != all || all == 0 {
		t.Fatalf("%d of %d tables are remote", cold, all)
	}
	checkGets(t, before.Get, nil, 60)
	check(t, before.Close())
	mustClose(t, db)
	db = mustOpen(t, "d", o)
	defer mustClose(t, db)
	if stub, isStub, err := db.Hooks().GetStub(nil, coldKey(2)); string(stub) != "inge" || !isStub || err != nil {
		t.Errorf("stub %q, %t, %v", stub, isStub, err)
	}
	newer := writesBetween(30, 90, "newer")
	newer.ingest(t, db)
	if report, err := db.Scrub(t.Context()); err != nil || report.Found > 0 {
		t.Errorf("scrub: %+v, %v", report, err)
	}
	check(t, db.Check())
	checkPairs(t, db, newer.onto(w))
	check(t, db.Compact(t.Context(), nil, nil))
	checkPairs(t, db, newer.onto(w))
}

func TestIngestDuringRestore(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "saved", restoreOptions(disk, nil))
	saved, newer := writesBetween(0, 200, "saved"), writesBetween(50, 70, "newer")
	saved.ingest(t, db)
	mustClose(t, db)
	source, gate := restoringDir(t, disk, "saved"), make(chan struct{})
	fsys := vfs.NewFault(disk, func(op vfs.Op) error {
		if op.Kind == vfs.OpCreate && strings.HasSuffix(op.Name, ".sst"+datadir.RestoringSuffix) {
			<-gate
		}
		return nil
	})
	db = mustOpen(t, "d", restoreOptions(fsys, source))
	newer.ingest(t, db)
	checkPairs(t, db, newer.onto(saved))
	close(gate)
	<-source.done
	mustClose(t, db)
	if !maps.Equal(contentsOf(t, disk, "d"), newer.onto(saved)) {
		t.Error("the restored database differs")
	}
}

// salvagedPairs salvages "d" without its manifests.
func salvagedPairs(t *testing.T, disk *vfs.Mem) map[string]string {
	t.Helper()
	for base := range filesOf(t, disk, "d") {
		if strings.HasPrefix(base, datadir.ManifestPrefix) {
			check(t, disk.Remove("d/"+base))
		}
	}
	_, err := Salvage(t.Context(), disk, "d", "new", SalvageOptions{New: tinyOptions(nil)})
	check(t, err)
	return contentsOf(t, disk, "new")
}

func TestSalvageOrdersIngestedTables(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", tinyOptions(disk))
	defer mustClose(t, db)
	pauseCompactions(db)
	old, w, later := writesBetween(0, 30, "old"), writesBetween(10, 30, "ingested"), writesBetween(20, 25, "later")
	old.apply(t, db, Sync)
	w.ingest(t, db)
	later.apply(t, db, Sync)
	want := later.onto(w.onto(old))
	table := db.tablesWhere(func(t *table) bool { return t.meta.Ingested })[0]
	for _, footerCorrupt := range []bool{false, true} {
		image := disk.Crash(nil, vfs.KeepAll)
		if footerCorrupt {
			check(t, image.FlipByte(table.name, int64(table.meta.Bytes)-1, 1))
		}
		_, err := Salvage(t.Context(), image, "d", "whole", SalvageOptions{New: tinyOptions(nil)})
		check(t, err)
		if !maps.Equal(contentsOf(t, image, "whole"), want) || !maps.Equal(salvagedPairs(t, image), want) {
			t.Errorf("corrupt footer %t: the salvaged database differs", footerCorrupt)
		}
	}
	layout, err := InspectLayout(disk, "d")
	check(t, err)
	var places []Place
	err = layout.Find(disk, coldKey(10), func(p Place) error { places = append(places, p); return nil })
	// An obsolete WAL segment may not have been deleted yet.
	places = slices.DeleteFunc(places, func(p Place) bool { return strings.HasSuffix(p.File, ".wal") })
	if err != nil || len(places) != 2 {
		t.Errorf("found %+v, %v", places, err)
	}
}

// A table of an interrupted ingestion has a sequence number that is ahead of the WAL.
func TestSalvageKeepsWALBehindInterruptedIngestion(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", tinyOptions(disk))
	defer mustClose(t, db)
	writesBetween(0, 1, "acknowledged").apply(t, db, Sync)
	image := disk.Crash(nil, vfs.KeepAll)
	writesBetween(5, 6, "ingested").ingest(t, db)
	leftover := db.tablesWhere(func(t *table) bool { return t.meta.Ingested })[0].name
	data, err := disk.ReadFile(leftover)
	check(t, errors.Join(err, image.WriteFile(leftover, data)))
	if got := salvagedPairs(t, image); got[string(coldKey(0))] != "acknowledged" {
		t.Errorf("salvaged %v", got)
	}
}

// Backups identify an SSTable by its UID.
func TestIngestedCopiesOfOneTableHaveDifferentUIDs(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", tinyOptions(disk))
	defer mustClose(t, db)
	pauseCompactions(db)
	paths := writesBetween(0, 3, "v").build(t, disk)
	copyFile(t, disk, paths[0], "ext/copy")
	check(t, db.Ingest(t.Context(), paths, IngestOptions{}))
	check(t, db.Ingest(t.Context(), []string{"ext/copy"}, IngestOptions{}))
	var metas []*sstable.Meta
	for _, level := range db.state.Load().version.levels[compaction.NumLevels-2:] {
		metas = append(metas, level...)
	}
	if len(metas) != 2 || metas[0].UID == metas[1].UID {
		t.Errorf("the two deepest levels have %+v", metas)
	}
}
