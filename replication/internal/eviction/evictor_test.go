package eviction

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// mapStore is a standalone node with the cache c.
type mapStore struct {
	Store
	evictor *Evictor
	records map[string]Record
	last    cas.At
	// afterRead is called with each record that a scan has read.
	afterRead func(Record)

	// A request makes nextRound the current round.
	round, nextRound uint64
	cache            ring.Cache
	// The disk has the given capacity, and a reserve of a tenth. A record takes diskBytesPerKey.
	capacity, garbage, written int64
	compactions                int
	diskMu                     sync.Mutex // a pass watches the disk while it deletes
}

const diskBytesPerKey = 100 + recordOverhead

func newMapStore() *mapStore {
	s := &mapStore{records: map[string]Record{}, afterRead: func(Record) {}}
	s.evictor = New(s, 0)
	s.evictor.log = slog.New(slog.DiscardHandler)
	s.evictor.tick()
	return s
}

func (*mapStore) Now() time.Time                      { return time.Now() }
func (s *mapStore) Caches() ring.CacheBuckets         { return ring.CacheBuckets{"c": s.cache} }
func (s *mapStore) Round(ring.Partition) uint64       { return s.round }
func (s *mapStore) WrittenBytes() int64               { return s.written }
func (*mapStore) Partitions() []ring.Partition        { return []ring.Partition{0} }
func (*mapStore) Floor(string, ring.Partition) cas.At { return 0 }

func (s *mapStore) ConfirmLeader(context.Context, string, ring.Partition) error {
	s.round = s.nextRound
	return nil
}

func (s *mapStore) DiskBytes([]byte) (int64, error) {
	s.diskMu.Lock()
	defer s.diskMu.Unlock()
	return int64(len(s.records))*diskBytesPerKey + s.garbage, nil
}

func (s *mapStore) Disk() lsm.DiskMetrics {
	used, _ := s.DiskBytes(nil)
	return lsm.DiskMetrics{CapacityBytes: s.capacity, ReserveBytes: s.capacity / 10,
		AvailableBytes: s.capacity*9/10 - used}
}

func (*mapStore) FlushDeletes(context.Context) error { return nil }

func (s *mapStore) Reclaim(context.Context, []byte) error {
	s.diskMu.Lock()
	defer s.diskMu.Unlock()
	s.garbage = 0
	s.compactions++
	return nil
}

func (*mapStore) RaiseFloor(context.Context, string, ring.Partition, cas.At, time.Duration) (_, _ int64, _ error) {
	return 0, 0, errors.ErrUnsupported
}

func (s *mapStore) Records(_ context.Context, _ []byte, _, _ ring.Partition, visit func(Record) error) (err error) {
	for _, r := range s.records {
		s.afterRead(r)
		err = errors.Join(err, visit(r))
	}
	return err
}

func (s *mapStore) Transact(_ context.Context, txn *wire.Txn) error {
	s.diskMu.Lock()
	defer s.diskMu.Unlock()
	for i, c := range txn.Checks {
		r := s.records[string(c.Key)]
		if c.If == wire.IfVersion && c.At != uint64(r.Version) || c.If == wire.IfAbsent && !r.hasExpired(time.Now()) {
			return &wire.CheckError{Index: i}
		}
	}
	for _, w := range txn.Writes {
		delete(s.records, string(w.Key))
		s.garbage += diskBytesPerKey
	}
	return nil
}

// put writes each key, and lets a second pass.
func (s *mapStore) put(ttl time.Duration, keys ...string) {
	for _, key := range keys {
		s.last++
		s.written += diskBytesPerKey
		s.records[key] = Record{Key: []byte(key), Bytes: 100, At: s.last, Version: s.last,
			Expires: time.Now().Add(ttl).UnixMilli()}
		s.evictor.Accepted(0, s.last)
		s.evictor.tick()
		time.Sleep(time.Second)
	}
}

func (s *mapStore) wantAfterPass(t *testing.T, share float64, duringPass func(Record), want ...string) {
	t.Helper()
	b := &bucket{name: "c"}
	c, scanErr := s.evictor.takeCensus(t.Context(), b)
	s.afterRead = duringPass
	_, err := s.evictor.evict(t.Context(), b, c, share, true)
	if got := slices.Sorted(maps.Keys(s.records)); scanErr != nil || err != nil || !slices.Equal(got, want) {
		t.Errorf("%v remain, want %v; %v, %v", got, want, scanErr, err)
	}
}

func TestExpiredAndThenLeastRecentlyUsedKeysAreEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMapStore()
		s.put(time.Hour, "c/read-early", "c/read-late")
		s.evictor.Touch([]byte("c/read-early"))
		s.put(time.Hour, "c/old", "c/new")
		s.evictor.Touch([]byte("c/read-late"))
		s.put(time.Minute, "c/lock")
		s.put(time.Millisecond, "c/expired")
		s.wantAfterPass(t, 0.5, func(Record) {}, "c/lock", "c/new", "c/read-late")
	})
}

func TestKeyThatIsWrittenDuringAPassSurvives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMapStore()
		s.put(time.Hour, "c/a", "c/b", "c/c")
		s.wantAfterPass(t, 1, func(r Record) {
			if string(r.Key) == "c/b" {
				s.put(time.Hour, "c/b")
			}
		}, "c/b")
	})
}

// fill writes new keys, and checks the limits after each.
func (s *mapStore) fill(t *testing.T, keys int) {
	for range keys {
		s.put(time.Hour, fmt.Sprint("c/", uint64(s.last)))
		s.evictor.check(t.Context())
	}
}

// The leader has restarted, which shows only when the partition gets a request.
func TestNewLeaderObservesReadsBeforeItEvicts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMapStore()
		s.cache.Bytes = 100 * 100
		s.fill(t, 85)
		s.nextRound++
		for s.round != s.nextRound {
			s.fill(t, 1)
		}
		s.fill(t, 2)
		s.evictor.Touch([]byte("c/0"))
		s.fill(t, 12)
		_, hasRead := s.records["c/0"]
		if _, hasUnread := s.records["c/1"]; !hasRead || hasUnread {
			t.Errorf("the key that was read remains: %v; the other one: %v", hasRead, hasUnread)
		}
	})
}

func TestLeaderThatKeepsChangingStillEvicts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMapStore()
		s.cache.Bytes = 100 * 100
		for range 200 {
			s.nextRound++
			if s.fill(t, 1); len(s.records) > 120 {
				t.Fatalf("the cache holds %d%% of its size", len(s.records))
			}
		}
	})
}

func TestCompactionIsForcedOnlyIfWritersWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMapStore()
		s.capacity = 200 * diskBytesPerKey
		for s.garbage == 0 {
			s.fill(t, 1)
		}
		kept := len(s.records)
		if s.fill(t, 5); len(s.records) != kept+5 || s.compactions != 0 {
			t.Fatalf("garbage caused %d evictions and %d compactions", kept+5-len(s.records), s.compactions)
		}
		for !s.evictor.IsBehind() && s.compactions == 0 {
			s.fill(t, 1)
		}
		if s.fill(t, 1); s.compactions != 1 || s.evictor.IsBehind() || s.evictor.Status().Problem != "" {
			t.Errorf("after %d compactions, the disk has %+v; %+v", s.compactions, s.Disk(), s.evictor.Status())
		}
	})
}

func TestWritersDoNotWaitForAPassThatHasNothingToEvict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMapStore()
		s.capacity = 200 * diskBytesPerKey
		for i := range 170 {
			s.records[fmt.Sprint("c/", i)] = Record{Bytes: 100, At: 1} // without a TTL
		}
		if s.evictor.check(t.Context()); s.evictor.Status().Problem != tooFewKeys {
			t.Fatalf("the status is %+v", s.evictor.Status())
		}
		time.Sleep(maxRetryPause)
		isDelayed := false
		s.afterRead = func(Record) {
			synctest.Wait()
			isDelayed = isDelayed || s.evictor.IsBehind()
		}
		if s.evictor.check(t.Context()); isDelayed || s.compactions != 2 {
			t.Errorf("writers were delayed: %v; %d compactions", isDelayed, s.compactions)
		}
	})
}

// putCollection writes a collection of 1,100 bytes, and returns the key of its owner record.
func (s *mapStore) putCollection(key string, id CollectionID) (ownerKey string) {
	ownerKey = string(ring.Companion([]byte("c/"), []byte(key), fmt.Appendf(nil, "h%x", id[:])))
	s.put(time.Hour, ownerKey, key)
	for page := range 9 {
		s.put(time.Hour, fmt.Sprint(ownerKey, "p", page))
	}
	root := s.records[key]
	root.RootOf = id
	s.records[key] = root
	return ownerKey
}

func TestCollectionWeighsWithItsPagesUnlessItIsDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMapStore()
		replaced := s.putCollection("c/a", CollectionID{1})
		oldest := s.putCollection("c/a", CollectionID{2})
		s.putCollection("c/b", CollectionID{3})
		s.put(time.Hour, "c/string")
		var reclaimed []string
		s.evictor.reclaim = func(_ context.Context, ownerKey []byte) error {
			reclaimed = append(reclaimed, string(ownerKey))
			return nil
		}
		b := &bucket{name: "c"}
		c, scanErr := s.evictor.takeCensus(t.Context(), b)
		_, err := s.evictor.evict(t.Context(), b, c, 0.4, true)
		if c.bytes != 2300 || !slices.Equal(reclaimed, []string{replaced, oldest}) || errors.Join(scanErr, err) != nil {
			t.Errorf("of %d bytes, %q were reclaimed; %v, %v", c.bytes, reclaimed, scanErr, err)
		}
	})
}

func TestEachPartitionLosesItsOldestKeysAfterARestart(t *testing.T) {
	samples := []sample{{part: 2, at: 1, bytes: 1, written: time.Second}}
	for i := range cas.At(10) {
		samples = append(samples, sample{part: 0, at: 1 + i, bytes: 1}, sample{part: 1, at: 101 + i, bytes: 1})
	}
	if got := choose(samples, 0.28).upTo[:3]; !slices.Equal(got, []cas.At{3, 103, 0}) {
		t.Errorf("the floors are %v", got)
	}
}

func TestRestartedMemberRespectsTheReadsOfOtherLeaders(t *testing.T) {
	if idle := choose([]sample{{at: 1, bytes: 1}}, 1).idle(time.Second); idle < 24*time.Hour {
		t.Errorf("only reads within %v spare a key", idle)
	}
}

func TestTombstonesDoNotTakeThePlaceOfVictims(t *testing.T) {
	samples := []sample{{at: 1, bytes: 100, isTombstone: true}, {at: 2, bytes: 10}, {at: 3, bytes: 10}}
	if got := choose(samples, 0.5).upTo[0]; got != 2 {
		t.Errorf("the floor is %v", got)
	}
}

func TestHistoryKeepsAgesWithinItsSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const writes = 3000
		s := newMapStore()
		for i := range writes {
			s.put(time.Hour, fmt.Sprint("c/", i))
		}
		r := s.evictor.Recency
		for i := range writes {
			got, want := r.now()-r.writtenBy(0, cas.At(i+1), r.now()), time.Duration(writes-i)*time.Second
			if got > want || got < want*9/10 {
				t.Fatalf("a write that is %v old has the age %v", want, got)
			}
		}
		if marks := len(*r.history.Load()); marks != maxMarks {
			t.Errorf("the history has %d marks", marks)
		}
	})
}
