package standalone

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/cas"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Transact executes a transaction that a client has sent as a list of reads, checks and writes. Its
// keys must be versioned, that is, in linearizable buckets. It returns when its writes and the data
// that it has read are durable. A check that is not met yields a *wire.CheckError. For a
// transaction that is a function, see [Txn].
func (s *Store) Transact(ctx context.Context, txn *wire.Txn) (wire.TxnResult, error) {
	if err := s.checkVersioned(txn); err != nil {
		return wire.TxnResult{}, err
	}

	var m readMemory
	defer m.release()

	if err := s.prefetch(ctx, &m, txn); errors.Is(err, budget.ErrTooLarge) {
		// The protocol would report the error itself as an overload, after which clients retry.
		return wire.TxnResult{}, fmt.Errorf("%w: %s", wire.ErrTxnTooLarge, err.Error())
	} else if err != nil {
		return wire.TxnResult{}, err
	}

	// An ordered commit holds the lock that all writes of versioned keys need; see commit.go.
	x := transaction{s: s, txn: txn, unmet: -1}
	if err := s.apply(ctx, ordered, x.run); err != nil {
		return wire.TxnResult{}, err
	}

	if err := s.syncVersioned(); err != nil {
		if len(x.result.Writes) == 0 {
			err = causeOf(err) // nothing was written, so the outcome is not in doubt
		}
		return wire.TxnResult{}, err
	}

	if x.unmet >= 0 {
		return wire.TxnResult{}, &wire.CheckError{Index: x.unmet, TxnResult: x.result}
	}
	return x.result, nil
}

// maxFetchedBytes limits the current values of a transaction's keys, because it reads them under
// the lock that all writes of versioned keys need. A key counts once for each use.
const maxFetchedBytes = 256 << 20

// prefetch reads the keys of a transaction into the cache before the lock is taken. It reserves
// the memory for the values that the transaction returns, and for their copy in the response.
func (s *Store) prefetch(ctx context.Context, m *readMemory, txn *wire.Txn) error {
	m.isLargeRequest = txn.Size() > budget.FreeBytes
	for i := range txn.Writes {
		m.countWrite(txn.Writes[i].Value)
	}

	size := 0
	for key := range txn.Keys() {
		o, err := s.fetch(ctx, m, key)
		if err != nil {
			return err
		}

		for i := range o.Siblings {
			size += len(o.Siblings[i].Value)
		}
		if size > maxFetchedBytes {
			return fmt.Errorf("%w: the current values of its keys exceed %d MiB; use fewer keys",
				wire.ErrTxnTooLarge, maxFetchedBytes>>20)
		}
		if err := ctx.Err(); err != nil { // a wrapped timeout would be reported as in doubt
			return fmt.Errorf("%w: %s", wire.ErrOverloaded, err.Error())
		}
	}

	if len(txn.Reads) == 0 || size <= budget.FreeBytes {
		return nil
	}
	return m.cover(ctx, s.memory, 2*int64(min(size, wire.MaxMessageBytes)))
}

func (s *Store) checkVersioned(txn *wire.Txn) error {
	for key := range txn.Keys() {
		if !s.IsVersioned(key) {
			return fmt.Errorf("key %.100q: %w", key, s.NotLinearizable())
		}
	}
	return nil
}

// transaction is the execution of a wire.Txn. Its methods run under the locks of an ordered commit.
type transaction struct {
	s      *Store
	txn    *wire.Txn
	result wire.TxnResult
	unmet  int // index of the first check that is not met, or -1
}

func (x *transaction) run(to *writeBatch) error {
	if err := x.s.checkVersioned(x.txn); err != nil { // a rule can change until the locks are held
		return err
	}

	x.result.Now = time.Now().UnixMilli()
	// Validate all expiry times before the first write. That write changes the revision of its key,
	// even if the batch is then discarded.
	writes := cas.Txn{Txn: x.txn}
	if err := writes.SetExpiries(x.result.Now); err != nil {
		return err
	}

	if err := x.read(to); err != nil {
		return err
	}
	if err := x.check(to); err != nil || x.unmet >= 0 {
		return err
	}
	if err := x.resolve(&writes); err != nil {
		return err
	}
	return x.write(to, &writes)
}

// resolve computes the sums. One that lacks an expiry time gets the default TTL of its cache later.
func (x *transaction) resolve(writes *cas.Txn) error {
	var readErr error
	err := writes.Resolve(func(key []byte) cas.Record {
		rec, err := x.record(key)
		readErr = cmp.Or(readErr, err)
		_, isCached := x.s.Caches().Of(key)
		rec.HidesExpiry = rec.HidesExpiry && isCached
		return rec
	}, false)
	return cmp.Or(readErr, err)
}

func (x *transaction) record(key []byte) (cas.Record, error) {
	o, err := x.s.Object(key)
	return recordAt(&o, x.result.Now), err
}

func (x *transaction) read(to *writeBatch) error {
	x.result.Reads = make([]wire.KeyState, len(x.txn.Reads))
	size := int64(0)
	for i, key := range x.txn.Reads {
		rec, err := x.record(key)
		if err != nil {
			return err
		}
		size += int64(len(rec.Value))
		if err := x.txn.CheckReadSize(size); err != nil {
			return err
		}
		x.result.Reads[i] = x.stateOf(&rec, key, to.absences)
	}
	return nil
}

// check sets x.unmet if a check is not met. A check has the meaning of the condition of a
// single-key write, so it is evaluated as such a write, whose result is discarded.
func (x *transaction) check(to *writeBatch) error {
	for i, c := range x.txn.Checks {
		rec, err := x.record(c.Key)
		if err != nil {
			return err
		}

		// A revision is like a version, but also exists for an absent key, and changes if that key
		// is created and deleted again. to.absences provides it; see absence.go. to.last is the
		// last version that has been assigned.
		r := cas.Request{Write: wire.Change{If: c.If, Have: c.Have, At: c.At}}
		if c.If == wire.IfRevision && !rec.Exists() {
			r.Generation = to.absences.of(c.Key)
		}

		r.Change(rec, to.last+1)
		if errors.Is(r.Err, wire.ErrCondition) {
			x.unmet = i
			return nil
		} else if r.Err != nil {
			return r.Err
		}
	}

	return nil
}

func (x *transaction) write(to *writeBatch, writes *cas.Txn) error {
	to.isConditional = len(x.txn.Checks) > 0
	x.result.Writes = make([]wire.KeyState, len(x.txn.Writes))
	for i := range x.txn.Writes {
		w := &x.txn.Writes[i]
		old, err := x.s.Object(w.Key) // for the expiry index
		if err != nil {
			return err
		}

		var next version.Object
		if rec := writes.Record(i); !rec.Deleted {
			next.Siblings = []version.Sibling{{Value: rec.Value, Expires: rec.Expires}}
		}

		to.write(w.Key, &old, &next) // sets the version in next
		rec := recordAt(&next, x.result.Now)
		if !w.Add {
			rec.Value = nil
		}
		x.result.Writes[i] = x.stateOf(&rec, w.Key, to.absences)
	}

	return nil
}

// stateOf returns a record as the transaction reports it. An absent key gets its revision from a.
// An expiry time that comes from the default TTL of a cache is hidden from clients, but only while
// the bucket is still a cache.
func (x *transaction) stateOf(rec *cas.Record, key []byte, a *absences) wire.KeyState {
	if !rec.Exists() {
		return wire.KeyState{Revision: rec.Revision(a.of(key))}
	}
	_, isCached := x.s.Caches().Of(key)
	return wire.KeyState{Value: rec.Value, Version: uint64(rec.Version), Revision: rec.Revision(0),
		Expires: rec.VisibleExpiry(!isCached)}
}
