package lsm

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/txn"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// txnDB opens a database that contains keys. Its cleanup fails if a transaction is still open.
func txnDB(t *testing.T, fsys vfs.FS, keys ...string) *DB {
	db := mustOpen(t, "data", tinyOptions(fsys))
	t.Cleanup(func() {
		if n := db.Metrics().Snapshots; n > 0 {
			t.Errorf("%d transactions are still open", n)
		}
		mustClose(t, db)
	})
	pauseCompactions(db)
	for _, key := range keys {
		wantTxnErr(t, db.Put([]byte(key), []byte("0"), NoSync), nil)
	}
	return db
}

func wantTxnErr(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got error %v, want %v", got, want)
	}
}

func beginTxn(t *testing.T, db *DB) *Txn {
	tx, err := db.Begin(true)
	wantTxnErr(t, err, nil)
	t.Cleanup(tx.Discard)
	return tx
}

// addTo adds n to the number stored at key. A missing key is 0.
func addTo(tx *Txn, key string, n int) error {
	value, err := tx.Get([]byte(key))
	if err != nil && err != ErrNotFound {
		return err
	}
	old, _ := strconv.Atoi(string(value))
	return tx.Put([]byte(key), []byte(strconv.Itoa(old+n)))
}

func increment(db *DB, key string) error {
	return db.UpdateContext(context.Background(), NoSync, func(tx *Txn) error { return addTo(tx, key, 1) })
}

func sumOf(it *Iter) (sum int, err error) {
	for _, value := range it.All() {
		n, _ := strconv.Atoi(string(value))
		sum += n
	}
	return sum, it.Close()
}

func wantNumber(t *testing.T, db *DB, prefix string, want int) {
	t.Helper()
	if got, err := sumOf(db.NewIter(IterOptions{Prefix: []byte(prefix)})); got != want || err != nil {
		t.Fatalf("the keys with prefix %q sum to %d, %v; want %d", prefix, got, err, want)
	}
}

func TestTxnWriteSkew(t *testing.T) {
	db := txnDB(t, vfs.NewMem(), "alice", "bob")
	first, second := beginTxn(t, db), beginTxn(t, db)
	for tx, keys := range map[*Txn][2]string{first: {"alice", "bob"}, second: {"bob", "alice"}} {
		if has, err := tx.Has([]byte(keys[0])); !has {
			t.Fatal(keys[0], "is missing:", err)
		}
		wantTxnErr(t, tx.Delete([]byte(keys[1])), nil)
	}
	wantTxnErr(t, first.Commit(NoSync), nil)
	wantTxnErr(t, second.Commit(NoSync), ErrConflict)
	_, err := db.Get([]byte("alice"))
	wantTxnErr(t, err, nil)
}

// linkTable adds a bottom-level SSTable with one key, without a memtable entry. It calls between
// when the sequence number is allocated but not yet published.
func linkTable(db *DB, key string, between func()) error {
	db.commit.Lock()
	db.commit.lastSeq++
	seq := db.commit.lastSeq
	db.commit.Unlock()
	defer db.published.Publish(seq, seq)
	between()
	w, err := db.createTable(compaction.NumLevels - 1)
	if err != nil {
		return err
	}
	err = w.Add(sstable.MakeKey([]byte(key), seq, sstable.KindPut), nil)
	meta, finishErr := w.Finish()
	if err := errors.Join(err, finishErr, w.Sync()); err != nil {
		return err
	}
	added := []LevelTable{{Level: compaction.NumLevels - 1, Meta: &meta}}
	return db.install(&manifest.Edit{Added: added, LastSeq: seq}, nil)
}

// A write conflicts exactly if it is in the part of a range that was iterated, or at a key that was
// not found, wherever it is stored at the time of the commit.
func TestTxnPhantoms(t *testing.T) {
	put := func(db *DB, key string) error { return db.Put([]byte(key), nil, NoSync) }
	writers := map[string]func(*DB, string) error{
		"put":    put,
		"update": increment,
		"flush":  func(db *DB, key string) error { return errors.Join(put(db, key), db.Flush()) },
		"compact": func(db *DB, key string) error {
			return errors.Join(put(db, key), db.Compact(context.Background(), nil, nil))
		},
		"range": func(db *DB, key string) error { return db.DeleteRange([]byte(key), []byte(key+"0"), NoSync) },
		"table": func(db *DB, key string) error { return linkTable(db, key, func() {}) },
	}
	conflicts := map[string]bool{"b": false, "c": true, "e": true, "f": true, "g": false, "m": true, "o": false,
		"p": true, "q": true, "r": false}
	for name, write := range writers {
		for key, want := range conflicts {
			t.Run(name+"/"+key, func(t *testing.T) {
				db := txnDB(t, vfs.NewMem(), "a", "d", "f", "h", "n", "p")
				wantTxnErr(t, increment(db, "z"), nil) // later validations can start from here
				tx := beginTxn(t, db)
				it := tx.NewIter(IterOptions{})
				if !it.SeekGE([]byte("c")) || !it.Next() || !it.SeekLT([]byte("r")) {
					t.Fatal(it.Err())
				}
				_, err := tx.Get([]byte("m"))
				wantTxnErr(t, err, ErrNotFound)
				wantTxnErr(t, errors.Join(it.Close(), tx.Put([]byte("x"), nil), write(db, key)), nil)
				if err := tx.Commit(NoSync); (err == ErrConflict) != want || err != nil && !want {
					t.Errorf("Commit = %v, want a conflict: %v", err, want)
				}
			})
		}
	}
}

func TestTxnConflictsWithUnpublishedTable(t *testing.T) {
	db := txnDB(t, vfs.NewMem())
	wantTxnErr(t, increment(db, "z"), nil)
	tx, result := beginTxn(t, db), make(chan error)
	wantTxnErr(t, addTo(tx, "k", 1), nil)
	wantTxnErr(t, linkTable(db, "k", func() {
		go func() { result <- tx.Commit(NoSync) }()
		for range 100 { // the commit must wait without the lock
			runtime.Gosched()
			db.commit.Acquire()
			db.commit.Unlock()
		}
	}), nil)
	wantTxnErr(t, <-result, ErrConflict)
}

// Validation reads SSTables without the commit lock, and a failed read is not taken for "no conflict".
func TestTxnValidationReadError(t *testing.T) {
	for _, iterate := range []bool{false, true} {
		var failing atomic.Pointer[DB]
		broken := errors.New("injected read error")
		db := txnDB(t, vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
			db := failing.Load()
			if db == nil || op.Kind != vfs.OpReadAt {
				return nil
			}
			db.commit.Acquire() // deadlocks if the reader holds it
			db.commit.Unlock()
			return broken
		}))
		tx := beginTxn(t, db)
		if iterate {
			_, err := sumOf(tx.NewIter(IterOptions{}))
			wantTxnErr(t, errors.Join(err, tx.Put([]byte("k"), []byte("1"))), nil)
		} else {
			wantTxnErr(t, addTo(tx, "k", 1), nil)
		}
		wantTxnErr(t, errors.Join(db.Put([]byte("k"), []byte("7"), NoSync), db.Flush()), nil)
		failing.Store(db)
		wantTxnErr(t, tx.Commit(NoSync), broken)
		failing.Store(nil)
		wantNumber(t, db, "k", 7)
	}
}

// transfer moves money between two accounts, whose sum is therefore always 0, and counts itself.
func transfer(db *DB, r *rand.Rand, d Durability, counter string) error {
	from, to, amount := r.IntN(8), r.IntN(8), r.IntN(100)
	return db.UpdateContext(context.Background(), d, func(tx *Txn) error {
		if amount%8 == 0 {
			if sum, err := sumOf(tx.NewIter(IterOptions{Prefix: []byte("account")})); sum != 0 || err != nil {
				return fmt.Errorf("the accounts sum to %d: %v", sum, err)
			}
		}
		err := addTo(tx, fmt.Sprint("account", from), -amount)
		runtime.Gosched()
		return errors.Join(err, addTo(tx, fmt.Sprint("account", to), amount), addTo(tx, counter, 1))
	})
}

func TestTxnBankTransfers(t *testing.T) {
	db := mustOpen(t, "data", tinyOptions(vfs.NewMem()))
	defer mustClose(t, db)
	const writers, each = 6, 150
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			r := rand.New(rand.NewPCG(uint64(w), 2))
			for range each {
				err := errors.Join(transfer(db, r, NoSync, fmt.Sprint("count", w%3)),
					db.Put([]byte("plain"), nil, NoSync),
					db.View(func(tx *Txn) error {
						sum, err := sumOf(tx.NewIter(IterOptions{Prefix: []byte("account")}))
						if sum != 0 {
							t.Errorf("a view sums to %d", sum)
						}
						return err
					}))
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	wantNumber(t, db, "account", 0)
	wantNumber(t, db, "count", writers*each)
}

// After a crash, each transaction is present entirely or not at all, and the synced ones are present.
func TestTxnCrashAtomicity(t *testing.T) {
	mem, r := vfs.NewMem(), rand.New(rand.NewPCG(3, 3))
	db, done, synced := txnDB(t, mem), 0, 0
	for _, mode := range append(vfs.CrashModes[:], vfs.CrashModes[:]...) {
		for range 1 + r.IntN(8) {
			d := []Durability{Sync, Async, Async, NoSync}[r.IntN(4)]
			wantTxnErr(t, transfer(db, r, d, "count"), nil)
			if done++; d == Sync {
				synced = done
			}
		}
		after := mustOpen(t, "data", tinyOptions(mem.Crash(r, mode)))
		wantNumber(t, after, "account", 0)
		if n, err := sumOf(after.NewIter(IterOptions{Prefix: []byte("count")})); n < synced || n > done || err != nil {
			t.Errorf("%v: %d transactions survived, %v; want %d to %d", mode, n, err, synced, done)
		}
		mustClose(t, after)
	}
}

func TestUpdateIsDurableWithWhatItRead(t *testing.T) {
	for want, fn := range map[int]func(*Txn) error{
		5: func(tx *Txn) error { _, err := tx.Get([]byte("k")); return err },
		6: func(tx *Txn) error { return addTo(tx, "k", 1) },
	} {
		mem := vfs.NewMem()
		db := txnDB(t, mem)
		wantTxnErr(t, errors.Join(db.Put([]byte("k"), []byte("5"), NoSync), db.Update(fn)), nil)
		wantNumber(t, txnDB(t, mem.Crash(nil, vfs.KeepNone)), "k", want)
	}
}

// In every attempt of a long transaction, a short one writes what it has read, unless priority stops it.
func TestLongTxnDoesNotStarve(t *testing.T) {
	for want, keyOf := range map[int]func(attempt int) string{
		3: func(int) string { return "k" },
		4: func(attempt int) string { return fmt.Sprint("k", attempt) },
	} {
		db := txnDB(t, vfs.NewMem())
		db.txns.arbiter.Grace = time.Hour
		attempts, short := 0, make(chan error, 1)
		wantTxnErr(t, db.Update(func(tx *Txn) error {
			attempts++
			key := keyOf(attempts)
			err := addTo(tx, key, 100)
			go func() { short <- increment(db, key) }()
			if attempts < want {
				return errors.Join(err, <-short)
			}
			// No transaction can write the key now, but writes to other keys do not wait.
			ctx, cancel := context.WithCancel(context.Background())
			blocked := db.UpdateContext(ctx, NoSync, func(tx *Txn) error { cancel(); return addTo(tx, key, 1000) })
			wantTxnErr(t, blocked, context.Canceled)
			return errors.Join(err, db.Put([]byte("other"), nil, NoSync))
		}), nil)
		wantTxnErr(t, <-short, nil)
		if attempts != want {
			t.Errorf("%d attempts, want %d", attempts, want)
		}
		wantNumber(t, db, "k", 100+want)
	}
}

func TestContendedTxnsCommitByFourthAttempt(t *testing.T) {
	db := txnDB(t, vfs.NewMem())
	db.txns.arbiter.Grace = time.Hour
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for range 40 {
				attempts := 0
				err := db.Update(func(tx *Txn) error {
					attempts++
					defer runtime.Gosched()
					return addTo(tx, "k", 1)
				})
				if err != nil || attempts > 4 {
					t.Errorf("%d attempts: %v", attempts, err)
				}
			}
		})
	}
	wg.Wait()
	wantNumber(t, db, "k", 8*40)
}

// A function that always invalidates its own reads ends with ErrConflict, and does not deadlock.
func TestUpdateThatConflictsWithItself(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	defer mustClose(t, db)
	db.txns.arbiter.Grace = time.Microsecond
	for _, write := range []func() error{
		func() error { return db.Put([]byte("k"), nil, NoSync) },
		func() error { return increment(db, "k") },
	} {
		attempts := 0
		wantTxnErr(t, db.Update(func(tx *Txn) error {
			attempts++
			return errors.Join(addTo(tx, "k", 1), tx.Put([]byte("x"), []byte("1")), write())
		}), ErrConflict)
		if attempts != txn.MaxAttempts {
			t.Errorf("%d attempts, want %d", attempts, txn.MaxAttempts)
		}
	}
	wantNumber(t, db, "x", 0)
}

func TestUpdatePanicReleasesEverything(t *testing.T) {
	db := txnDB(t, vfs.NewMem())
	db.txns.arbiter.Grace = time.Hour
	attempts := 0
	defer func() {
		if got := recover(); got != "with priority" {
			t.Fatal("recovered", got)
		}
		wantTxnErr(t, increment(db, "k"), nil)
		wantNumber(t, db, "k", 3)
	}()
	t.Error(db.Update(func(tx *Txn) error {
		err := addTo(tx, "k", 100)
		if attempts++; attempts == 3 {
			tx.NewIter(IterOptions{}).First()
			panic("with priority")
		}
		return errors.Join(err, increment(db, "k"))
	}))
}

func TestTxnMisuseChangesNothing(t *testing.T) {
	db, k, one := txnDB(t, vfs.NewMem(), "k"), []byte("k"), []byte("1")
	wantEvery := func(tx *Txn, want error) {
		t.Helper()
		_, getErr := tx.Get(k)
		_, hasErr := tx.Has(k)
		for _, err := range []error{getErr, hasErr, tx.Put(k, one), tx.Delete(k), tx.DeleteRange(nil, nil),
			tx.NewIter(IterOptions{}).Err(), tx.Commit(Sync)} {
			wantTxnErr(t, err, want)
		}
	}
	var ended *Txn
	var it *Iter
	leak := func(tx *Txn) error {
		ended, it = tx, tx.NewIter(IterOptions{})
		_ = tx.Put(k, one)
		return nil
	}
	for _, run := range []func(func(*Txn) error) error{db.Update, db.View} {
		wantTxnErr(t, run(leak), ErrIterOpen)
		wantEvery(ended, ErrTxnDone)
		if it.First() || it.Err() != ErrTxnDone {
			t.Errorf("the iterator works after the end: %v", it.Err())
		}
		wantTxnErr(t, run(func(tx *Txn) error { _ = tx.Put(k, one); return tx.Commit(Sync) }), errTxnManaged)
		wantTxnErr(t, run(func(tx *Txn) error { _ = tx.Put(k, one); tx.Discard(); return nil }), ErrTxnDone)
	}
	wantTxnErr(t, db.View(func(tx *Txn) error { return tx.Put(k, one) }), ErrTxnReadOnly)
	wantTxnErr(t, db.Update(func(tx *Txn) error { _ = tx.Put(k, one); return ErrConflict }), ErrConflict)
	wantNumber(t, db, "k", 0)

	mem := vfs.NewMem()
	closed := mustOpen(t, "data", tinyOptions(mem))
	tx, other, b := beginTxn(t, closed), beginTxn(t, closed), closed.NewIndexedBatch()
	wantTxnErr(t, errors.Join(tx.Put(k, one), b.Put(k, one)), nil)
	mustClose(t, closed)
	wantEvery(tx, ErrClosed)
	wantEvery(other, ErrClosed)
	_, err := b.Get(k)
	for _, err := range []error{err, b.NewIter(IterOptions{}).Err(), b.Commit(Sync), closed.Update(leak),
		closed.View(leak)} {
		wantTxnErr(t, err, ErrClosed)
	}
	readOnly := mustOpen(t, "data", Options{FS: mem, ReadOnly: true})
	defer mustClose(t, readOnly)
	wantTxnErr(t, readOnly.Update(leak), ErrReadOnly)
	wantTxnErr(t, readOnly.View(func(tx *Txn) error { _, err := tx.Get(k); return err }), ErrNotFound)
}

// Close may interrupt transactions at any point. Those that committed survive, and no others.
func TestCloseDuringTxns(t *testing.T) {
	for round := range 10 {
		mem := vfs.NewMem()
		db := mustOpen(t, "data", tinyOptions(mem))
		var wg sync.WaitGroup
		var committed atomic.Int64
		for range 4 {
			wg.Go(func() {
				for {
					err := db.UpdateContext(context.Background(), NoSync, func(tx *Txn) error {
						defer runtime.Gosched()
						return addTo(tx, "k", 1)
					})
					if err != nil && !errors.Is(err, ErrInDoubt) {
						if !errors.Is(err, ErrClosed) {
							t.Error(err)
						}
						return
					}
					committed.Add(1)
				}
			})
		}
		for committed.Load() < int64(20*round) && !t.Failed() {
			runtime.Gosched()
		}
		err := db.Close()
		wg.Wait()
		wantTxnErr(t, err, nil)
		wantNumber(t, txnDB(t, mem), "k", int(committed.Load()))
	}
}

// A call that exceeds a limit fails alone. The transaction can still commit its other writes.
func TestTxnSizeLimits(t *testing.T) {
	db := txnDB(t, vfs.NewMem())
	tx, huge := beginTxn(t, db), make([]byte, MaxTxnReadBytes) // never touched, so it takes no memory
	wantTxnErr(t, addTo(tx, "k", 1), nil)
	if err := tx.Put(nil, nil); !isKeySize(err) {
		t.Errorf("Put of an empty key: %v", err)
	}
	if _, ok := errors.AsType[*RangeError](tx.DeleteRange([]byte("z"), []byte("a"))); !ok {
		t.Error("DeleteRange accepted reversed bounds")
	}
	_, err := tx.Get(huge)
	wantTxnErr(t, err, ErrTxnTooLarge)
	content := kv.ContentOf(tx.sets.writes.Writes())
	record := content.Record
	content.Record = huge[:MaxBatchBytes-20] // as if the transaction had written that much
	wantTxnErr(t, tx.Put([]byte("k"), []byte("1000")), ErrTxnTooLarge)
	content.Record = record
	wantTxnErr(t, errors.Join(addTo(tx, "k", 1), tx.Commit(NoSync)), nil)
	wantNumber(t, db, "k", 2)
}

// Iterators of a batch neither use nor record tombstone spans for what the batch changes.
func TestIndexedBatchAndTombstoneSpans(t *testing.T) {
	db, one := txnDB(t, vfs.NewMem()), []byte("1")
	b := db.NewIndexedBatch()
	for i := range 4 * minSpanTombstones {
		dead, live := fmt.Appendf(nil, "dead%03d", i), fmt.Appendf(nil, "live%03d", i)
		wantTxnErr(t, errors.Join(db.Put(live, one, NoSync), db.Delete(dead, NoSync), b.Delete(live)), nil)
	}
	wantTxnErr(t, b.Put([]byte("dead100"), one), nil)
	for range 3 {
		wantNumber(t, db, "", 4*minSpanTombstones)
		if sum, err := sumOf(b.NewIter(IterOptions{})); sum != 1 || err != nil {
			t.Fatalf("the batch sees %d keys, %v", sum, err)
		}
	}
}

func BenchmarkUpdate(b *testing.B) {
	db := mustOpen(b, "data", Options{FS: vfs.NewMem()})
	defer mustClose(b, db)
	defer b.StopTimer() // before the database is closed
	b.ReportAllocs()
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		for key, value := make([]byte, 2), make([]byte, 100); pb.Next(); {
			key[0], key[1] = byte(rand.Uint32()), byte(rand.Uint32())
			err := db.UpdateContext(context.Background(), NoSync, func(tx *Txn) error {
				if _, err := tx.GetTo(value[:0], key); err != nil && err != ErrNotFound {
					return err
				}
				return tx.Put(key, value)
			})
			if err != nil {
				b.Error(err)
			}
		}
	})
}
