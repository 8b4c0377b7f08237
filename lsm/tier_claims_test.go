package lsm

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/lsm/internal/manifest"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// copyDir copies the files of a closed database, as cp does.
func copyDir(t *testing.T, disk vfs.FS, from, to string) {
	t.Helper()
	check(t, disk.MkdirAll(to))
	names, err := disk.List(from)
	check(t, err)
	for _, base := range names {
		copyFile(t, disk, filepath.Join(from, base), filepath.Join(to, base))
	}
}

// tieredCopy returns the open database "a", whose SSTables are remote, after copying it to "b".
func tieredCopy(t *testing.T, o Options) *DB {
	t.Helper()
	db := coldDB(t, "a", o)
	moveAll(t, db)
	mustClose(t, db)
	copyDir(t, o.FS, "a", "b")
	return mustOpen(t, "a", o)
}

// openCopy opens a database, and waits until it has claimed its objects.
func openCopy(t *testing.T, dir string, o Options) *DB {
	t.Helper()
	before := o.Tier.Store.(*memoryStore).claims()
	db := mustOpen(t, dir, o)
	awaitMetrics(t, db, "the copy has written a claim", func(Metrics) bool {
		return len(o.Tier.Store.(*memoryStore).claims()) > len(before)
	})
	return db
}

// collect deletes what db has dropped, as if Tier.Keep had passed.
func collect(t *testing.T, db *DB) {
	t.Helper()
	check(t, db.tiering.reconcile(t.Context(), db.age()+3*seconds(later)))
}

func (s *memoryStore) claims() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.objects)), func(name string) bool {
		return !manifest.IsClaimName(name)
	})
}

func TestOriginalKeepsTheObjectsOfACopyAndFreesLaterOnes(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	o := coldOptions(vfs.NewMem(), store)
	db := tieredCopy(t, o)
	defer mustClose(t, db)
	shared := store.names()
	mustClose(t, openCopy(t, "b", o)) // a claim also lasts while the copy is stopped

	rewriteCold(t, db)
	moveAll(t, db)
	rewriteCold(t, db)
	collect(t, db)
	if left := store.names(); !slices.Equal(left, shared) {
		t.Errorf("the store has %v, and the copy needs %v", left, shared)
	}

	copied := mustOpen(t, "b", o)
	checkCold(t, copied)
	collect(t, copied)
	mustClose(t, copied)
	claims := store.claims()
	if len(claims) != 1 {
		t.Fatalf("claims after a restart: %v", claims)
	}

	check(t, store.Delete(t.Context(), claims[0])) // the operator has deleted the copy
	collect(t, db)
	if left := store.names(); len(left) > 0 {
		t.Errorf("objects that nobody needs: %v", left)
	}
}

func TestCopyOfACopyKeepsTheObjectsOfBothOriginals(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	o := coldOptions(vfs.NewMem(), store)
	a := tieredCopy(t, o)
	b := openCopy(t, "b", o)
	check(t, b.Put(coldKey(0), coldValue(0), NoSync))
	check(t, b.Compact(t.Context(), coldKey(0), coldKey(1)))
	moveAll(t, b)
	mustClose(t, b)
	copyDir(t, o.FS, "b", "c")

	c := mustOpen(t, "c", o)
	defer mustClose(t, c)
	awaitMetrics(t, c, "both owners have a claim", func(Metrics) bool { return len(store.claims()) == 3 })
	for _, db := range []*DB{mustOpen(t, "b", o), a} {
		check(t, db.RemoveObjects(t.Context()))
		mustClose(t, db)
	}
	checkCold(t, c)
}

func TestRemoveObjectsOfACopyReleasesItsOriginal(t *testing.T) {
	t.Parallel()
	for _, hasCheckpoint := range []bool{false, true} {
		store := newMemoryStore(t)
		o := coldOptions(vfs.NewMem(), store)
		db := tieredCopy(t, o)
		copied := openCopy(t, "b", o)
		if hasCheckpoint {
			check(t, copied.Checkpoint("c"))
		}
		check(t, copied.RemoveObjects(t.Context()))
		mustClose(t, copied)
		check(t, db.RemoveObjects(t.Context()))
		mustClose(t, db)

		if hasCheckpoint {
			db = mustOpen(t, "c", o)
			checkCold(t, db)
			mustClose(t, db)
		} else if len(store.objects) > 0 {
			t.Errorf("%d objects are left", len(store.objects))
		}
	}
}

// Hard links protect a checkpoint only on the original's disk, although a snapshot of that disk has
// the same inodes and links.
func TestOpenedCheckpointKeepsObjectsOnlyWhileItExists(t *testing.T) {
	t.Parallel()
	for _, isOnClone := range []bool{false, true} {
		store, disk := newMemoryStore(t), vfs.NewMem()
		o := coldOptions(disk, store)
		db := coldDB(t, "a", o)
		moveAll(t, db)
		check(t, db.Checkpoint("b"))
		if isOnClone {
			o.FS = disk.Crash(nil, vfs.KeepAll)
		}
		mustClose(t, openCopy(t, "b", o))

		names, err := disk.List("b")
		check(t, err)
		for _, base := range names {
			check(t, disk.Remove(filepath.Join("b", base)))
		}
		rewriteCold(t, db)
		collect(t, db)
		mustClose(t, db)

		if isOnClone {
			db = mustOpen(t, "b", o)
			checkCold(t, db)
			mustClose(t, db)
		} else if left := append(store.names(), store.claims()...); len(left) > 0 {
			t.Errorf("objects that nobody needs: %v", left)
		}
	}
}

// A clone that notices the original first leaves the shared prefix without having written a marker.
func TestCloneThatChangesItsOwnerKeepsItsObjects(t *testing.T) {
	t.Parallel()
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	db := coldDB(t, "d", o)
	defer mustClose(t, db)
	moveAll(t, db)
	o.FS = disk.Crash(nil, vfs.KeepAll)
	collect(t, db)

	clone := mustOpen(t, "d", o)
	defer mustClose(t, clone)
	collect(t, clone)
	rewriteCold(t, db)
	collect(t, db)
	checkCold(t, clone)
}

func TestReadOnlyCopyClaimsOnlyIfItStaysOpen(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	o := coldOptions(vfs.NewMem(), store)
	db := tieredCopy(t, o)
	defer mustClose(t, db)

	o.ReadOnly = true
	mustClose(t, mustOpen(t, "b", o))
	if claims := store.claims(); len(claims) > 0 {
		t.Errorf("claims after a brief Open: %v", claims)
	}

	o.Tier.Keep = 4 * time.Millisecond
	copied := openCopy(t, "b", o)
	defer mustClose(t, copied)
	rewriteCold(t, db)
	collect(t, db)
	checkCold(t, copied)
}

func TestUnreadableClaimPostponesDeletions(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	var failure atomic.Pointer[error]
	store.before = func(method, name string) error {
		if err := failure.Load(); err != nil && method == "ReadAt" && manifest.IsClaimName(name) {
			return *err
		}
		return nil
	}
	o := coldOptions(vfs.NewMem(), store)
	db := tieredCopy(t, o)
	defer mustClose(t, db)
	mustClose(t, openCopy(t, "b", o))
	shared := store.names()
	rewriteCold(t, db)

	for _, cause := range []error{tier.ErrAway, tier.ErrNotFound, errors.New("access denied")} {
		failure.Store(&cause)
		err := db.RemoveObjects(t.Context())
		if !errors.Is(err, errDeletionsPostponed) || !slices.Equal(store.names(), shared) {
			t.Errorf("%v: %d of %d objects are left: %v", cause, len(store.names()), len(shared), err)
		}
	}
}

func TestCopyClaimsOnceTheStoreAcceptsIt(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	var isRefusing atomic.Bool
	store.before = func(method, _ string) error {
		if method == "Put" && isRefusing.Load() {
			return tier.ErrAway // leaves half of the object
		}
		return nil
	}
	o := coldOptions(vfs.NewMem(), store)
	db := tieredCopy(t, o)
	defer mustClose(t, db)

	isRefusing.Store(true)
	o.Tier.Keep = 40 * time.Millisecond
	copied := mustOpen(t, "b", o)
	defer mustClose(t, copied)
	isClaimFailing := func(m Metrics) bool { return strings.Contains(m.Tier.Error, "claim") }
	awaitMetrics(t, copied, "the failure is reported", isClaimFailing)
	isRefusing.Store(false)
	awaitMetrics(t, copied, "the claim is written", func(m Metrics) bool { return m.Tier.Error == "" })

	rewriteCold(t, db)
	collect(t, db)
	checkCold(t, copied)
}

// A copy has no marker of its own at first, by which it could recognize an empty mount point.
func TestCopyTakesNoEmptyStoreForItsOwn(t *testing.T) {
	t.Parallel()
	o := coldOptions(vfs.NewMem(), newMemoryStore(t))
	mustClose(t, tieredCopy(t, o))
	empty := newMemoryStore(t)
	o.Tier.Store = empty
	db := mustOpen(t, "b", o)
	defer mustClose(t, db)

	_, readErr := db.Get(coldKey(2))
	moveErr := db.tiering.moveTables(t.Context(), db.age()+seconds(later))
	if !errors.Is(readErr, ErrTierAway) || !errors.Is(moveErr, ErrTierAway) {
		t.Errorf("a read: %v; a move: %v", readErr, moveErr)
	}
	if m := db.Metrics(); m.Damaged > 0 || len(empty.used) > 0 {
		t.Errorf("%d SSTables count as corrupt, %d objects were written", m.Damaged, len(empty.used))
	}
}

func TestRenamedDirectoryFreesItsObjectsAndNoOthers(t *testing.T) {
	t.Parallel()
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	db := coldDB(t, "a", o)
	moveAll(t, db)
	prefix := db.Metrics().Tier.Prefix
	mustClose(t, db)
	check(t, disk.Rename("a", "b"))

	others := []string{prefix + "notes.txt", prefix + "sub/000009-0000000000000001.sst", "x.sst"}
	for _, name := range others {
		check(t, store.Put(t.Context(), name, strings.NewReader("x"), 1))
	}
	db = mustOpen(t, "b", o)
	defer mustClose(t, db)
	rewriteCold(t, db)
	collect(t, db)
	if left := store.names(); fmt.Sprint(left) != fmt.Sprint(others) || len(store.claims()) > 0 {
		t.Errorf("the store has %v and the claims %v", left, store.claims())
	}
}
