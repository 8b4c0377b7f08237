package cas

import (
	"fmt"
	"maps"
	"slices"

	"kvd/replication/wire"
)

// keyLock is the state of a key that transactions use. While it exists, all new requests for the
// key wait in its line. A transaction joins the lines of all its keys at once, so the lines agree
// on the order of transactions, and no deadlock is possible.
type keyLock struct {
	name  string
	queue []*Request // waiting transactions and single-key requests, in order of arrival
	// isKnown is set while rec is the committed state of the key. The key then has no activeKey
	// with pending work.
	isKnown bool
	rec     Record
	err     error // why the record could not be learned

	isHeld    bool     // a transaction in a commit record that may still be chosen uses the key
	isWritten bool     // the outstanding commit record changes the key to next
	next      Record   // valid if isWritten
	hasEntry  bool     // the last chosen commit record has an entry for the key
	isApplied bool     // that entry has been chosen in the key's own register
	apply     exchange // writes that entry to the key's own register

	isTouched            bool // the lock is in committer.touched
	fetchSlot, applySlot windowSlot
}

// entryOverhead bounds the size of an entry in a commit record, apart from its key and value.
const entryOverhead = 64

// maxFetchedBytes limits the current values of a transaction's keys, which the leader keeps in
// memory even if the transaction only overwrites them.
const maxFetchedBytes = 256 << 20

var errValuesTooLarge = fmt.Errorf("%w: the current values of its keys exceed %d MiB; use fewer "+
	"keys", wire.ErrTxnTooLarge, maxFetchedBytes>>20)

func (k *keyLock) entryBytes() int { return len(k.name) + len(k.rec.Value) + entryOverhead }

// isFree reports whether the key's own register may be changed directly.
func (k *keyLock) isFree() bool { return !k.isHeld && !k.hasEntry }

// latest returns the state of the key after the transactions that have been evaluated.
func (k *keyLock) latest() *Record {
	if k.isWritten {
		return &k.next
	}
	return &k.rec
}

// blocksRequest reports whether a request cannot continue until the key is free.
func (k *keyLock) blocksRequest(now int64) bool {
	return len(k.queue) > 0 && (!k.queue[0].spansKeys || k.rec.hasExpired(now))
}

// lockOf returns the lock of a key, and creates it if necessary.
func (c *committer) lockOf(name []byte) *keyLock {
	k := c.locks[string(name)]
	if k == nil {
		if c.locks == nil {
			c.locks = make(map[string]*keyLock)
		}
		k = &keyLock{name: string(name)}
		c.locks[k.name] = k
	}
	return k
}

// sortedLocks returns all locks in a deterministic order.
func (c *committer) sortedLocks() (locks []*keyLock) {
	if len(c.locks) == 0 {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(c.locks)) {
		locks = append(locks, c.locks[name])
	}
	return locks
}

// touch schedules a call of advanceLock.
func (c *committer) touch(k *keyLock) {
	c.isDirty = true
	if !k.isTouched {
		k.isTouched = true
		c.touched = append(c.touched, k)
	}
}

// admit puts a transaction in the lines of its keys.
func (c *committer) admit(r *Request) {
	t := r.Txn
	t.locks = nil
	t.blocker = 0
	t.fetchedBytes = 0
	for key := range t.Keys() {
		if k := c.lockOf(key); len(k.queue) == 0 || k.queue[len(k.queue)-1] != r {
			k.queue, t.locks = append(k.queue, r), append(t.locks, k)
			c.touch(k)
		}
	}
	c.waiting = append(c.waiting, r)
}

// leaveQueues removes a transaction from the lines of its keys.
func (c *committer) leaveQueues(r *Request) {
	for _, k := range r.Txn.locks {
		i := slices.Index(k.queue, r)
		k.queue = slices.Delete(k.queue, i, i+1)
		c.touch(k)
	}
}

// isReady reports whether a transaction can be evaluated. One that only reads need not be first in
// line, because it uses the committed state.
func (c *committer) isReady(r *Request) bool {
	t := r.Txn
	for range t.locks {
		k := t.locks[t.blocker]
		rec := k.latest()
		if r.IsRead {
			rec = &k.rec
		}
		if !k.isKnown || (!r.IsRead && k.queue[0] != r) {
			return false
		}

		if rec.hasExpired(c.now) { // the deletion must be chosen first
			if k.isFree() && !k.fetchSlot.isWaiting {
				c.touch(k)
			}
			return false
		}
		t.blocker = (t.blocker + 1) % len(t.locks)
	}

	return true
}

// advanceLock serves the reads in a line, passes the single-key requests at its head to the key's
// own register, and fetches the record for the first transaction.
func (c *committer) advanceLock(l *Leader, k *keyLock) {
	if err := k.err; err != nil {
		k.err = nil
		c.failTxns(l, err, func(r *Request) bool { return slices.Contains(k.queue, r) })
	}
	if len(k.queue) > 0 && k.queue[0].spansKeys && k.queue[0].Txn.fetchedBytes > maxFetchedBytes {
		first := k.queue[0]
		c.failTxns(l, errValuesTooLarge, func(r *Request) bool { return r == first })
	}

	isCurrent := k.isKnown && !k.rec.hasExpired(c.now)
	k.queue = slices.DeleteFunc(k.queue, func(r *Request) bool {
		// Unless a commit record has written it, the record may come from the cache.
		isReadable := r.IsRead && isCurrent && (!r.IsFresh || (k.hasEntry && !k.isWritten))
		if r.spansKeys || (!r.IsGone && !isReadable) {
			return false
		}
		if !r.IsGone {
			r.prepare(l, c.now)
			r.apply(k.rec, 0, l.Round)
			l.completeAfterConfirm(k.name, r)
		}
		return true
	})

	n := 0
	for n < len(k.queue) && !k.queue[n].spansKeys {
		n++
	}
	if !k.isFree() || (isCurrent && n == 0 && len(k.queue) > 0) {
		return
	}

	if n == len(k.queue) {
		c.fetches.leave(&k.fetchSlot)
	} else if !c.fetches.enter(k, &k.fetchSlot) && n == 0 {
		return
	}

	if slices.ContainsFunc(k.queue[:n], func(r *Request) bool { return r.IsFresh }) {
		l.uncache([]byte(k.name))
		k.isKnown = false
	}

	active := l.activate([]byte(k.name))
	if k.isKnown {
		active.state = known
		active.rec = k.rec
		active.borrowsValue = true
		k.isKnown = false
	}

	active.queue = append(active.queue, k.queue[:n]...)
	k.queue = slices.Delete(k.queue, 0, n)
	active.isWantedByTxn = len(k.queue) > 0
	if !active.isWantedByTxn {
		delete(c.locks, k.name)
	}
	l.startKey(active, c.now)
	l.releaseIfIdle(active)
}

// fetched passes the record of a key to its lock. The record is chosen and has not expired, and the
// key has no pending work. If err is set, the record could not be learned.
func (c *committer) fetched(active *activeKey, err error) {
	active.isWantedByTxn = false
	if k := c.locks[active.name]; k != nil {
		k.rec = active.rec
		k.isKnown = err == nil
		k.err = err
		c.fetches.leave(&k.fetchSlot)
		if len(k.queue) > 0 && k.queue[0].spansKeys {
			k.queue[0].Txn.fetchedBytes += len(k.rec.Value)
		}
		c.touch(k)
	}
}

// startApply writes the committed state of a named key to its own register. No Learn is needed,
// because the register has nothing newer for as long as the commit record names the key.
func (c *committer) startApply(l *Leader, k *keyLock) {
	// An outstanding Accept has a place in the window, so it is always replaced and never resent.
	if c.applies.enter(k, &k.applySlot) {
		k.apply.name = k.name
		k.apply.proposeNew(l, k.rec)
	}
}

// finishApply handles the end of the ballot that startApply has started.
func (c *committer) finishApply(l *Leader, k *keyLock, result exchangeResult) {
	if result == undecided {
		return
	}

	c.applies.leave(&k.applySlot)
	switch result {
	case chosen:
		l.store.noteChosen(l, &k.apply.activeKey)
		wasOver := c.unappliedBytes > maxCarriedBytes
		k.isApplied = true
		c.unappliedBytes -= k.entryBytes()
		if len(k.queue) > 0 || (wasOver && c.unappliedBytes <= maxCarriedBytes) {
			c.isDirty = true
		}

	case failed: // committer.resend repeats it
		why := k.apply.failure(l)
		c.failBlocked(l, k, why)
		if c.unappliedBytes > maxCarriedBytes {
			c.failTxns(l, why, func(r *Request) bool { return !r.IsRead })
		}
	}

	for next := c.applies.next(); next != nil; next = c.applies.next() {
		next.applySlot.isWaiting = false
		if !next.isApplied && !next.applySlot.isOpen {
			c.startApply(l, next)
		}
	}
}

// failBlocked fails the requests that wait for a key to become free.
func (c *committer) failBlocked(l *Leader, k *keyLock, why error) {
	if !k.blocksRequest(c.now) {
		return
	}
	if k.rec.hasExpired(c.now) {
		c.failTxns(l, why, func(r *Request) bool { return slices.Contains(k.queue, r) })
	}
	c.failSingleKeyRequests(l, k, why)
}

// failSingleKeyRequests fails the single-key requests in a line.
func (c *committer) failSingleKeyRequests(l *Leader, k *keyLock, why error) {
	k.queue = slices.DeleteFunc(k.queue, func(r *Request) bool {
		if !r.spansKeys {
			l.fail(r, why)
		}
		return !r.spansKeys
	})
	c.touch(k)
}

// failTxns fails the transactions that have not been evaluated and for which matches returns true.
func (c *committer) failTxns(l *Leader, why error, matches func(*Request) bool) {
	c.waiting = slices.DeleteFunc(c.waiting, func(r *Request) bool {
		if !matches(r) {
			return false
		}
		c.leaveQueues(r)
		l.fail(r, why)
		return true
	})
	c.arrivals = slices.DeleteFunc(c.arrivals, func(r *Request) bool {
		if !matches(r) {
			return false
		}
		l.fail(r, why)
		return true
	})
}
