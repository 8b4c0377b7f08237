package replica_test

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// countingStore counts reads and iterators.
type countingStore struct {
	replica.Store
	reads, walks int
}

func (c *countingStore) Get(dst, key []byte) ([]byte, error) {
	c.reads++
	return c.Store.Get(dst, key)
}

func (c *countingStore) Iter(lower, upper []byte) replica.StoreIter {
	c.walks++
	return &countingIter{c.Store.Iter(lower, upper), c}
}

type countingIter struct {
	replica.StoreIter
	c *countingStore
}

func (it *countingIter) Next() bool {
	it.c.reads++
	return it.StoreIter.Next()
}

// Purging reads only the expired values, however many values have no TTL or expire later.
func TestExpirySweepReadsOnlyExpiredValues(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	const live, expired = 4000, 100
	store := &countingStore{Store: new(simdisk.Disk)}
	r, err := replica.Open("n1", store, fixture.Placement(3, 3, 0), 1, func([]byte) version.Policy { return 0 })
	if err != nil {
		t.Fatal(err)
	}
	write := func(i int, expires uint64) {
		key := fmt.Appendf(nil, "k%d", i)
		w := &replica.Work{Kind: replica.WorkUpdate, Part: ring.PartitionOf(key), Key: key, Value: []byte("v"),
			Blind:   true,
			Expires: expires, WallMillis: fixture.WallMillis}
		if r.Do(w); w.Result.Err != nil {
			t.Fatal(w.Result.Err)
		}
	}
	now := uint64(fixture.WallMillis)
	for i := range live {
		write(i, uint64(i%2)*(now+uint64(time.Hour.Milliseconds())))
	}
	for i := range expired {
		write(live+i, now+1000)
	}
	write(live, 0) // overwrites one of the expired values
	store.reads, store.walks = 0, 0
	due := replica.NewExpiryCursor(fixture.WallMillis+2*replica.MinuteMillis, false)
	w := replica.PurgeExpired(due, 8, nil)
	for emptied := 0; !due.IsDone() || emptied != expired-1; emptied += len(w.Result.Entries) {
		if r.Do(w); w.Result.Err != nil || len(w.Result.Entries) == 0 {
			t.Fatalf("%d purged, %v", emptied, w.Result.Err)
		}
	}
	if maximum := 2*expired + 1; store.reads > maximum {
		t.Errorf("%d reads for %d expired values", store.reads, expired)
	}
	if store.walks != 1 { // the engine sorts its latest writes for each iterator
		t.Errorf("the index was read in %d parts", store.walks)
	}
	store.reads = 0
	due = replica.NewExpiryCursor(fixture.WallMillis+2*replica.MinuteMillis, false)
	if r.Do(replica.PurgeExpired(due, repair.MaxSweepEntries, nil)); store.reads > 1 {
		t.Errorf("%d reads when nothing has expired", store.reads)
	}
}

// cutStore fails iteration from the key at onward.
type cutStore struct {
	replica.Store
	at []byte
}

type cutIter struct{ replica.StoreIter }

var errCut = errors.New("corrupt")

func (c cutStore) Iter(lower, upper []byte) replica.StoreIter {
	if bytes.Compare(upper, c.at) <= 0 {
		return c.Store.Iter(lower, upper)
	}
	return cutIter{c.Store.Iter(lower, c.at)}
}

func (c cutIter) Close() error { return errors.Join(c.StoreIter.Close(), errCut) }

// If the expiry index is corrupt, the values before the corruption are still purged.
func TestExpirySweepPurgesUpToCorruption(t *testing.T) {
	const minute, values = 1, 100
	store := cutStore{new(simdisk.Disk), replica.ExpiryKey(minute, ring.Partitions/2, nil)}
	r, err := replica.Open("n1", store, fixture.Placement(3, 3, 0), 1, func([]byte) version.Policy { return 0 })
	if err != nil {
		t.Fatal(err)
	}
	whole := 0
	for i := range values {
		key := fmt.Appendf(nil, "k%d", i)
		fixture.PutUntil(t, r, i, key, []byte("v"), minute)
		if ring.PartitionOf(key) < ring.Partitions/2 {
			whole++
		}
	}
	emptied := 0
	due := replica.NewExpiryCursor(fixture.WallMillis, false)
	for w := replica.PurgeExpired(due, 8, nil); w.Result.Err == nil; {
		r.Do(w)
		emptied += len(w.Result.Entries)
		if err = w.Result.Err; due.IsDone() {
			break
		}
	}
	if emptied != whole || !errors.Is(err, errCut) {
		t.Errorf("%d of %d reachable values were purged, %v", emptied, whole, err)
	}
}

// silentStore keeps all objects but one in an unresponsive object store.
type silentStore struct {
	replica.Store
	here      []byte
	requested int
}

func (s *silentStore) TryGet(dst, key []byte) ([]byte, bool, error) {
	if !bytes.HasSuffix(key, s.here) {
		return dst, false, nil
	}
	value, err := s.Store.Get(dst, key)
	return value, true, err
}

func (s *silentStore) Get(dst, key []byte) ([]byte, error) {
	if !bytes.HasSuffix(key, s.here) {
		s.requested++
		return dst, lsm.ErrTierAway
	}
	return s.Store.Get(dst, key)
}

// A sweep tries an unresponsive object store only once. Otherwise each tiered value would delay all
// others by a request timeout.
func TestExpirySweepTriesUnresponsiveObjectStoreOnce(t *testing.T) {
	store := &silentStore{Store: new(simdisk.Disk)}
	r, err := replica.Open("n1", store, fixture.Placement(3, 3, 0), 1, func([]byte) version.Policy { return 0 })
	if err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		fixture.PutUntil(t, r, i, fmt.Appendf(nil, "k%02d", i), []byte("v"), 1)
	}
	replica.Inspect(r).SetStore(store, true)
	store.here = []byte("k07")
	emptied := 0
	due := replica.NewExpiryCursor(fixture.WallMillis, false)
	for w := replica.PurgeExpired(due, 8, nil); !due.IsDone(); {
		if r.Do(w); w.Result.Err != nil {
			t.Fatal(w.Result.Err)
		}
		emptied += len(w.Result.Entries)
	}
	it, left := store.Iter([]byte{replica.ExpiryPrefix}, []byte{replica.ExpiryPrefix + 1}), 0
	for it.Next() {
		left++
	}
	if err := it.Close(); err != nil || emptied != 1 || left != 19 || store.requested != 1 {
		t.Errorf("%d values were purged and %d remain, after %d requests, %v", emptied, left, store.requested, err)
	}
}
