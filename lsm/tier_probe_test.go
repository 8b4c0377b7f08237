package lsm

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

// The metrics report a store that is missing at the start without any read, and one that fails
// later after the first read. A healthy store gets no periodic requests.
func TestMissingStoreIsNoticed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isDown atomic.Bool
		store := newMemoryStore(t)
		store.before = func(string, string) error {
			if isDown.Load() {
				return errors.New("connection refused")
			}
			return nil
		}
		fsys := vfs.NewMem()
		db := coldDB(t, "db", coldOptions(fsys, store))
		defer func() { mustClose(t, db) }()
		moveAll(t, db)
		expect := func(when string, after time.Duration, isUnavailable bool) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if m := db.Metrics(); m.Tier.IsAway != isUnavailable || m.Damaged != 0 {
				t.Errorf("%s: IsAway is %v, with %d corrupt SSTables", when, m.Tier.IsAway, m.Damaged)
			}
		}
		reopen := func(s *memoryStore) {
			t.Helper()
			mustClose(t, db)
			db = mustOpen(t, "db", coldOptions(fsys, s))
		}
		reopen(newMemoryStore(t))
		expect("an empty store", 0, true)

		isDown.Store(true)
		reopen(store)
		expect("an unreachable store", 0, true)
		isDown.Store(false)
		expect("after its return", storeProbeInterval, false)
		requests := db.Metrics().Tier.Requests
		expect("while idle", 10*storeProbeInterval, false)
		if more := db.Metrics().Tier.Requests - requests; more != 0 {
			t.Errorf("an idle database sent %d requests", more)
		}

		isDown.Store(true)
		if _, err := db.Get(coldKey(1000)); !errors.Is(err, ErrTierAway) {
			t.Errorf("a read during the outage: %v", err)
		}
		expect("after a failed read", storeProbeInterval, true)
	})
}

// A periodic check would wake an idle database, and would probe in its own rhythm. Instead, the
// failure itself starts the timer.
func TestIdleDatabaseDoesNotPollForStoreFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isDown atomic.Bool
		store := newMemoryStore(t)
		store.before = func(string, string) error {
			if isDown.Load() {
				return errors.New("connection refused")
			}
			return nil
		}
		fsys := vfs.NewMem()
		db := coldDB(t, "db", coldOptions(fsys, store))
		moveAll(t, db)
		mustClose(t, db)
		db = mustOpen(t, "db", coldOptions(fsys, store))
		defer mustClose(t, db)
		time.Sleep(storeProbeInterval * 3 / 2)

		isDown.Store(true)
		if _, err := db.Get(coldKey(1000)); !errors.Is(err, ErrTierAway) {
			t.Fatalf("a read during the outage: %v", err)
		}
		requests := db.Metrics().Tier.Requests
		for want := range uint64(3) {
			time.Sleep(storeProbeInterval - time.Millisecond)
			if probes := db.Metrics().Tier.Requests - requests; probes != want {
				t.Fatalf("%d probes since the failure, want %d", probes, want)
			}
			time.Sleep(time.Millisecond)
		}
	})
}

// A store that refuses requests is reported even if no SSTable has moved yet. The report ends soon
// after the failure, because scripts wait for that.
func TestRefusingStoreIsReported(t *testing.T) {
	for name, c := range map[string]struct {
		refused  string // a prefix of the names of the methods
		duration time.Duration
	}{
		"a mistyped bucket": {"", 0},
		"a long outage":     {"", 3 * time.Hour},
		"one failed upload": {"Put", maxCheckInterval},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var isRepaired atomic.Bool
				store := newMemoryStore(t)
				store.before = func(method, _ string) error {
					if !isRepaired.Load() && strings.HasPrefix(method, c.refused) {
						return errors.New("access denied")
					}
					return nil
				}
				db := mustOpen(t, "db", Options{FS: vfs.NewMem(), Tier: Tier{Store: store}})
				defer mustClose(t, db)
				after := func(d time.Duration) TierMetrics {
					time.Sleep(d)
					synctest.Wait()
					return db.Metrics().Tier
				}
				if m := after(c.duration); !strings.Contains(m.Error, "access denied") || m.Errors == 0 || m.IsAway {
					t.Errorf("during the failure: %+v", m)
				}
				isRepaired.Store(true)
				if m := after(storeProbeInterval); m.Error != "" {
					t.Errorf("after the failure: %+v", m)
				}
			})
		})
	}
}

// A program that opens the database briefly must not leave an object behind on every run.
func TestOpenOnlyReadsFromTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newMemoryStore(t)
		db := mustOpen(t, "db", Options{FS: vfs.NewMem(), Tier: Tier{Store: store}})
		time.Sleep(time.Minute)
		m := db.Metrics().Tier
		mustClose(t, db)
		if m.Error != "" || m.Requests > 1 || len(store.objects) > 0 {
			t.Errorf("%d objects, %+v", len(store.objects), m)
		}
	})
}

func TestOpenDoesNotWaitForAStoreThatHoldsNoData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, responds := newMemoryStore(t), make(chan struct{})
		defer close(responds)
		store.before = func(string, string) error { <-responds; return nil }
		began := time.Now()
		mustClose(t, mustOpen(t, "db", Options{FS: vfs.NewMem(), Tier: Tier{Store: store}}))
		if took := time.Since(began); took >= firstProbeWait {
			t.Errorf("Open and Close took %v", took)
		}
	})
}
