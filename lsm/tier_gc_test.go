package lsm

import (
	"context"
	"errors"
	"iter"
	"slices"
	"strings"
	"testing"

	"kvd/lsm/internal/manifest"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// rewriteCold replaces every table of a coldDB, so that their objects are no longer needed.
func rewriteCold(t *testing.T, db *DB) {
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

// SSTables keep moving while the store refuses deletions, so the disk does not fill up.
func TestColdTablesMoveWhileDeletionsAreRefused(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	db := coldDB(t, "d", coldOptions(vfs.NewMem(), store))
	defer mustClose(t, db)
	moveAll(t, db)
	rewriteCold(t, db)
	unneeded := store.names()
	retained := unneeded[:len(unneeded)/2]
	store.before = func(method, name string) error {
		if method == "Delete" && slices.Contains(retained, name) {
			return errors.New("the object is under a retention policy")
		}
		return nil
	}
	move := func(days int64) {
		t.Helper()
		if err := db.tiering.moveTables(t.Context(), db.age()+days*seconds(later)); err != nil {
			t.Fatal(err)
		}
		for _, name := range unneeded {
			if slices.Contains(store.names(), name) != slices.Contains(retained, name) {
				t.Errorf("%s: retained %v, in the store %v", name, retained, store.names())
			}
		}
	}
	move(2)
	if cold, all := db.countCold(); cold != all {
		t.Errorf("%d of %d tables have moved", cold, all)
	}
	retained = nil
	move(3)
	checkCold(t, db)
}

// A folder marker is not taken for the object of a clone, which would stop all deletions of old
// objects.
func TestColdFolderMarkerIsNoClone(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	db := coldDB(t, "d", coldOptions(vfs.NewMem(), store))
	defer mustClose(t, db)
	prefix := manifest.ObjectPrefix(db.tiering.owner.Load())
	for _, name := range []string{"", ".keep", "_$folder$", "000077-0000000000000001.sst.part1"} {
		if err := store.Put(t.Context(), prefix+name, strings.NewReader(""), 0); err != nil {
			t.Fatal(err)
		}
	}
	moveAll(t, db)
	if now := db.Metrics().Tier.Prefix; now != prefix {
		t.Errorf("the prefix has changed from %s to %s", prefix, now)
	}
}

// truncatingStore ends each listing, without an error, after its first object.
type truncatingStore struct{ *memoryStore }

func (s truncatingStore) List(ctx context.Context, prefix string) iter.Seq2[tier.Object, error] {
	return func(yield func(tier.Object, error) bool) {
		for o, err := range s.memoryStore.List(ctx, prefix) {
			yield(o, err)
			return
		}
	}
}

// A truncated listing could hide the objects of a clone, so nothing is deleted after one.
func TestColdIncompleteListingDeletesNothing(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	db := coldDB(t, "d", coldOptions(vfs.NewMem(), truncatingStore{store}))
	defer mustClose(t, db)
	moveAll(t, db)
	rewriteCold(t, db)
	before := store.names()
	_ = db.tiering.reconcile(t.Context(), db.age()+2*seconds(later))
	if err := db.RemoveObjects(t.Context()); err == nil || !slices.Equal(store.names(), before) {
		t.Errorf("%d of %d objects are left: %v", len(store.names()), len(before), err)
	}
}
