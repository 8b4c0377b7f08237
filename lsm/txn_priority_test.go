package lsm

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/internal/txn"
	"kvd/lsm/vfs"
)

// repeatEvery calls f with increasing numbers until the returned function is called.
func repeatEvery(t *testing.T, pause time.Duration, f func(i int) error) (stop func()) {
	var stopped atomic.Bool
	var done sync.WaitGroup
	done.Go(func() {
		for i := 0; !stopped.Load(); i++ {
			if err := f(i); err != nil {
				t.Error(err)
			}
			time.Sleep(pause)
		}
	})
	return func() {
		stopped.Store(true)
		done.Wait()
	}
}

// A slow transaction reads keys that are written every 2 ms. It commits by its fourth attempt, and
// writers of other keys lose no simulated time, even if they need priority themselves.
func TestUpdateIsNotStarvedAndStallsNoUnrelatedWriter(t *testing.T) {
	beat := func(i int) []byte { return fmt.Appendf(nil, "beat/%d", i%5) }
	writers := map[string]func(db *DB, key []byte) error{
		"put":    func(db *DB, key []byte) error { return db.Put(key, nil, NoSync) },
		"range":  func(db *DB, key []byte) error { return db.DeleteRange(key, []byte("beat0"), NoSync) },
		"update": func(db *DB, key []byte) error { return increment(db, string(key)) },
		"try": func(db *DB, key []byte) error {
			var b Batch
			b.Put(key, nil)
			_, err := db.Hooks().TryApply(&b)
			return err
		},
		"ingest": func(db *DB, key []byte) error {
			build := func(w IngestWriter) error { return w.Put(key, nil) }
			return db.Ingest(context.Background(), nil, IngestOptions{Build: build})
		},
	}
	readers := map[string]func(tx *Txn, attempt int) error{
		"scan": func(tx *Txn, _ int) error {
			_, err := sumOf(tx.NewIter(IterOptions{Prefix: []byte("beat/")}))
			return err
		},
		"other key each time": func(tx *Txn, attempt int) error {
			_, err := tx.Has(beat(attempt))
			return err
		},
		"other range each time": func(tx *Txn, attempt int) error {
			_, err := sumOf(tx.NewIter(IterOptions{Prefix: beat(attempt)}))
			return err
		},
	}
	for writer, write := range writers {
		for reader, read := range readers {
			t.Run(writer+"/"+reader, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: 64 << 10})
					defer mustClose(t, db)
					defer repeatEvery(t, 2*time.Millisecond, func(i int) error { return write(db, beat(i)) })()
					if writer != "ingest" { // its flushes throttle all writers
						defer repeatEvery(t, time.Millisecond, func(int) error { return writeUnrelated(db) })()
					}
					attempts := 0
					check(t, db.Update(func(tx *Txn) error {
						if attempts++; attempts > 4 {
							return errors.New("starved")
						}
						time.Sleep(15 * time.Millisecond)
						err := read(tx, attempts)
						time.Sleep(15 * time.Millisecond)
						return errors.Join(err, tx.Put([]byte("summary"), nil))
					}))
				})
			})
		}
	}
}

// conflictOn makes tx conflict. Its priority must not cover key.
func conflictOn(db *DB, tx *Txn, key string) error {
	return errors.Join(addTo(tx, key, 1), db.Put([]byte(key), nil, NoSync))
}

// writeUnrelated makes plain writes and a transaction that needs four attempts, and fails if they wait.
func writeUnrelated(db *DB) error {
	began, attempts := time.Now(), 0
	err := db.UpdateContext(context.Background(), NoSync, func(tx *Txn) error {
		if attempts++; attempts < 4 {
			return conflictOn(db, tx, fmt.Sprint("unrelated", attempts))
		}
		return addTo(tx, "unrelated", 1)
	})
	if took := time.Since(began); took > 0 {
		return fmt.Errorf("unrelated writes waited for %v", took)
	}
	return err
}

// Slow transactions keep each other in priority. A plain write still gets its turn.
func TestSeriesOfPrioritiesDoesNotStarvePut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := txnDB(t, vfs.NewMem())
		const slow, work = 6, 10 * time.Millisecond
		for range slow {
			defer repeatEvery(t, 0, func(int) error {
				return db.Update(func(tx *Txn) error {
					defer time.Sleep(work)
					return addTo(tx, "k", 1)
				})
			})()
		}
		for range 20 {
			time.Sleep(work / 3)
			ctx, cancel := context.WithTimeout(t.Context(), (slow+1)*work)
			var b Batch
			b.Delete([]byte("k"))
			check(t, db.ApplyContext(ctx, &b, NoSync))
			cancel()
		}
	})
}

func TestWriteThatWaitsForPriorityEndsWithContextAndClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, attempts := mustOpen(t, "data", tinyOptions(vfs.NewMem())), 0
		var b Batch
		b.Put([]byte("k"), nil)
		wantTxnErr(t, db.Update(func(tx *Txn) error {
			check(t, addTo(tx, "k", 1))
			if attempts++; attempts < 3 {
				return db.Apply(&b, NoSync)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			defer cancel()
			wantTxnErr(t, db.ApplyContext(ctx, &b, NoSync), ErrTooLate)
			closed := make(chan error)
			time.AfterFunc(time.Millisecond, func() { closed <- db.Close() })
			wantTxnErr(t, db.Apply(&b, NoSync), ErrClosed)
			return <-closed
		}), ErrClosed)
	})
}

// The fourth attempt moves its snapshot as it reads. It must still see one state, also if its
// priority expires in between. The writer keeps all keys equal.
func TestMovingSnapshotStaysConsistent(t *testing.T) {
	for _, grace := range []time.Duration{time.Nanosecond, 50 * time.Microsecond, time.Hour} {
		db := mustOpen(t, "data", tinyOptions(vfs.NewMem()))
		db.txns.arbiter.Grace = grace
		const keys = 6
		stop := repeatEvery(t, time.Microsecond, func(i int) error {
			var b Batch
			writesBetween(0, keys, fmt.Sprint(i)).addTo(&b)
			return db.Apply(&b, NoSync)
		})
		for range 30 {
			attempts := 0
			err := db.UpdateContext(t.Context(), NoSync, func(tx *Txn) error {
				if attempts++; attempts < 4 {
					return conflictOn(db, tx, fmt.Sprint("step", attempts))
				}
				seen := map[string]bool{}
				for _, i := range rand.Perm(keys) {
					value, _ := tx.Get(coldKey(i))
					runtime.Gosched()
					seen[string(value)] = true
					seen[drainPairs(t, tx.NewIter(IterOptions{Prefix: coldKey(i)}))[string(coldKey(i))]] = true
				}
				if len(seen) != 1 {
					t.Errorf("one attempt saw the states %v", seen)
				}
				return nil
			})
			check(t, err)
		}
		stop()
		mustClose(t, db)
	}
}

// The priority expires between two reads, and both keys are then written.
func TestSnapshotStopsMovingWhenPriorityExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, attempts := txnDB(t, vfs.NewMem(), "a", "b"), 0
		check(t, db.Update(func(tx *Txn) error {
			if attempts++; attempts < 4 {
				return conflictOn(db, tx, fmt.Sprint("step", attempts))
			}
			a, _ := tx.Get([]byte("a"))
			if attempts == 4 {
				ingestWrites{"a": "1", "b": "1"}.apply(t, db, NoSync)
			}
			if b, _ := tx.Get([]byte("b")); string(a) != string(b) {
				t.Errorf("attempt %d read %s and %s", attempts, a, b)
			}
			return tx.Put([]byte("copy"), a)
		}))
		wantNumber(t, db, "copy", 1)
	})
}

// A transaction with an earlier priority writes what a fourth attempt has read. That attempt must
// not move its snapshot past the write.
func TestEarlierPriorityStopsTheSnapshotOfALaterOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, proceed, earlier := txnDB(t, vfs.NewMem(), "a", "b"), make(chan struct{}), make(chan error)
		go func() {
			attempts := 0
			earlier <- db.Update(func(tx *Txn) error {
				if attempts++; attempts < 3 {
					return conflictOn(db, tx, "earlier")
				}
				<-proceed
				return errors.Join(addTo(tx, "a", 1), addTo(tx, "b", 1))
			})
		}()
		synctest.Wait()
		attempts := 0
		check(t, db.Update(func(tx *Txn) error {
			if attempts++; attempts < 4 {
				return conflictOn(db, tx, fmt.Sprint("step", attempts))
			}
			a, _ := tx.Get([]byte("a"))
			if attempts == 4 {
				close(proceed)
				check(t, <-earlier)
			}
			if b, _ := tx.Get([]byte("b")); string(a) != string(b) || attempts > 5 {
				t.Errorf("attempt %d read %s and %s", attempts, a, b)
			}
			return tx.Put([]byte("copy"), a)
		}))
		wantNumber(t, db, "copy", 1)
	})
}

// The function seeks to another key in each attempt, which is written meanwhile. Only the fifth
// attempt protects the whole range of the iterator.
func TestUnboundedIteratorBlocksWritesOnlyAsALastResort(t *testing.T) {
	db, attempts := txnDB(t, vfs.NewMem(), "k1", "k2", "k3", "k4", "k5"), 0
	db.txns.arbiter.Grace = time.Hour
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	check(t, db.Update(func(tx *Txn) error {
		attempts++
		it := tx.NewIter(IterOptions{})
		it.SeekGE(fmt.Append(nil, "k", attempts))
		var b Batch
		b.Put(it.Key(), nil)
		if err := db.ApplyContext(canceled, &b, NoSync); (err != nil) != (attempts == 5) {
			t.Fatalf("a write during attempt %d: %v", attempts, err)
		}
		return errors.Join(it.Close(), tx.Put([]byte("x"), nil))
	}))
}

// Priority moves the snapshot of a transaction forward. Its time stayed behind, so that it saw a lease together with
// the successor that was written after the lease had expired.
func TestTransactionWithPrioritySeesNoExpiredKeyBesideLaterWrite(t *testing.T) {
	for _, order := range []string{"read first", "iterator first", "expiry first"} {
		synctest.Test(t, func(t *testing.T) {
			db := mustOpen(t, "d", tinyOptions(vfs.NewMem()))
			defer mustClose(t, db)
			lease, successor := []byte("lease"), []byte("successor")
			check(t, db.PutExpiring(lease, nil, time.Now().Add(time.Millisecond), Sync))
			u := update{db: db, ctx: t.Context()}
			u.retries = txn.Retries{Conflicts: 3, Reads: new(txn.ReadSet), Writes: txn.WritesOf(new(Batch))}
			u.fn = func(tx *Txn) error {
				hasLease := func() bool {
					has, err := tx.Has(lease)
					check(t, err)
					return has
				}
				sawLease := order == "read first" && hasLease()
				if order == "iterator first" {
					it := tx.NewIter(IterOptions{Prefix: lease})
					defer it.Close()
					hasLease = it.First
				}
				time.Sleep(time.Millisecond)
				check(t, db.Put(successor, nil, Sync))
				hasSuccessor, err := tx.Has(successor)
				if has := hasLease(); has == hasSuccessor || has != sawLease {
					t.Errorf("%s: lease %v, successor %v", order, has, hasSuccessor)
				}
				return err
			}
			_, _, err := u.attempt()
			check(t, err)
		})
	}
}
