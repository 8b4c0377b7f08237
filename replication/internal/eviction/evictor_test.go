package eviction

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/cas"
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
}

func newMapStore() *mapStore {
	s := &mapStore{records: map[string]Record{}, afterRead: func(Record) {}}
	s.evictor = New(s, 0)
	s.evictor.tick()
	return s
}

func (*mapStore) Now() time.Time                      { return time.Now() }
func (*mapStore) Caches() ring.CacheBuckets           { return ring.CacheBuckets{"c": {}} }
func (*mapStore) Partitions() []ring.Partition        { return []ring.Partition{0} }
func (*mapStore) Floor(string, ring.Partition) cas.At { return 0 }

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
	for i, c := range txn.Checks {
		r := s.records[string(c.Key)]
		if c.If == wire.IfVersion && c.At != uint64(r.Version) || c.If == wire.IfAbsent && !r.hasExpired(time.Now()) {
			return &wire.CheckError{Index: i}
		}
	}
	for _, w := range txn.Writes {
		delete(s.records, string(w.Key))
	}
	return nil
}

// put writes each key, and lets a second pass.
func (s *mapStore) put(ttl time.Duration, keys ...string) {
	for _, key := range keys {
		s.last++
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
	_, err := s.evictor.evict(t.Context(), b, c, share)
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
