package node_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/replication/localtxn"
	. "kvd/replication/node"
)

func account(i int) []byte { return fmt.Appendf(nil, "atomic/account/%d", i) }

// Concurrent transfers between accounts preserve the total, even when the accounts have to be read
// from disk.
func TestTxnsAreIsolated(t *testing.T) {
	const accounts, each = 20, 100
	for _, cache := range []int64{-1, 1 << 20} {
		db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20, CacheBytes: cache})
		if err := errors.Join(err, InitStandalone(db)); err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		node := New(db, Options{})
		err = node.Update(t.Context(), func(txn localtxn.Txn) error {
			for i := range accounts {
				txn.Put(account(i), strconv.AppendInt(nil, each, 10), 0)
			}
			return nil
		})
		if err := errors.Join(err, db.Flush()); err != nil {
			t.Fatal(err)
		}
		sum := func(txn localtxn.Txn) (all int) {
			for i := range accounts {
				n, _ := strconv.Atoi(string(txn.Get(account(i)).Value))
				all += n
			}
			return all
		}
		var wg sync.WaitGroup
		for seed := range uint64(4) {
			wg.Go(func() {
				chance := rand.New(rand.NewPCG(seed, 1))
				for range 50 {
					from, to := account(chance.IntN(accounts)), account(chance.IntN(accounts))
					err := node.Update(t.Context(), func(txn localtxn.Txn) error {
						for key, by := range map[string]int{string(from): -1, string(to): 1} {
							if string(from) == string(to) {
								break
							}
							n, err := strconv.Atoi(string(txn.Get([]byte(key)).Value))
							if err != nil {
								return err
							}
							txn.Put([]byte(key), strconv.AppendInt(nil, int64(n+by), 10), 0)
						}
						return nil
					})
					seen := 0
					err = errors.Join(err, node.Update(t.Context(), func(txn localtxn.Txn) error {
						seen = sum(txn)
						return nil
					}))
					if err != nil || seen != accounts*each {
						t.Errorf("%v, the total is %d, want %d", err, seen, accounts*each)
					}
				}
			})
		}
		wg.Wait()
	}
}

// A transaction reads its own writes, and the writes of a failed step are discarded.
func TestTxnSteps(t *testing.T) {
	_, node, _ := testnode.New(t)
	a, b := []byte("atomic/a"), []byte("atomic/b")
	for _, many := range []int{0, 100} { // there is an index for many writes
		end := time.Now().Add(time.Hour).UnixMilli()
		err := node.Update(t.Context(), func(txn localtxn.Txn) error {
			for i := range many {
				txn.Put(account(i), nil, 0)
			}
			txn.Put(a, []byte("1"), end)
			if h := txn.Get(a); string(h.Value) != "1" || h.Expires != end || h.Version == 0 {
				t.Errorf("its own write reads as %+v", h)
			}
			if err := txn.Step(); err != nil {
				t.Error(err)
			}
			txn.Put(a, []byte("2"), 0)
			txn.Put(b, make([]byte, kv.MaxValueBytes+1), 0)
			if _, ok := errors.AsType[*kv.ValueSizeError](txn.Step()); !ok {
				t.Error("an oversized value was accepted")
			}
			if h := txn.Get(a); string(h.Value) != "1" {
				t.Errorf("a step that has failed leaves %+v", h)
			}
			txn.Put(b, []byte("3"), 0)
			txn.Delete(b)
			return txn.Step()
		})
		var first, gone localtxn.Held
		err = errors.Join(err, node.View(func(txn localtxn.Txn) { first, gone = txn.Get(a), txn.Get(b) }))
		if err != nil || string(first.Value) != "1" || first.Expires != end || gone.Version != 0 {
			t.Errorf("%v: %+v, %+v", err, first, gone)
		}
	}
	refused := errors.New("refused")
	err := node.Update(t.Context(), func(txn localtxn.Txn) error {
		txn.Delete(a)
		return refused
	})
	if err != refused {
		t.Errorf("%v, want the error of the txn", err)
	}
	if err := node.View(func(txn localtxn.Txn) {
		if txn.Get(a).Version == 0 {
			t.Error("a txn that was refused has written")
		}
	}); err != nil {
		t.Error(err)
	}
}

// What a transaction has written, and what it has read of other writes, survives a power failure.
func TestTxnResultsAreDurable(t *testing.T) {
	mem := vfs.NewMem()
	db, err := lsm.Open("/db", lsm.Options{FS: mem})
	if err := errors.Join(err, InitStandalone(db)); err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	node := New(db, Options{})
	own, others := []byte("atomic/own"), []byte("atomic/others")
	left := func(key []byte) (h localtxn.Held) {
		after, err := lsm.Open("/db", lsm.Options{FS: mem.Crash(nil, vfs.KeepNone)})
		if err != nil {
			t.Fatal(err)
		}
		defer after.Close()
		if err := New(after, Options{}).View(func(txn localtxn.Txn) { h = txn.Get(key) }); err != nil {
			t.Fatal(err)
		}
		return h
	}
	err = node.Update(t.Context(), func(txn localtxn.Txn) error {
		txn.Put(own, []byte("v"), 0)
		return nil
	})
	if h := left(own); err != nil || string(h.Value) != "v" {
		t.Errorf("%v; after a power cut there is %+v", err, h)
	}
	var b lsm.Batch
	b.Put(others, []byte("v"))
	err = node.Store().Apply(&b, lsm.NoSync)
	if h := left(others); err != nil || h.Version != 0 {
		t.Fatalf("%v; the unsynced write already survives a crash: %+v", err, h)
	}
	err = node.View(func(txn localtxn.Txn) { txn.Get(others) })
	if h := left(others); err != nil || string(h.Value) != "v" {
		t.Errorf("%v; what was read is %+v after a power cut", err, h)
	}
}

// The memory of a transaction is bounded, however often it reads or writes.
func TestTxnIsBounded(t *testing.T) {
	testform.Slow(t)
	_, node, _ := testnode.New(t)
	key, large := []byte("atomic/large"), make([]byte, 4<<20)
	err := node.Update(t.Context(), func(txn localtxn.Txn) error {
		for range 20 {
			txn.Put(key, large, 0)
		}
		if _, ok := errors.AsType[*kv.BatchSizeError](txn.Step()); !ok {
			t.Error("the writes of a step are not limited")
		}
		txn.Put(key, large, 0)
		return txn.Step()
	})
	err = errors.Join(err, node.View(func(txn localtxn.Txn) {
		for range 100 {
			if txn.Has(key).Version == 0 {
				t.Error("the key is missing")
			}
		}
		if txn.Bytes() > 0 {
			t.Errorf("%d bytes of memory to see that a key is there", txn.Bytes())
		}
		for range 100 {
			txn.Get(key)
		}
		if _, ok := errors.AsType[*kv.BatchSizeError](txn.Step()); !ok || txn.Bytes() > kv.MaxBatchBytes {
			t.Errorf("a step has read %d bytes", txn.Bytes())
		}
	}))
	if err != nil {
		t.Error(err)
	}
}

// A step of UpdateShared fails instead of waiting for the disk, and TryView returns no data that a
// power failure could undo.
func TestNonBlockingTxnsDoNotWait(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), CacheBytes: -1})
	if err := errors.Join(err, InitStandalone(db)); err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	node := New(db, Options{})
	cold, large, warm, young := []byte("atomic/cold"), []byte("atomic/large"), []byte("atomic/warm"),
		[]byte("atomic/young")
	put := func(key, value []byte) error {
		return node.Update(t.Context(), func(txn localtxn.Txn) error {
			txn.Put(key, value, 0)
			return nil
		})
	}
	err = errors.Join(put(cold, []byte("v")), db.Flush(), put(large, make([]byte, 64<<10+1)))
	steps := []struct {
		want error
		do   func(txn localtxn.Txn)
	}{
		{nil, func(txn localtxn.Txn) { txn.Put(warm, []byte("w"), 0) }},
		{localtxn.ErrWouldBlock, func(txn localtxn.Txn) { txn.Put(warm, txn.Get(cold).Value, 0) }},
		{localtxn.ErrWouldBlock, func(txn localtxn.Txn) { txn.Put(cold, nil, txn.Now()+1000) }}, // reads the old expiry
		{localtxn.ErrWouldBlock, func(txn localtxn.Txn) { txn.Delete(cold) }},
		{localtxn.ErrWouldBlock, func(txn localtxn.Txn) { txn.Put(warm, txn.Get(large).Value, 0) }},
		{nil, func(txn localtxn.Txn) { txn.Get(warm) }},
	}
	err = errors.Join(err, node.UpdateShared(t.Context(), func(txn localtxn.Txn) (int, error) {
		for i, step := range steps {
			step.do(txn)
			if err := txn.Step(); err != step.want {
				t.Errorf("step %d: %v, want %v", i, err, step.want)
			}
		}
		return 1, nil
	}))
	var b lsm.Batch
	b.Put(young, []byte("v"))
	if err := errors.Join(err, node.Store().Apply(&b, lsm.NoSync)); err != nil {
		t.Fatal(err)
	}
	if node.TryView(func(txn localtxn.Txn) { txn.Get(young) }) {
		t.Error("TryView returned data that is not durable")
	}
	if err := node.View(func(txn localtxn.Txn) {
		for key, want := range map[string]string{
			"atomic/cold": "v", "atomic/warm": "w", "atomic/young": "v",
		} {
			if got := txn.Get([]byte(key)); string(got.Value) != want {
				t.Errorf("%s has %q, want %q", key, got.Value, want)
			}
		}
	}); err != nil {
		t.Error(err)
	}
	if !node.TryView(func(txn localtxn.Txn) { txn.Get(young) }) {
		t.Error("TryView failed for durable data in memory")
	}
}

// A transaction counts as one request for each of its keys in the hot key statistics, however often
// it reads and writes the key.
func TestTxnCountsKeyOnce(t *testing.T) {
	_, node, _ := testnode.New(t)
	often, once := []byte("atomic/often"), []byte("atomic/once")
	// A report for a time before the first sample estimates rates over one second, so a key's rate
	// is the number of its samples times sampleEvery.
	const sampleEvery = 256
	before, last := time.Now(), 0.0
	for txns, increases := 0, 0; increases < 5; txns++ {
		err := node.Update(t.Context(), func(txn localtxn.Txn) error {
			for range 3 {
				txn.Get(often)
				txn.Put(often, []byte("1"), 0)
			}
			txn.Put(once, []byte("1"), 0)
			return nil
		})
		if err != nil || txns == 1000*sampleEvery {
			t.Fatalf("after %d transactions the rate is %v: %v", txns, last, err)
		}
		f := node.Counters.Keys.Report(before)
		if f == nil {
			last = 0
			continue
		}
		if len(f.Hot) != 2 || f.Hot[0].Share != f.Hot[1].Share {
			t.Fatalf("the two keys are not counted equally: %+v", f.Hot)
		}
		rate := f.Hot[0].PerSecond
		if last > 0 && rate > last {
			if increases++; rate != last+sampleEvery {
				t.Fatalf("one transaction raised the rate from %v to %v", last, rate)
			}
		}
		last = rate
	}
}
