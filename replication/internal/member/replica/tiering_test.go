package replica_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/version"
)

// A node that has tiered a partition must be able to start a pull from a second source while its
// object store is unavailable.
func TestPullStartsWhileObjectStoreIsUnavailable(t *testing.T) {
	disk := new(simdisk.Disk)
	r, err := replica.Open("n1", disk, fixture.Placement(3, 3, 0), 1,
		func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		r.Do(&replica.Work{Kind: replica.WorkUpdate, Key: fmt.Appendf(nil, "k%d", i), Blind: true})
	}
	disk.Cold = &simdisk.Tier{Unavailable: true}
	for lower, want := range map[string]error{"": nil, "k": lsm.ErrTierAway} {
		w := replica.HashObjects(0, replica.Selection{}, []byte(lower), replica.FirstHashes, nil)
		if r.Do(w); !errors.Is(w.Result.Err, want) {
			t.Errorf("hashes from %q on: %v", lower, w.Result.Err)
		}
	}
}

// unavailableStore keeps all objects in an unresponsive object store. It fails the test if an
// object is fetched under a partition lock.
type unavailableStore struct {
	*simdisk.Disk
	t *testing.T
	r *replica.Replica
}

func (s unavailableStore) Get(dst, key []byte) ([]byte, error) {
	part, _, isObject := replica.ObjectKey(key)
	if !isObject {
		return s.Disk.Get(dst, key)
	}
	if mu := replica.Inspect(s.r).PartitionLock(part); mu.TryLock() {
		mu.Unlock()
	} else {
		s.t.Errorf("%q is fetched while its partition is locked", key)
	}
	return dst, lsm.ErrTierAway
}

func (s unavailableStore) GetStub(dst, key []byte) ([]byte, bool, error) {
	value, err := s.Get(dst, key)
	return value, false, err
}

func (unavailableStore) TryGet(dst, _ []byte) ([]byte, bool, error) { return dst, false, nil }

// Waiting for the object store must not block the other writes of the partition.
func TestPartitionIsNotLockedForTheObjectStore(t *testing.T) {
	disk, key := new(simdisk.Disk), []byte("k")
	r, err := replica.Open("n1", disk, fixture.Placement(3, 3, 0), 1,
		func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	r.Do(&replica.Work{Kind: replica.WorkUpdate, Key: key, Blind: true, Tombstone: true})
	var b lsm.Batch
	b.Put(replica.ExpiryKey(1, 0, key), nil)
	if err := disk.Apply(&b); err != nil {
		t.Fatal(err)
	}
	replica.Inspect(r).SetStore(unavailableStore{disk, t, r}, true)
	entries := []replica.Entry{{Key: key}}
	page := replica.MergePage(0, replica.StreamStep{}, nil)
	page.Entries = entries
	for _, w := range []*replica.Work{
		{Kind: replica.WorkUpdate, Key: key, Blind: true},
		{Kind: replica.WorkMerge, Key: key},
		page,
		replica.DeleteHints(replica.ObjectHints, 0, entries, nil),
		replica.CheckTombstones(0, entries, nil),
		replica.PurgeTombstones(0, entries, 0, nil),
		replica.ReindexTombstones(0, nil),
		replica.RecoverRecords(entries),
		replica.RepairRecords(0, entries, 0, nil),
		replica.DropRecords(0, nil),
	} {
		if r.Do(w); !errors.Is(w.Result.Err, lsm.ErrTierAway) {
			t.Errorf("%s: %v", w.Name(), w.Result.Err)
		}
	}
	empty := replica.PurgeExpired(replica.NewExpiryCursor(time.Hour.Milliseconds(), false), repair.MaxSweepEntries, nil)
	if r.Do(empty); empty.Result.Err != nil {
		t.Error(empty.Result.Err)
	}
	if _, err := disk.Get(nil, replica.ExpiryKey(1, 0, key)); err != nil {
		t.Errorf("a value that cannot be purged yet has lost its index entry: %v", err)
	}
}
