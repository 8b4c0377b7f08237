package metamorphic

import (
	"context"
	"errors"
	"fmt"
	"iter"

	"kvd/lsm"
)

// readWriter is implemented by lsm.Txn and lsm.IndexedBatch.
type readWriter interface {
	reader
	Put(key, value []byte) error
	Delete(key []byte) error
	DeleteRange(lower, upper []byte) error
}

// openTxn is a transaction or an indexed batch.
type openTxn struct {
	readWriter
	kind string // an operand of begin

	// Update and View run as coroutines, which are suspended inside the caller's function.
	resume     func() (*lsm.Txn, bool)
	stop       func()
	durability lsm.Durability // of Update
	err        error          // result of Update or View
}

var errAborted = errors.New("aborted by the list")

// start calls Update or View, and returns when that has called its function.
func (t *openTxn) start(db database) error {
	t.resume, t.stop = iter.Pull(func(yield func(*lsm.Txn) bool) {
		attempts := 0
		fn := func(tx *lsm.Txn) error {
			// A third attempt has priority, which would make other commits depend on the clock.
			if attempts++; attempts == 3 {
				return lsm.ErrConflict
			}
			if !yield(tx) {
				return errAborted
			}
			return nil
		}
		if t.kind == "view" {
			t.err = db.View(fn)
		} else {
			t.err = db.UpdateContext(context.Background(), t.durability, fn)
		}
	})
	t.readWriter, _ = t.resume()
	return t.err
}

// discard ends t without writing.
func (t *openTxn) discard() error {
	if t.stop != nil {
		if t.stop(); !errors.Is(t.err, errAborted) {
			return fmt.Errorf("an aborted %s returns %v", t.kind, t.err)
		}
	} else if tx, ok := t.readWriter.(*lsm.Txn); ok {
		tx.Discard()
	} else {
		t.readWriter.(*lsm.IndexedBatch).Reset()
	}
	return nil
}

func (t *openTxn) write(writes []write) (err error) {
	for i := 0; i < len(writes) && err == nil; i++ {
		switch w := writes[i]; w.verb {
		case "put":
			err = t.Put(keyOf(w.key), valueOf(w.value))
		case "delete":
			err = t.Delete(keyOf(w.key))
		default:
			err = t.DeleteRange(boundOf(w.key), boundOf(w.value))
		}
	}
	return err
}

func (e *engine) begin(o op) string {
	if got := e.discard(o[1]); got != "ok" && got != skipped {
		return got
	}
	db, t := e.targets["db"], &openTxn{kind: o[2], durability: e.durability(o[3])}
	var err error
	switch t.kind {
	case "indexed":
		t.readWriter = db.NewIndexedBatch()
	case "update", "view":
		err = t.start(db)
	default:
		t.readWriter, err = db.Begin(t.kind == "writable")
	}
	if err == nil {
		e.txns[o[1]] = t
		e.hadSnapshot = e.hadSnapshot || t.kind != "indexed"
	}
	return result(err)
}

func (e *engine) discard(name string) string {
	t := e.txns[name]
	if t == nil {
		return skipped
	}
	delete(e.txns, name)
	return result(errors.Join(t.discard(), e.checkEnded(t)))
}

// checkEnded checks that a transaction that has ended, and its iterators, refuse to read.
func (e *engine) checkEnded(t *openTxn) error {
	if t.kind == "indexed" { // its iterators stay usable
		return nil
	}
	for slot, it := range e.iters {
		if it.txn == t {
			delete(e.iters, slot)
			if it.Valid() || it.First() || !errors.Is(it.Err(), lsm.ErrTxnDone) {
				return fmt.Errorf("an iterator outlives its transaction: %v", it.Err())
			}
		}
	}
	if _, err := t.Get([]byte("k")); !errors.Is(err, lsm.ErrTxnDone) {
		return fmt.Errorf("a get after the end of a transaction: %v", err)
	}
	return nil
}

func (e *engine) commit(o op) string {
	t := e.txns[o[1]]
	if t == nil {
		return skipped
	}
	if b, ok := t.readWriter.(*lsm.IndexedBatch); ok {
		return e.acknowledge(t.durability, b.Commit(t.durability))
	}
	for slot, it := range e.iters {
		if it.txn == t && o[2] != "leak" {
			delete(e.iters, slot)
			if err := it.Close(); err != nil {
				return err.Error()
			}
		}
	}
	writes, mayConflict := e.trace.mayConflict[e.step]
	var err error
	if t.resume == nil {
		err = t.readWriter.(*lsm.Txn).Commit(t.durability)
	} else if next, retried := t.resume(); !retried {
		err = t.err
	} else if t.readWriter = next; !mayConflict {
		return "retried"
	} else if err = t.discard(); err == nil {
		err = lsm.ErrConflict
	}
	delete(e.txns, o[1])
	if mayConflict && errors.Is(err, lsm.ErrConflict) { // continue as under the plans that commit
		err = e.targets["db"].Apply(batchOf(new(lsm.Batch), writes), t.durability)
	}
	if wrong := e.checkEnded(t); wrong != nil {
		return wrong.Error()
	}
	if readOnlyTxn(t.kind) {
		return result(err)
	}
	return e.acknowledge(t.durability, err)
}
