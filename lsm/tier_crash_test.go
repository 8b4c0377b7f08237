package lsm

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// clone returns the store as it is now, for a database after a crash.
func (s *memoryStore) clone() *memoryStore {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &memoryStore{t: s.t, objects: maps.Clone(s.objects), used: maps.Clone(s.used)}
}

// coldImage is a disk and an object store at the moment of a crash.
type coldImage struct {
	at    string
	disk  *vfs.Mem
	store *memoryStore
}

// The power fails before every disk operation and every store request while SSTables are split,
// moved out, replaced and moved back, and while objects are deleted. All pairs must survive, also
// after further moves, and no object may leak.
func TestColdCrashAnywhere(t *testing.T) {
	testform.Slow(t)
	const pairs = 120
	modes := []vfs.CrashMode{vfs.KeepAll, vfs.KeepNone, vfs.Random}
	for _, mode := range modes {
		t.Run(mode.String(), func(t *testing.T) {
			disk, store := newCrashDisk(mode == vfs.Random), newMemoryStore(t)
			r := rand.New(rand.NewPCG(uint64(mode), 3))
			var mu sync.Mutex
			var images []coldImage
			var phase string
			snap := func(what string) {
				mu.Lock()
				defer mu.Unlock()
				if phase != "" {
					at := fmt.Sprintf("%s, %d: before %s", phase, len(images), what)
					images = append(images, coldImage{at, disk.Crash(r, mode), store.clone()})
				}
			}
			fault := vfs.NewFault(disk, func(o vfs.Op) error {
				if o.Kind.Writes() {
					snap(o.String())
				}
				return nil
			})
			store.before = func(method, name string) error {
				snap(method + " " + name)
				return nil
			}
			o := coldOptions(fault, store)
			o.Compaction.TableBytes, o.Tier.Stub = 16<<10, firstBytes
			db := mustOpen(t, "d", o)
			put := func() {
				for i := range pairs {
					if err := db.Put(coldKey(i), coldValue(i), NoSync); err != nil {
						t.Fatal(err)
					}
				}
				if err := db.Compact(t.Context(), nil, nil); err != nil {
					t.Fatal(err)
				}
			}
			put()
			during := func(name string, do func()) {
				mu.Lock()
				phase = name
				mu.Unlock()
				do()
				mu.Lock()
				phase = ""
				mu.Unlock()
			}
			during("being cut", func() {
				db.Hooks().MarkCold(coldKey(pairs/3), coldKey(pairs/2), 0)
				db.tiering.compactMarked(t.Context())
			})
			during("moving out", func() { moveAll(t, db) })
			during("coming back", func() {
				for i := range pairs / 4 {
					if _, err := db.Get(coldKey(i)); err != nil {
						t.Fatal(err)
					}
				}
				if err := db.tiering.moveTables(t.Context(), db.age()); err != nil {
					t.Fatal(err)
				}
			})
			if db.tiering.movedBack.Load() == 0 {
				t.Error("nothing came back")
			}
			during("being replaced", put)
			awaitUnread(t, db)
			during("being deleted", func() {
				if err := db.tiering.reconcile(t.Context(), db.age()+seconds(later/3)); err != nil {
					t.Fatal(err)
				}
			})
			mustClose(t, db)
			if len(store.names()) > 0 {
				t.Errorf("%d objects are left", len(store.names()))
			}
			step := max(len(images)/40, 1)
			for i := r.IntN(step); i < len(images); i += step {
				images[i].check(t, pairs)
			}
		})
	}
}

// awaitUnread waits until no reader uses cold tables that were replaced.
func awaitUnread(t *testing.T, db *DB) {
	t.Helper()
	awaitMetrics(t, db, "nobody reads the old tables", func(Metrics) bool {
		db.mu.Lock()
		defer db.mu.Unlock()
		return len(db.tiering.stillOpen) == 0
	})
}

func (c *coldImage) check(t *testing.T, pairs int) {
	t.Helper()
	o := coldOptions(c.disk, c.store)
	o.Compaction.TableBytes, o.Tier.Stub = 16<<10, firstBytes
	db, err := Open("d", o)
	if err != nil {
		t.Errorf("%s: %v", c.at, err)
		return
	}
	defer db.Close()
	if err := db.Compact(t.Context(), nil, nil); err != nil { // else it may happen at any moment
		t.Errorf("%s: %v", c.at, err)
	}
	for _, moment := range []time.Duration{0, later, 2 * later, 3 * later} {
		if moment > 0 {
			if err := db.tiering.moveTables(t.Context(), db.age()+seconds(moment)); err != nil {
				t.Errorf("%s: %v", c.at, err)
			}
		}
		n, it := 0, db.NewIter(IterOptions{})
		for key, value := range it.All() {
			if string(key) != string(coldKey(n)) || string(value) != string(coldValue(n)) {
				t.Errorf("%s: pair %d is %s", c.at, n, key)
				break
			}
			n++
		}
		if err := it.Close(); err != nil || n != pairs {
			t.Errorf("%s: %d pairs, %v", c.at, n, err)
			return
		}
		for i := 0; i < pairs; i += 10 {
			if got, _, err := db.Hooks().GetStub(nil, coldKey(i)); len(got) < 4 || !bytes.HasPrefix(coldValue(i), got) {
				t.Errorf("%s: the stub of pair %d is %x: %v", c.at, i, got, err)
			}
		}
	}
	for i := range 2 { // what the reads above had come back may move again
		awaitUnread(t, db)
		if err := db.tiering.moveTables(t.Context(), db.age()+seconds(time.Duration(4+i)*later)); err != nil {
			t.Errorf("%s: %v", c.at, err)
		}
	}
	if cold, _ := db.countCold(); cold != len(c.store.names()) {
		t.Errorf("%s: %d objects for %d tables", c.at, len(c.store.names()), cold)
	}
	if err := db.Check(); err != nil {
		t.Errorf("%s: %v", c.at, err)
	}
}

// Random writes, deletions, reads, scans, restarts, marks and moves give the same results as a map,
// while the store fails, is slow or stores only half of an object.
func TestColdHistories(t *testing.T) {
	testform.Slow(t)
	moved := 0
	for seed := range uint64(8) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 11))
			disk, store := vfs.NewMem(), newMemoryStore(t)
			var mu sync.Mutex
			luck := rand.New(rand.NewPCG(seed, 13))
			fails := 0
			store.before = func(string, string) error {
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
			o := coldOptions(disk, store)
			o.Compaction.TableBytes = 4 << 10
			o.Tier.CacheBytes = 1 // as little as there may be
			db := mustOpen(t, "d", o)
			model := map[string]string{}
			get := func(i int) {
				got, err := db.Get(coldKey(i))
				want, ok := model[string(coldKey(i))]
				if errors.Is(err, ErrTierAway) {
					return
				}
				if ok && string(got) != want || !ok && !errors.Is(err, ErrNotFound) || ok && err != nil {
					t.Fatalf("key %d: %d bytes, %v; in the model %v", i, len(got), err, ok)
				}
			}
			now := db.age()
			for range 400 {
				i := r.IntN(300)
				switch r.IntN(20) {
				case 0:
					if err := db.Delete(coldKey(i), NoSync); err != nil {
						t.Fatal(err)
					}
					delete(model, string(coldKey(i)))
				case 11:
					if err := db.DeleteRange(coldKey(i), coldKey(i+9), NoSync); err != nil {
						t.Fatal(err)
					}
					for j := range 9 {
						delete(model, string(coldKey(i+j)))
					}
				case 1:
					if err := db.Compact(t.Context(), nil, nil); err != nil && !errors.Is(err, ErrTierAway) {
						t.Fatal(err)
					}
				case 2, 3:
					now += seconds(later / 2)
					if err := db.tiering.moveTables(t.Context(), now); err != nil && !errors.Is(err, ErrTierAway) {
						t.Fatal(err)
					}
				case 12:
					db.Hooks().MarkCold(coldKey(i), coldKey(i+r.IntN(60)), 0)
				case 13:
					db.tiering.compactMarked(t.Context())
				case 4:
					setFails(r.IntN(3) * 20)
				case 5:
					setFails(0)
					mustClose(t, db)
					db = mustOpen(t, "d", o)
				case 6, 7, 8, 9:
					get(i)
				case 10:
					setFails(0)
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
				default:
					for range 10 {
						i, value := r.IntN(300), coldValue(r.IntN(1 << 30))[:r.IntN(300)]
						if err := db.Put(coldKey(i), value, NoSync); err != nil {
							t.Fatal(err)
						}
						model[string(coldKey(i))] = string(value)
					}
				}
			}
			setFails(0)
			for i := range 300 {
				get(i)
			}
			if err := db.Check(); err != nil {
				t.Error(err)
			}
			if db.Metrics().Damaged > 0 {
				t.Error(db.Metrics().DamagedFiles)
			}
			moved += len(store.used)
			mustClose(t, db)
		})
	}
	if moved < 20 {
		t.Errorf("%d tables have moved: not a test", moved)
	}
}
