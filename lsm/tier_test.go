package lsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// later is when tables are cold that were read a moment ago, and dropped objects are to be deleted.
const later = 1000 * time.Hour

// coldOptions have the loop do nothing by itself within a test.
func coldOptions(fsys vfs.FS, s tier.Store) Options {
	return Options{FS: fsys, Tier: Tier{Store: s, After: later / 2, Keep: later / 4}, ScrubPeriod: -1,
		Compaction: compaction.Config{TableBytes: 64 << 10}}
}

func coldKey(i int) []byte { return fmt.Appendf(nil, "key%06d", i) }

// coldValue does not compress.
func coldValue(i int) []byte {
	var seed [32]byte
	binary.LittleEndian.PutUint64(seed[:], uint64(i))
	value := make([]byte, 500)
	_, _ = rand.NewChaCha8(seed).Read(value)
	return value
}

// coldDB has 2000 pairs with even numbers in some tables of the deepest level.
func coldDB(t *testing.T, dir string, o Options) *DB {
	t.Helper()
	db := mustOpen(t, dir, o)
	for i := range 2000 {
		if err := db.Put(coldKey(2*i), coldValue(2*i), NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	return db
}

func moveAll(t *testing.T, db *DB) {
	t.Helper()
	if err := db.tiering.moveTables(t.Context(), db.age()+seconds(later)); err != nil {
		t.Fatal(err)
	}
}

func (db *DB) countCold() (cold, all int) {
	for _, tables := range db.state.Load().version.tables {
		for _, t := range tables {
			if all++; t.remote != nil {
				cold++
			}
		}
	}
	return cold, all
}

func checkCold(t *testing.T, db *DB) {
	t.Helper()
	for _, i := range []int{0, 2, 1000, 1998, 3998} {
		if got, err := db.Get(coldKey(i)); err != nil || string(got) != string(coldValue(i)) {
			t.Errorf("key %d: %d bytes, %v", i, len(got), err)
		}
		if _, err := db.Get(coldKey(i + 1)); !errors.Is(err, ErrNotFound) {
			t.Errorf("key %d, which is not there: %v", i+1, err)
		}
	}
	it, n := db.NewIter(IterOptions{}), 0
	for key, value := range it.All() {
		if string(key) != string(coldKey(2*n)) || string(value) != string(coldValue(2*n)) {
			t.Fatalf("pair %d is %s", n, key)
		}
		n++
	}
	if err := it.Close(); err != nil || n != 2000 {
		t.Errorf("%d pairs, %v", n, err)
	}
	if err := db.Check(); err != nil {
		t.Error(err)
	}
}

// A remote SSTable leaves about 1% of its size on the disk. A lookup takes one request for a key
// that exists and none for a missing key, and all data survives a restart.
func TestColdTablesAreRead(t *testing.T) {
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	db := coldDB(t, "d", o)
	moveAll(t, db)
	if cold, all := db.countCold(); cold != all || all < 5 {
		t.Fatalf("%d of %d tables have moved", cold, all)
	}
	awaitMetrics(t, db, "the files are gone", func(Metrics) bool {
		files, err := datadir.ListFiles(disk, "d", datadir.FileTable)
		return err == nil && len(files) == 0
	})
	local := int64(0)
	for _, t := range db.state.Load().version.tables[db.state.Load().version.levels.Bottom()] {
		local += t.fileBytes()
	}
	if local > 1<<20/20 {
		t.Errorf("the tails of 1 MB take %d bytes", local)
	}
	store.count()
	found, missed := 0, 0
	for i := range 300 {
		if _, err := db.Get(coldKey(2*i + 1)); !errors.Is(err, ErrNotFound) {
			t.Fatal(err)
		}
	}
	missed = store.count()
	if _, isHere, err := db.Hooks().GetHere(nil, coldKey(3000)); isHere || err != nil || store.count() > 0 {
		t.Errorf("GetHere asks the store, or finds what it has: %v, %v", isHere, err)
	}
	if _, err := db.Get(coldKey(3000)); err != nil {
		t.Fatal(err)
	}
	found = store.count()
	if found != 1 || missed > 2 { // the filter lets one in a hundred through, and tables are small
		t.Errorf("%d requests for a key, %d for 300 keys that are not there", found, missed)
	}
	checkCold(t, db)
	mustClose(t, db)
	db = mustOpen(t, "d", o)
	checkCold(t, db)
	if cold, all := db.countCold(); cold != all {
		t.Errorf("%d of %d tables are cold after a restart", cold, all)
	}
	mustClose(t, db)
	if _, err := Open("d", Options{FS: disk}); !errors.Is(err, ErrNoTier) {
		t.Errorf("opened without the store: %v", err)
	}
}

// Two databases from one checkpoint have different owner IDs. Whatever one of them drops, the other
// can still read all its data.
func TestColdCheckpointKeepsItsObjects(t *testing.T) {
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	db := coldDB(t, "a", o)
	moveAll(t, db)
	objects := len(store.names())
	if err := db.Checkpoint("b"); err != nil {
		t.Fatal(err)
	}
	rewrite := func(db *DB) { // all keys, so that no cold table is needed
		t.Helper()
		for i := range 2000 {
			if err := db.Put(coldKey(2*i), coldValue(2*i), NoSync); err != nil {
				t.Fatal(err)
			}
		}
		if err := db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		awaitUnread(t, db)
	}
	rewrite(db)
	hour := db.age() + seconds(later/3)
	if err := db.tiering.reconcile(t.Context(), hour); err != nil {
		t.Fatal(err)
	}
	if n := len(store.names()); n != objects {
		t.Fatalf("%d of %d objects are left that the checkpoint needs", n, objects)
	}
	copied := mustOpen(t, "b", o)
	checkCold(t, copied)
	if copied.tiering.owner.Load() == db.tiering.owner.Load() {
		t.Error("a checkpoint has the owner of the database that it was made of")
	}
	rewrite(copied)
	if err := copied.tiering.reconcile(t.Context(), hour); err != nil {
		t.Fatal(err)
	}
	if n := len(store.names()); n != objects {
		t.Errorf("%d of %d objects are left: a database deleted those of another", n, objects)
	}
	awaitMetrics(t, copied, "nobody reads the old tables", func(Metrics) bool {
		tails, err := datadir.ListFiles(disk, "b", datadir.FileTail)
		return err == nil && len(tails) == 0
	})
	// The checkpoint needs them no more: only now may they go, and only their owner deletes them.
	if err := db.tiering.reconcile(t.Context(), hour); err != nil {
		t.Fatal(err)
	}
	if left := store.names(); len(left) != 0 {
		t.Errorf("objects that nobody needs: %s", strings.Join(left, " "))
	}
	checkCold(t, db)
	checkCold(t, copied)
	mustClose(t, copied)
	mustClose(t, db)
}

// A copy of the directory, made with cp, runs beside the original.
func TestColdCopyOfTheDirectoryOwnsNothing(t *testing.T) {
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	db := coldDB(t, "a", o)
	moveAll(t, db)
	mustClose(t, db)
	if err := disk.MkdirAll("b"); err != nil {
		t.Fatal(err)
	}
	names, err := disk.List("a")
	if err != nil {
		t.Fatal(err)
	}
	for _, base := range names {
		copyFile(t, disk, filepath.Join("a", base), filepath.Join("b", base))
	}
	objects := len(store.names())
	copied := mustOpen(t, "b", o)
	for i := range 2000 {
		if err := copied.Delete(coldKey(2*i), NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := copied.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	mustClose(t, copied)
	copied = mustOpen(t, "b", o)
	if err := copied.tiering.moveTables(t.Context(), copied.age()+seconds(later)); err != nil {
		t.Fatal(err)
	}
	mustClose(t, copied)
	if n := len(store.names()); n != objects {
		t.Errorf("%d of %d objects are left", n, objects)
	}
	db = mustOpen(t, "a", o)
	checkCold(t, db)
	mustClose(t, db)
}

func copyFile(t *testing.T, fsys vfs.FS, from, to string) {
	t.Helper()
	f, err := fsys.Open(from)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	size, err := f.Size()
	if err != nil {
		t.Fatal(err)
	}
	data := make([]byte, size)
	if size > 0 {
		if _, err := f.ReadAt(data, 0); err != nil {
			t.Fatal(err)
		}
	}
	g, err := fsys.Create(to)
	if err == nil {
		_, err = g.WriteAt(data, 0)
	}
	if err != nil {
		t.Fatal(err)
	}
	_ = g.Close()
}

// SSTables that are read stay local, even if the block cache served the reads or they happened
// before a restart. If the disk is too full, the least recently used ones move.
func TestColdMeansUnread(t *testing.T) {
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	o.CacheBytes = 4 << 20
	db := coldDB(t, "d", o)
	db.agedAtOpen.Store(10)
	bottom := func() []*table {
		v := db.state.Load().version
		return v.tables[v.levels.Bottom()]
	}
	setRead := func(ages ...int64) {
		for i, t := range bottom() {
			t.reader.Load().Used(func(uint64) {})
			t.usage.LastUsed.Store(ages[min(i, len(ages)-1)])
		}
	}
	due := func(age int64) (nums []uint64) {
		for _, t := range db.tiering.coldTables(age) {
			nums = append(nums, t.meta.Num)
		}
		return nums
	}
	first, second := bottom()[0].meta.Num, bottom()[1].meta.Num
	after := seconds(o.Tier.After)
	setRead(1, 0, after)
	if got := due(after); len(got) != 1 || got[0] != second {
		t.Errorf("tables %v are due, not %d", got, second)
	}
	setRead(1, 0, after)
	if got := due(after + 1); len(got) != 2 || got[0] != second || got[1] != first {
		t.Errorf("tables %v are due, not %d and %d", got, second, first)
	}
	for range 2 { // once from the file, once from memory
		setRead(1, 0, after)
		if _, err := db.Get(bottom()[1].meta.Smallest.User); err != nil {
			t.Fatal(err)
		}
	}
	if got := due(after); len(got) != 0 {
		t.Errorf("tables %v are due, one of which was read", got)
	}
	setRead(1, 0, after)
	mustClose(t, db)
	db = mustOpen(t, "d", o)
	if got := due(after); len(got) != 1 || got[0] != second {
		t.Errorf("after a restart tables %v are due, not %d", got, second)
	}
	mustClose(t, db)
	used := disk.UsedBytes()
	disk.SetCapacity(used * 2)
	o.Tier.DiskFull = 0.5 - 1.5*64/float64(2*used>>10) // a table and a half too much
	db = mustOpen(t, "d", o)
	setRead(3, 1, 2, 4)
	if got := due(4); len(got) < 2 || len(got) > 8 || got[0] != second {
		t.Errorf("on a full disk tables %v are due, of %d", got, len(bottom()))
	}
	mustClose(t, db)
}
