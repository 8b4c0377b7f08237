package client

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A write with an idempotency key is a transaction that also creates an idempotency record, on the
// condition that the record is absent. At most one attempt can therefore commit, however long the
// others are delayed, and all others read its outcome. A failed condition is recorded too, because
// a delayed attempt could otherwise succeed after the caller was told that nothing was written.
//
// The record is an internal key in the partition of the write; see idempotencyrecord.go. The client
// implements all of this with ordinary transactions.

// idempotentRequest is a write with an idempotency key, in the form of a transaction.
type idempotentRequest struct {
	// kind distinguishes the methods, whose outcomes differ for the same transaction: 't' for
	// Transact, 'c' for a put or a delete, 'a' for Add, and 'u' for Update.
	kind byte
	txn  Txn
	// failureReads are the keys whose states are reported if a check of txn fails.
	failureReads [][]byte
	// compute, if not nil, returns the writes that replace those of txn, given its reads. It may
	// change the reads, which the record then stores.
	compute func(reads []KeyState) ([]TxnWrite, error)
}

// transactOnce is Transact with an idempotency key.
func (c *ClusterClient) transactOnce(ctx context.Context, t Txn) (TxnResult, error) {
	o, err := c.executeOnce(ctx, idempotentRequest{kind: 't', txn: t, failureReads: t.Reads})
	if err == nil && o.refusal != nil {
		return TxnResult{}, o.refusal
	}
	if err != nil || o.failedCheck < 0 {
		return o.TxnResult, err
	}
	return TxnResult{}, &CheckError{Index: o.failedCheck, Key: t.Checks[o.failedCheck].Key,
		TxnResult: o.TxnResult}
}

// changeOnce is change with an idempotency key.
func (c *ClusterClient) changeOnce(ctx context.Context, key []byte, m wire.Change,
	options WriteOptions) (wire.Outcome, error) {
	write := TxnWrite{Key: key, Value: m.Value, Delete: m.Do == wire.DoDelete, TTL: options.TTL,
		Expires: options.Expires}
	r := idempotentRequest{kind: 'c',
		txn: Txn{Writes: []TxnWrite{write}, IdempotencyKey: options.IdempotencyKey}}
	if m.Do == wire.DoAdd {
		return c.addOnce(ctx, r.txn, m)
	}

	if m.If != wire.Always {
		r.txn.Checks = []Check{{key, Condition{m}}}
		r.failureReads = [][]byte{key}
	}

	o, err := c.executeOnce(ctx, r)
	if err != nil {
		return wire.Outcome{}, err
	}

	leader, _ := c.leaders.get(ring.PartitionOf(key))
	if o.failedCheck < 0 {
		return wire.Outcome{Version: o.Writes[0].Version, Node: leader}, nil
	}

	found := o.Reads[0]
	return wire.Outcome{}, &ConditionError{Outcome: wire.Outcome{Version: found.Version,
		Node: leader, HasValue: found.Value != nil, Value: found.Value,
		Expires: millisecondsOf(found.Expires)}}
}

// addOnce adds to the counter that t writes. The client computes the sum, because a transaction
// cannot add below feature level 11, and clients of every version must open the same record. The
// recorded state of the counter determines the result, whether it is a sum or an error.
func (c *ClusterClient) addOnce(ctx context.Context, t Txn, m wire.Change) (wire.Outcome, error) {
	write := t.Writes[0]
	t.Reads = [][]byte{write.Key}
	t.Writes[0].Value = fmt.Append(nil, m.By, m.Canonical) // only identifies the request
	compute := func(reads []KeyState) ([]TxnWrite, error) {
		if sum, err := m.Sum(reads[0].Value, reads[0].Version > 0); err == nil {
			return []TxnWrite{write.replacing(reads[0], sum)}, nil
		}
		return nil, nil
	}

	o, err := c.executeOnce(ctx, idempotentRequest{kind: 'a', txn: t, compute: compute})
	if err != nil {
		return wire.Outcome{}, err
	}
	sum, err := m.Sum(o.Reads[0].Value, o.Reads[0].Version > 0)
	return wire.Outcome{HasValue: true, Value: sum}, err
}

// updateOnce is UpdateWith with an idempotency key.
func (c *ClusterClient) updateOnce(ctx context.Context, key []byte,
	change func(old []byte) ([]byte, error), options WriteOptions) (Written, error) {
	write := TxnWrite{Key: key, TTL: options.TTL, Expires: options.Expires}
	t := Txn{Reads: [][]byte{key}, Writes: []TxnWrite{write},
		IdempotencyKey: options.IdempotencyKey}
	compute := func(reads []KeyState) ([]TxnWrite, error) {
		next, err := change(reads[0].Value)
		w := write.replacing(reads[0], next)
		// In place of the old value, the record tells whether the key has a new one.
		reads[0] = KeyState{Version: 1}
		if next == nil {
			w, reads[0] = TxnWrite{Key: key, Delete: true}, KeyState{}
		}
		return []TxnWrite{w}, err
	}

	o, err := c.executeOnce(ctx, idempotentRequest{kind: 'u', txn: t, compute: compute})
	if failed, ok := errors.AsType[computeError](err); ok {
		err = failed.cause
	}
	if err != nil {
		return Written{}, err
	}

	var done wire.Outcome
	done.Node, _ = c.leaders.get(ring.PartitionOf(key))
	if isPut := o.Reads[0].Version > 0; isPut {
		done.Version = o.Writes[0].Version
	}
	return c.written(done), nil
}

// replacing returns w with a value that replaces old, whose expiry time it keeps unless w has one.
func (w TxnWrite) replacing(old KeyState, value []byte) TxnWrite {
	w.Value = value
	if w.TTL == 0 && w.Expires.IsZero() {
		w.Expires = old.Expires
	}
	return w
}

// computeError is an error of the caller's function. It hides its cause, which may match an error
// after which a request is repeated.
type computeError struct{ cause error }

func (e computeError) Error() string { return e.cause.Error() }

// errConflict ends an attempt that has written nothing because its reads are out of date.
var errConflict = fmt.Errorf("%w: other clients keep changing the keys that the request reads",
	ErrOverloaded)

// firstAttemptLimit is how long the first attempt may take. It doubles after each unknown outcome.
// A node that has crashed sends no error, so without a limit no time would remain for a retry.
const firstAttemptLimit = 2 * time.Second

// executeOnce repeats attempts of r until its outcome is known, or the deadline passes.
func (c *ClusterClient) executeOnce(ctx context.Context, r idempotentRequest) (outcome, error) {
	deadline := wire.DeadlineOf(ctx, c.Timeout)
	op, err := c.checkIdempotent(ctx, deadline, r.txn)
	if err != nil {
		return outcome{}, err
	}

	w := idempotentWrite{c: c, idempotentRequest: r, record: newRecord(&r, op)}
	// The lease accounts for the memory of responses, if ctx has a budget; see package budget.
	lease := budget.LeaseOf(ctx).Fork()
	defer lease.Release()

	ctx = budget.WithLease(ctx, lease)
	var doubt error // of the last attempt that may still commit
	for round, limit := 0, firstAttemptLimit; ; round++ {
		lease.Release() // the responses of earlier attempts have been discarded
		end := time.Now().Add(min(limit, time.Until(deadline)))
		o, err := w.attempt(ctx, end)
		// An attempt that has run into its own time limit is repeated, unless the error is
		// permanent.
		_, isOfCaller := err.(computeError)
		isCutShort := time.Until(end) < sender.MaxBackOff && sender.CanRetry(op, err) && !isOfCaller
		switch {
		case err == nil, errors.Is(err, ErrIdempotencyKeyReused):
			return o, err
		case errors.Is(err, ErrInDoubt):
			doubt = err
			limit = min(2*limit, time.Until(deadline))
		case errors.Is(err, ErrNotLinearizable) && doubt == nil:
			return o, fmt.Errorf("cannot use an idempotency key: %w", c.notLinearizable())
		case err == errConflict:
			w.hasConflicts = true
		case !isCutShort:
			return o, afterDoubt(doubt, err)
		}

		pause := sender.BackOff(round, rand.Uint64())
		if time.Until(deadline) < pause {
			return o, afterDoubt(doubt, err)
		}

		sleep(ctx, pause)
		if ctx.Err() != nil {
			return o, afterDoubt(doubt, err)
		}
	}
}

// afterDoubt returns the error of a write whose last attempt has failed with err. It must not say
// that nothing was written while an earlier attempt may have committed.
func afterDoubt(doubt, err error) error {
	if doubt == nil || doubt == err {
		return err
	}
	return fmt.Errorf("%w; the last retry failed too: %s", doubt, err.Error())
}

// checkIdempotent validates t before the record is added, so that errors name only the caller's
// keys. It returns the request that would execute t without an idempotency key.
func (c *ClusterClient) checkIdempotent(ctx context.Context, deadline time.Time,
	t Txn) (*wire.Op, error) {
	t.Hold, t.IsOptimistic = false, false // a repetition may differ in them
	txn, err := t.toWire()
	if err != nil {
		return nil, err
	}
	op := wire.NewTransact(txn)
	if err := op.CheckStandalone(); err != nil {
		return nil, err
	}
	r, err := c.currentRing(ctx, deadline)
	if err != nil {
		return nil, err
	}
	return op, c.checkFor(r, op)
}

// idempotentWrite is an idempotentRequest in progress.
type idempotentWrite struct {
	c *ClusterClient
	idempotentRequest
	record       record
	hasConflicts bool // an attempt has ended with errConflict
}

// attempt returns the recorded outcome, or else executes the request. The reads come first, because
// the record must contain them; the commit is conditional on their versions.
func (w *idempotentWrite) attempt(call context.Context, end time.Time) (outcome, error) {
	ctx, cancel := context.WithDeadline(call, end)
	defer cancel()

	n := len(w.txn.Reads)
	// A hold delays conflicting writers; see Txn.Hold. It needs write permission on the keys that
	// are read, which only the callers of Add and Update are sure to have.
	seen, err := w.c.Transact(ctx, Txn{Reads: append(w.txn.Reads[:n:n], w.record.key),
		Hold: w.hasConflicts && w.compute != nil})
	if n > 0 && errors.Is(err, ErrTxnTooLarge) {
		return w.recordedOr(ctx, err) // the values may have grown since the first attempt
	}
	if err != nil {
		return outcome{}, err
	}
	if stored := seen.Reads[n]; stored.Version > 0 { // an earlier attempt has left the record
		return w.record.open(stored, &w.idempotentRequest)
	}

	o := outcome{failedCheck: -1}
	t := Txn{Checks: slices.Clone(w.txn.Checks), Reads: w.failureReads, Writes: w.txn.Writes,
		Hold: w.txn.Hold}
	for i, key := range w.txn.Reads {
		o.Reads = append(o.Reads, seen.Reads[i])
		t.Checks = append(t.Checks, Check{key, IfVersion(seen.Reads[i].Version)})
	}
	if w.compute != nil {
		left := time.Until(end)
		if t.Writes, err = w.compute(o.Reads); err != nil {
			return outcome{}, computeError{err}
		}
		ctx, cancel = context.WithTimeout(call, left) // the caller's function may be slow
		defer cancel()
	}

	o, err = w.commit(ctx, t, o)
	if failed, ok := errors.AsType[*CheckError](err); ok && failed.Index < len(w.txn.Checks) {
		// One of the caller's own checks has failed. That is the outcome, so record it.
		o, err = w.commit(ctx, Txn{}, outcome{failedCheck: failed.Index,
			TxnResult: failed.TxnResult})
	} else if refusal := refusalOf(err); refusal != nil {
		o, err = w.commit(ctx, Txn{}, outcome{failedCheck: -1, refusal: refusal})
	}
	// Any other failed check means that a read is out of date, or that another attempt has created
	// the record. The next attempt reads both again.
	if errors.Is(err, ErrCondition) || w.hasCounterExpired(err) {
		return outcome{}, errConflict
	}
	return o, err
}

// recordedOr returns the recorded outcome, or failure if there is none.
func (w *idempotentWrite) recordedOr(ctx context.Context, failure error) (outcome, error) {
	seen, err := w.c.Transact(ctx, Txn{Reads: [][]byte{w.record.key}})
	if err != nil {
		return outcome{}, err
	}
	if seen.Reads[0].Version == 0 {
		return outcome{}, failure
	}
	return w.record.open(seen.Reads[0], &w.idempotentRequest)
}

// hasCounterExpired reports whether a commit has failed because the expiry time that a counter was
// to keep has passed since the read.
func (w *idempotentWrite) hasCounterExpired(err error) bool {
	return w.compute != nil && w.txn.Writes[0].Expires.IsZero() &&
		errors.Is(wire.Cause(err), wire.ErrExpiryPassed)
}

// commit executes t together with the creation of a record of o, and returns the complete outcome.
func (w *idempotentWrite) commit(ctx context.Context, t Txn, o outcome) (outcome, error) {
	n := len(t.Writes)
	value, err := w.record.seal(o, n > 0)
	if err != nil {
		return outcome{}, err
	}

	if n > 0 && w.record.sums > 0 {
		t.firstSlot = len(value)
	}
	value = append(value, w.record.sumMasks(value)...)
	if w.record.slots > 0 {
		value = append(value, make([]byte, wire.VersionSlotBytes*w.record.slots)...)
		t.Home, t.recordsVersions = w.record.key, n > 0
	}
	t.Checks = append(t.Checks, Check{w.record.key, IfAbsent})
	t.Writes = append(t.Writes[:n:n], TxnWrite{Key: w.record.key, Value: value, TTL: recordTTL})
	result, err := w.c.Transact(ctx, t)
	if err != nil {
		return outcome{}, err
	}

	o.Time = commitTimeOf(result.Writes[n])
	if n > 0 {
		o.Writes = result.Writes[:n]
	}
	return o, nil
}

// refuseIdempotencyKey returns the error for a request that cannot have an idempotency key.
func refuseIdempotencyKey(request string) error {
	return fmt.Errorf("%w: %s cannot have an idempotency key; use a transaction", ErrBadRequest,
		request)
}
