package standalone

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/localtxn"
)

func TestRepeatedKeyIsNotReadForEachUse(t *testing.T) {
	s := openStore(t)
	key, value := []byte("atomic/k"), make([]byte, 4<<20)
	update := func(do func(x *Txn)) {
		t.Helper()
		if err := s.Update(t.Context(), func(x *Txn) error { do(x); return x.Step() }, false); err != nil {
			t.Fatal(err)
		}
	}
	update(func(x *Txn) { x.Put(key, value, 0) })
	if err := s.db.Flush(); err != nil {
		t.Fatal(err)
	}

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	found := 0
	update(func(x *Txn) {
		found = 0
		for range 200 {
			found += int(min(x.Has(key).Version, 1))
		}
		if x.Delete(key); x.Has(key).Version != 0 {
			t.Error("the transaction does not see its own delete")
		}
	})
	runtime.ReadMemStats(&after)
	if size := after.TotalAlloc - before.TotalAlloc; found != 200 || size > 25*uint64(len(value)) {
		t.Errorf("%d of 200 reads have found the key, and allocated %d MiB", found, size>>20)
	}
}

func TestTransactionCannotHoldTheLockForLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t)
		key := []byte("atomic/k")
		for _, operations := range []int{2, 1000} { // a short one survives a pause of the process
			var want error
			if operations > clockInterval {
				want = localtxn.ErrTooSlow
			}
			err := s.Update(t.Context(), func(x *Txn) error {
				time.Sleep(localtxn.MaxLockTime + time.Second)
				for range operations {
					x.Get(key)
				}
				return x.Step()
			}, false)
			if err != want {
				t.Errorf("%d reads: %v, want %v", operations, err, want)
			}
		}
	})
}

func TestReadValuesDoNotKeepOldBuffersAlive(t *testing.T) {
	s := openStore(t)
	key, value := []byte("atomic/k"), make([]byte, 1000)
	if err := s.Update(t.Context(), func(x *Txn) error { x.Put(key, value, 0); return nil }, false); err != nil {
		t.Fatal(err)
	}

	const reads = 30_000
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	err := s.View(time.Now(), func(x *Txn) {
		for range reads {
			x.Get(key)
		}
		if x.Bytes() < reads*len(value) {
			t.Errorf("the transaction counts only %d bytes", x.Bytes())
		}
	})
	runtime.ReadMemStats(&after)
	if size := int(after.TotalAlloc - before.TotalAlloc); err != nil || size > 2*reads*len(value) {
		t.Errorf("%v after %d MiB", err, size>>20)
	}
}
