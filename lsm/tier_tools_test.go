package lsm

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// coldClosed is a closed database all of whose tables are in the store.
func coldClosed(t *testing.T) (*vfs.Mem, *memoryStore, Options) {
	t.Helper()
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	db := coldDB(t, "d", o)
	moveAll(t, db)
	mustClose(t, db)
	return disk, store, o
}

// The offline tools work without the object store and report what they could not check.
func TestColdDirectoryIsInspected(t *testing.T) {
	disk, _, _ := coldClosed(t)
	v, err := Verify(disk, "d", nil)
	if err != nil || len(v.Damages) > 0 || v.Remote < 5 || v.Tables != 0 {
		t.Errorf("%+v, %v", v, err)
	}
	l, err := InspectLayout(disk, "d")
	if err != nil {
		t.Fatal(err)
	}
	found := func(Place) error { return errors.New("found") }
	if err := l.Find(disk, coldKey(1), found); err != nil {
		t.Errorf("a key that is not there: %v", err)
	}
	if err := l.Find(disk, coldKey(2), found); err == nil || !strings.Contains(err.Error(), "object store") {
		t.Errorf("a key whose value is elsewhere: %v", err)
	}
	if err := disk.FlipByte(l.TableName(l.Tables[0]), 300, 1); err != nil {
		t.Fatal(err)
	}
	if v, err = Verify(disk, "d", nil); err != nil || len(v.Damages) != 1 {
		t.Errorf("damage in a tail: %+v, %v", v, err)
	}
}

func TestColdTablesAreSalvaged(t *testing.T) {
	disk, store, o := coldClosed(t)
	report, err := Salvage(t.Context(), disk, "d", "without", SalvageOptions{})
	if err != nil || report.Keys != 0 || len(report.Losses) < 5 ||
		!strings.Contains(report.Losses[0].Reason, "object store") {
		t.Errorf("without the store: %+v, %v", report, err)
	}
	report, err = Salvage(t.Context(), disk, "d", "with", SalvageOptions{New: o})
	if err != nil || report.Keys != 2000 || len(report.Losses) > 0 {
		t.Fatalf("with the store: %+v, %v", report, err)
	}
	db := mustOpen(t, "with", Options{FS: disk}) // it needs none
	checkCold(t, db)
	mustClose(t, db)
	store.before = func(string, string) error { return tier.ErrAway }
	if _, err = Salvage(t.Context(), disk, "d", "away", SalvageOptions{New: o}); !errors.Is(err, ErrTierAway) {
		t.Errorf("the store is away: %v", err)
	}
	// Nothing says where the data is: each table is a loss, not passed over.
	l, err := InspectLayout(disk, "d")
	if err != nil {
		t.Fatal(err)
	}
	if err := disk.Remove(l.Manifest); err != nil {
		t.Fatal(err)
	}
	report, err = Salvage(t.Context(), disk, "d", "blind", SalvageOptions{New: o})
	if err != nil && !errors.Is(err, ErrNothingSalvaged) || len(report.Losses) < len(l.Tables) {
		t.Errorf("without a manifest: %d losses of %d tables, %v", len(report.Losses), len(l.Tables), err)
	}
}

// A scrub reads only the local files, and downloads nothing except a replacement for a corrupt
// tail.
func TestColdTablesAreScrubbed(t *testing.T) {
	disk, store, o := coldClosed(t)
	o.CacheBytes = -1
	db := mustOpen(t, "d", o)
	defer mustClose(t, db)
	store.count()
	report, err := db.Scrub(t.Context())
	if err != nil || report.Found > 0 || store.count() > 0 {
		t.Errorf("%+v, %v", report, err)
	}
	tables := db.state.Load().version.tables[db.state.Load().version.levels.Bottom()]
	if err := disk.FlipByte(tables[0].name, 300, 1); err != nil {
		t.Fatal(err)
	}
	if report, err = db.Scrub(t.Context()); err != nil || report.Found != 1 || report.Healed != 1 {
		t.Errorf("a damaged tail: %+v, %v", report, err)
	}
	checkCold(t, db)
	// Of one object that is gone the disk has kept all, of the other nothing.
	db.tiering.cache.Drop(tables[1].meta.Object)
	for _, lost := range tables[:2] {
		if err := store.Delete(t.Context(), lost.remote.object); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.tiering.reconcile(t.Context(), db.age()); err != nil {
		t.Fatal(err)
	}
	awaitMetrics(t, db, "one is healed, the other not", func(m Metrics) bool {
		return m.Damaged == 1 && m.Scrub.Healed == 2 && m.Scrub.Damages > 2
	})
	if _, err = db.Get(tables[0].meta.Smallest.User); err != nil {
		t.Errorf("a key of the object that was healed: %v", err)
	}
	_, err = db.Get(tables[1].meta.Smallest.User)
	if _, ok := errors.AsType[*CorruptError](err); !ok {
		t.Errorf("a key of the lost object: %v", err)
	}
}

// While the store is unavailable, reads of remote SSTables fail with a distinct error. Other reads
// succeed, and writes to cold keys are neither rejected nor throttled.
func TestColdStoreUnavailable(t *testing.T) {
	testform.Slow(t)
	_, store, o := coldClosed(t)
	o.MemtableBytes = 1 // as small as they are
	unreachable := true
	store.before = func(method, _ string) error {
		if unreachable {
			return fmt.Errorf("%w: %s", tier.ErrAway, method)
		}
		return nil
	}
	db := mustOpen(t, "d", o)
	if _, err := db.Get(coldKey(2)); !errors.Is(err, ErrTierAway) {
		t.Errorf("a cold key: %v", err)
	}
	if _, err := db.Get(coldKey(1)); !errors.Is(err, ErrNotFound) {
		t.Errorf("a key that is not there: %v", err)
	}
	if err := db.Compact(context.Background(), nil, nil); err != nil {
		t.Errorf("nothing to compact: %v", err)
	}
	for round := range 10 {
		for i := range 500 {
			if err := db.Put(coldKey(8*i), coldValue(8*i), NoSync); err != nil {
				t.Fatal(round, err)
			}
			if i%50 == 0 {
				awaitMerges(db) // what is left then waits for the store, not for a processor
			}
		}
	}
	if m := db.Metrics(); m.PaceTime > 0 || m.Damaged > 0 {
		t.Errorf("writers waited %v for compactions that wait for the store; %d damaged", m.PaceTime, m.Damaged)
	}
	mustClose(t, db)
	unreachable = false
	db = mustOpen(t, "d", o)
	checkCold(t, db)
	mustClose(t, db)
}

// If a server stores transfer framing as data and reports success, the SSTable stays local.
func TestColdUploadIsNotTrusted(t *testing.T) {
	for name, spoil := range map[string]func([]byte) []byte{
		"shorter": func(data []byte) []byte { return data[:len(data)-1] },
		"longer":  func(data []byte) []byte { return append([]byte("10000;signature"), data...) },
		"shifted": func(data []byte) []byte { return append([]byte("x"), data[:len(data)-1]...) },
	} {
		t.Run(name, func(t *testing.T) {
			store, disk := newMemoryStore(t), vfs.NewMem()
			db := coldDB(t, "d", coldOptions(disk, store))
			store.before = func(method, object string) error {
				if method == "Size" { // the first look at what was written
					store.mu.Lock()
					defer store.mu.Unlock()
					if o := store.objects[object]; len(o.data) > 100 {
						o.data = spoil(append([]byte(nil), o.data...))
						store.objects[object] = o
					}
				}
				return nil
			}
			if err := db.tiering.moveTables(t.Context(), db.age()+seconds(later)); !errors.Is(err, errUpload) {
				t.Errorf("the move ended with %v", err)
			}
			if cold, _ := db.countCold(); cold > 0 {
				t.Errorf("%d tables count on a bad copy", cold)
			}
			checkCold(t, db)
			mustClose(t, db)
		})
	}
}
