// Package hold implements wire.Txn.Hold, which lets read-modify-write cycles take turns.
//
// A hold is a short advisory lock on a key. A read with Hold takes it, and the transaction that
// follows the read releases it. Meanwhile other such reads wait in order of arrival, and so do
// writes that do not depend on what the key holds. A request waits before it is executed, so safety
// does not depend on this package.
//
// Requests do not identify their clients. A transaction counts as the holder's unless its checks
// show that it has read another state. Without that test, each cycle that outlasts its hold would
// release the hold of the next one, and two cycles would run side by side from then on.
//
// A cycle that has read without Hold would thus pass for the holder's, and could overtake it again
// and again. It says so with wire.Txn.IsOptimistic, and then fails as if the holder had written.
//
// A client may also read with Hold and then write nothing, so that its hold lapses. After a few
// such holds in a row, reads no longer wait for the key, until a transaction checks or writes it.
//
// A [Table] performs no I/O and reads no clock. [Blocking] adapts it to goroutines.
package hold

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"kvd/replication/wire"
)

const (
	// Time is how long a hold normally lasts unless it is renewed.
	Time = 100 * time.Millisecond
	// MaxTime limits a hold with all its renewals.
	MaxTime = 500 * time.Millisecond
	// MaxReaders limits the reads that wait for one key.
	MaxReaders = 1024
	// maxLapses is how many holds of reads must lapse in a row before the next defers no read.
	maxLapses = 2
)

var errTooManyReaders = fmt.Errorf("%w: %d reads are waiting to hold one of the keys",
	wire.ErrOverloaded, MaxReaders)

// Table has the holds on the keys of one partition, or of a standalone node. The zero value is
// empty.
type Table struct {
	keys      map[string]*key
	nextPurge time.Duration // when the holds that have ended are next removed
}

// key is a key that is held, or that requests wait for.
type key struct {
	hold
	name    string
	readers []*Request // in order of arrival
	writers []*Request // they precede the readers, so that each waits for only one hold
}

type hold struct {
	since, until time.Duration
	// isOfRead is set if a read has taken the hold. Any other only defers writes, because the next
	// read may come from the same client.
	isOfRead bool
	reading  *Request // that read, until it is done
	lapses   int      // of the holds before it, up to maxLapses
	// yieldsToLong is set for a long hold that a later read of a cycle has taken. Those are taken
	// in no order, so two cycles with long holds would wait for each other.
	yieldsToLong bool

	hasState          bool // the read has returned this version and revision
	version, revision uint64
}

// Request is the state of a request in a [Table].
type Request struct {
	// Waker is told when Admit should be called again. It must not call the table.
	Waker interface{ WakeForHold() }
	// Limit is the time at which a read stops waiting, and runs without a hold.
	Limit time.Duration
	// Length is how long the holds of the request last.
	Length time.Duration

	isKnown bool   // Admit has been called
	queues  []*key // in which it has a place
}

// Concerns reports whether the table needs to see op.
func (t *Table) Concerns(op *wire.Op) bool { return len(t.keys) > 0 || requestsHold(op) }

func requestsHold(op *wire.Op) bool { return op.Txn != nil && op.Txn.Hold }

// Admit returns 0 if op may run now. Otherwise it must be called again after the returned time, or
// when r is woken. In any case, the caller must call Leave when op can no longer be overtaken.
func (t *Table) Admit(r *Request, op *wire.Op, now time.Duration) (wait time.Duration, _ error) {
	if now >= t.nextPurge {
		maps.DeleteFunc(t.keys, func(_ string, k *key) bool { return k.isUnused(now) })
		t.nextPurge = now + Time
	}

	switch {
	case op.Txn.WaitsForHold():
		return t.admitRead(r, op.Txn, now)
	case op.Changes():
		if i := t.yieldingCheck(op.Txn, now); i >= 0 {
			return 0, &wire.CheckError{Index: i}
		}
		return t.admitWrite(r, op, now), nil
	case requestsHold(op):
		t.renew(op.Txn, now, r.Length)
	}
	return 0, nil
}

// admitRead takes all holds of a read at once. It joins the queues of all keys at once too, so they
// agree on the order of the reads, and none waits for a later one.
func (t *Table) admitRead(r *Request, txn *wire.Txn, now time.Duration) (time.Duration, error) {
	if len(r.queues) == 0 {
		for name := range txn.Keys() {
			switch k := t.keyOf(name); {
			case len(k.readers) > 0 && k.readers[len(k.readers)-1] == r: // the key is repeated
			case len(k.readers) >= MaxReaders:
				return 0, errTooManyReaders
			default:
				k.readers = append(k.readers, r)
				r.queues = append(r.queues, k)
			}
		}
	}

	freeAt := now
	for _, k := range r.queues {
		if k.readers[0] != r || len(k.writers) > 0 {
			return max(r.Limit-now, 0), nil
		}
		if k.defersReads() && !(k.yieldsToLong && txn.HoldMillis > 0) {
			freeAt = max(freeAt, k.until)
		}
	}
	if freeAt > now {
		return max(min(freeAt, r.Limit)-now, 0), nil
	}

	for _, k := range r.queues {
		lapses := 0
		// A read that asks for a long hold is sure to write.
		if isLapsed := k.isOfRead; isLapsed && txn.HoldMillis == 0 {
			lapses = min(k.lapses+1, maxLapses)
		}
		k.hold = hold{since: now, until: now + r.Length, isOfRead: true, reading: r, lapses: lapses}
	}
	return 0, nil
}

// yieldingCheck returns the index of a check that fails because an optimistic transaction would
// overtake the holder of its key, or -1. txn may be nil.
func (t *Table) yieldingCheck(txn *wire.Txn, now time.Duration) int {
	if txn == nil || !txn.IsOptimistic {
		return -1
	}
	i := slices.IndexFunc(txn.Writes, func(w wire.TxnWrite) bool {
		k := t.held(w.Key, now)
		return k != nil && k.defersReads()
	})
	if i < 0 {
		return -1
	}
	key := txn.Writes[i].Key
	if i = slices.IndexFunc(txn.Checks, func(c wire.Check) bool {
		return bytes.Equal(c.Key, key)
	}); i >= 0 {
		return i
	}
	// Without a check of any held key, admitWrite defers the transaction.
	isOfHeld := func(c wire.Check) bool { return t.held(c.Key, now) != nil }
	return slices.IndexFunc(txn.Checks, isOfHeld)
}

// admitWrite defers a write until the holds that it has found have ended.
func (t *Table) admitWrite(r *Request, op *wire.Op, now time.Duration) (wait time.Duration) {
	if !r.isKnown && !t.mayBeOfHolder(op.Txn, now) {
		for name := range writtenKeys(op) {
			if k := t.held(name, now); k != nil {
				k.writers = append(k.writers, r)
				r.queues = append(r.queues, k)
			}
		}
	}
	r.isKnown = true

	for _, k := range r.queues {
		wait = max(wait, k.until-now)
	}
	return wait
}

// mayBeOfHolder reports whether txn, which may be nil, checks the state of a held key. A bound on a
// number needs no read, and so does not count.
func (t *Table) mayBeOfHolder(txn *wire.Txn, now time.Duration) bool {
	return txn != nil && slices.ContainsFunc(txn.Checks, func(c wire.Check) bool {
		return !c.If.IsBound() && t.held(c.Key, now) != nil
	})
}

func writtenKeys(op *wire.Op) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		if op.Txn == nil {
			yield(op.Key)
			return
		}
		for i := range op.Txn.Writes {
			if !yield(op.Txn.Writes[i].Key) {
				return
			}
		}
	}
}

// renew extends the holds on the keys of txn, and holds those that nobody holds or waits for.
func (t *Table) renew(txn *wire.Txn, now, length time.Duration) {
	for name := range txn.Keys() {
		if k := t.keyOf(name); k.until > now {
			k.extend(now + length)
			k.lapses = 0
		} else if k.isUnused(now) {
			k.hold = hold{since: now, until: now + length, isOfRead: txn.HasTurn,
				yieldsToLong: txn.HoldMillis > 0}
		}
	}
}

// Leave removes r from its queues. It may be called at any time, and repeatedly.
func (t *Table) Leave(r *Request) {
	isRequest := func(other *Request) bool { return other == r }
	for _, k := range r.queues {
		k.readers = slices.DeleteFunc(k.readers, isRequest)
		k.writers = slices.DeleteFunc(k.writers, isRequest)
		k.wakeReader()
	}
	r.queues = nil
}

// Done updates the holds for a transaction that has ended with result, or with err. r may be
// nil unless txn has Hold.
func (t *Table) Done(r *Request, txn *wire.Txn, result *wire.TxnResult, err error,
	now time.Duration) {
	if len(t.keys) == 0 && !txn.Hold {
		return
	}

	writes := len(txn.Writes) > 0 || txn.Step.Locks()
	switch {
	case txn.WaitsForHold():
		if failed, ok := errors.AsType[*wire.CheckError](err); ok {
			result, err = &failed.TxnResult, nil
		}
		t.readDone(r, txn, result.Reads, err, now)

	case txn.Hold && writes:
		if err == nil { // otherwise its client is about to try again
			t.release(txn, true, now)
		}
		t.renew(txn, now, r.Length)

	case !txn.Hold && !txn.IsOptimistic && (writes || len(txn.Checks) > 0):
		t.release(txn, err == nil, now)
	}
}

// readDone begins the turn of the client that has sent r, or ends it if the read has failed.
func (t *Table) readDone(r *Request, txn *wire.Txn, reads []wire.KeyState, err error,
	now time.Duration) {
	for i, s := range reads {
		if k := t.keys[string(txn.Reads[i])]; k != nil && k.reading == r {
			k.hasState, k.version, k.revision = true, s.Version, s.Revision
		}
	}
	for name := range txn.Keys() {
		switch k := t.keys[string(name)]; {
		case k == nil || k.reading != r: // the hold has ended, and another may have begun
		case err != nil:
			t.end(k)
		default:
			k.reading = nil
			if k.until > now {
				k.extend(now + r.Length)
			}
		}
	}
}

// release ends the holds on the keys of txn, apart from those that cannot be its own.
func (t *Table) release(txn *wire.Txn, hasSucceeded bool, now time.Duration) {
	var ofOthers map[*key]bool
	for i := 0; i < len(txn.Checks) && !hasSucceeded; i++ {
		if k := t.held(txn.Checks[i].Key, now); k != nil && k.contradicts(&txn.Checks[i]) {
			if ofOthers == nil {
				ofOthers = map[*key]bool{}
			}
			ofOthers[k] = true
		}
	}

	for name := range txn.Keys() {
		switch k := t.held(name, now); {
		case k == nil: // there is nothing to release
		case k.reading == nil && !ofOthers[k]:
			t.end(k)
		default:
			k.lapses = 0
		}
	}
}

// end ends the hold on k.
func (t *Table) end(k *key) {
	k.hold = hold{}
	for _, w := range k.writers {
		w.Waker.WakeForHold()
	}
	k.wakeReader()
	if k.isUnused(0) {
		delete(t.keys, k.name)
	}
}

// held returns the key with that name if it is held, and otherwise nil.
func (t *Table) held(name []byte, now time.Duration) *key {
	if k := t.keys[string(name)]; k != nil && k.until > now {
		return k
	}
	return nil
}

// keyOf returns the key with that name, which it adds if necessary.
func (t *Table) keyOf(name []byte) *key {
	k := t.keys[string(name)]
	if k == nil {
		if t.keys == nil {
			t.keys = make(map[string]*key)
		}
		k = &key{name: string(name)}
		t.keys[k.name] = k
	}
	return k
}

func (k *key) isUnused(now time.Duration) bool {
	return k.until <= now && len(k.readers)+len(k.writers) == 0
}

func (k *key) wakeReader() {
	if len(k.readers) > 0 && len(k.writers) == 0 {
		k.readers[0].Waker.WakeForHold()
	}
}

func (h *hold) defersReads() bool { return h.isOfRead && h.lapses < maxLapses }

func (h *hold) extend(until time.Duration) {
	h.until = max(h.until, min(until, h.since+MaxTime))
}

// contradicts reports whether c expects another state than the holder has read.
func (h *hold) contradicts(c *wire.Check) bool {
	return h.hasState && ((c.If == wire.IfVersion && c.At != h.version) ||
		(c.If == wire.IfRevision && c.At != h.revision))
}
