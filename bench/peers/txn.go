package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/dgraph-io/badger/v4"
	bolt "go.etcd.io/bbolt"

	"kvd/bench"
	"kvd/lsm"
)

// transactor is implemented by engines with serializable transactions.
type transactor interface {
	// Modify replaces the value of an existing key with change(value) in one transaction, which it
	// retries after a conflict. buf is scratch space. The result of change is valid until change is
	// called again.
	Modify(key, buf []byte, change func(old []byte) ([]byte, error)) error
}

// txnKeys bounds the number of keys in the transaction rows, which measure commits, not lookups.
const txnKeys = 100_000

type txnRow struct {
	name    string
	class   class
	writers int
}

// txnRows are in the durability classes that all transactors have: system, which survives a crash
// of the process, and synced, which survives power loss.
var txnRows = []txnRow{
	{rowTxnOne, system, 1}, {rowTxnSixteen, system, 16},
	{rowTxnSyncOne, synced, 1}, {rowTxnSyncSixteen, synced, 16},
}

// withoutTransactions makes e skip the transaction rows for the given reason.
func withoutTransactions(e *engine, why string) *engine {
	if e.skip == nil {
		e.skip = map[string]string{}
	}
	for _, r := range txnRows {
		e.skip[r.name] = why
	}
	return e
}

// stageTransactions loads keys at version 1, and runs transactions that each increment the version
// of a random key. It reopens the database for every row.
func (s *session) stageTransactions(open opener) error {
	if !s.wants(rowTxnOne, rowTxnSixteen, rowTxnSyncOne, rowTxnSyncSixteen) {
		return nil
	}

	c := s.config
	c.Keys = min(c.Keys, txnKeys)
	d, err := newData(c)
	if err != nil {
		return err
	}

	dir := filepath.Join(s.Dir, "transactions")
	defer os.RemoveAll(dir)

	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}

	with := func(o settings, fn func(store) error) error {
		t, err := open(dir, o)
		if err != nil {
			return fmt.Errorf("open: %w", err)
		}
		return errors.Join(fn(t), t.Close())
	}

	// Load all keys, from position 0 on, with version 1.
	err = with(s.base, func(t store) error { return d.rest(t, d.ascending(), 1, 0) })
	if err != nil {
		return fmt.Errorf("load for transactions: %w", err)
	}

	committed := uint64(0)
	for _, r := range txnRows {
		if !s.wants(r.name) {
			continue
		}

		o := s.base
		o.Class = r.class
		o.Writers = r.writers
		o.Transactions = true
		err := with(o, func(t store) error {
			if err := d.checkIncrements(t, committed); err != nil { // also warms the caches
				return err
			}
			out, err := d.incrementFor(t.(transactor), r.writers, s.Cell)
			committed += out.ops
			if err == nil {
				err = d.checkIncrements(t, committed)
			}
			if err == nil {
				s.showRate(r.name, out)
			}
			return err
		})

		if err != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
	}

	return nil
}

// incrementFor increments the versions of random keys until limit has passed.
func (d *data) incrementFor(t transactor, writers int, limit time.Duration) (outcome, error) {
	return parallel(writers, func(w int, start time.Time) (done uint64, err error) {
		key, value := d.buffers()
		buf := bench.NewBuffer(d.valueBytes)
		random := d.random(uint64(w) + 4000)
		var n bench.Number
		increment := func(old []byte) ([]byte, error) {
			version, err := bench.CheckValue(n, old)
			value = d.values.Append(value[:0], n, version+1)
			return value, err
		}

		for ; done == 0 || time.Since(start) < limit; done++ {
			n = d.space.Loaded(random.Uint64N(d.keys))
			key = d.space.AppendKey(key[:0], n)
			if err := t.Modify(key, buf[:0], increment); err != nil {
				return done, err
			}
		}
		return done, nil
	})
}

// checkIncrements reads every key, and fails if an increment was lost or applied twice.
func (d *data) checkIncrements(t store, want uint64) error {
	key, buf := d.buffers()
	sum := uint64(0)
	for i := range d.keys {
		n := d.space.Loaded(i)
		key = d.space.AppendKey(key[:0], n)
		value, _, err := t.Get(buf[:0], key)
		if err != nil {
			return err
		}
		version, err := bench.CheckValue(n, value)
		if err != nil {
			return err
		}
		sum += version - 1
	}

	if sum != want {
		return fmt.Errorf("peers: %d transactions committed, but the keys show %d", want, sum)
	}
	return nil
}

func (s *kvdStore) Modify(key, buf []byte, change func([]byte) ([]byte, error)) error {
	return s.db.UpdateContext(context.Background(), s.durability, func(tx *lsm.Txn) error {
		value, err := tx.GetTo(buf, key)
		if err == nil {
			value, err = change(value)
		}
		if err != nil {
			return err
		}
		return tx.Put(key, value)
	})
}

func (s *badgerStore) Modify(key, _ []byte, change func([]byte) ([]byte, error)) error {
	for {
		err := s.db.Update(func(txn *badger.Txn) error {
			item, err := txn.Get(key)
			if err != nil {
				return err
			}
			var value []byte
			err = item.Value(func(old []byte) (err error) {
				value, err = change(old)
				return err
			})
			if err != nil {
				return err
			}
			return txn.Set(key, value)
		})

		if err != badger.ErrConflict {
			return err
		}
	}
}

// Modify uses Batch if there are several writers, because it joins their transactions in one
// commit. A single writer has no others to wait for.
func (s *bboltStore) Modify(key, _ []byte, change func([]byte) ([]byte, error)) error {
	fn := func(tx *bolt.Tx) error {
		b := tx.Bucket(bboltBucket)
		value, err := change(b.Get(key))
		if err != nil {
			return err
		}
		return b.Put(key, value)
	}
	if s.single {
		return s.db.Update(fn)
	}
	return s.db.Batch(fn)
}
