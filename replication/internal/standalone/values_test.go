package standalone

import (
	"bytes"
	"encoding/hex"
	"errors"
	"reflect"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/version"
)

// openStore returns an empty store in memory that has the object layout.
func openStore(t testing.TB) *Store {
	t.Helper()
	db, err := lsm.Open("data", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	if err := InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	return Open(db, Options{Watch: new(stats.KeyWatch)})
}

// An invalid first pair leaves the engine's batch empty. That must not be mistaken for a transaction
// without writes, which succeeds.
func TestInvalidPairFailsBatchWithVersionedKey(t *testing.T) {
	s := openStore(t)
	pairs := []client.Pair{{Key: make([]byte, kv.MaxKeyBytes+1)}, {Key: []byte("atomic/k")}}
	err := s.PutAll(t.Context(), pairs, client.WriteOptions{})
	if _, ok := errors.AsType[*kv.KeySizeError](err); !ok {
		t.Errorf("PutAll returned %v, want a *kv.KeySizeError", err)
	}
}

// The object formats have the documented bytes, and malformed objects are rejected.
func TestObjectEncoding(t *testing.T) {
	for _, c := range []struct {
		hex    string
		values []version.Sibling
	}{
		{"0076", []version.Sibling{{Value: []byte("v")}}},
		{"01e8070176", []version.Sibling{{Value: []byte("v"), Expires: 1000}}},
		{"0100000001ff", []version.Sibling{{Value: []byte{}}, {Value: []byte{0xff}}}},
	} {
		want, err := hex.DecodeString(c.hex)
		if err != nil {
			t.Fatal(err)
		}
		if got := appendValues(nil, c.values); !bytes.Equal(got, want) {
			t.Errorf("%+v is %x, not %x", c.values, got, want)
		}
		if o, err := decodeValues(want, nil); err != nil || !reflect.DeepEqual(o.Siblings, c.values) {
			t.Errorf("%x is %+v, %v", want, o, err)
		}
	}
	for _, text := range []string{"", "01", "01e807", "01e80702", "0201", "01e807017600"} {
		b, _ := hex.DecodeString(text)
		if o, err := decodeValues(b, nil); err == nil {
			t.Errorf("%s is taken for %+v", text, o)
		}
	}
}

// Two writers have read the same expiry index entry, and the first one moves it. The second one,
// whose value expires in the original minute, must write the entry again, or its value is never
// purged.
func TestConcurrentWritersKeepExpiryIndexEntry(t *testing.T) {
	s := openStore(t)
	db := s.db
	ending := func(at uint64) *version.Object {
		return &version.Object{Siblings: []version.Sibling{{Value: []byte("v"), Expires: at}}}
	}
	old, key := ending(replica.MinuteMillis), []byte("k")
	for _, next := range []*version.Object{old, ending(5 * replica.MinuteMillis), old} {
		var b lsm.Batch
		to := convertingBatch{objectBatch: objectBatch{&b}, conv: &s.conversion, buckets: &s.buckets}
		to.putValues(key, old, next)
		if err := errors.Join(to.err, db.Apply(&b, lsm.NoSync)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := db.Get(replica.ExpiryKey(1, ring.PartitionOf(key), key)); err != nil {
		t.Errorf("the value that ends has no entry: %v", err)
	}
	later := time.Now().UnixMilli()
	if err := s.Sweep(t.Context(), func() int64 { return later }); err != nil || !IsEmpty(db) {
		t.Errorf("something is left: %v", err)
	}
}

// A store whose version record is corrupt rejects a transaction with an error. The transaction never
// begins in that case, so releasing it must not depend on its state.
func TestUpdateFailsIfVersionRecordIsCorrupt(t *testing.T) {
	db := openStore(t).db
	if err := db.Put(replica.RoundKey, []byte{0x80}, lsm.Sync); err != nil {
		t.Fatal(err)
	}
	s := Open(db, Options{Watch: new(stats.KeyWatch)})
	if err := s.Update(t.Context(), func(*Txn) error { return nil }, false); err == nil {
		t.Error("the transaction succeeded")
	}
}
