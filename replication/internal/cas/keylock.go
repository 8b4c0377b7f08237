package cas

import (
	"fmt"
	"maps"
	"slices"

	"kvd/replication/wire"
)

// keyLock is the state of a key that transactions on several keys use. Each key has its own Paxos
// register. To be atomic, such a transaction is instead committed in one record of the partition,
// the commit record, which has an entry for each write. The entries are applied to the registers of
// their keys afterward. The type committer (committer.go) does this, and describes the stages.
//
// While the lock exists, all new requests for the key wait in its queue. A transaction joins the
// queues of all its keys at once, so the queues agree on the order of transactions, and no deadlock
// is possible.
//
// A transaction needs the current record of each key. To learn, or fetch, a record is to read it
// from a quorum of acceptors with a Learn message. The lock neither learns records nor executes
// single-key writes itself. It hands both to the key's activeKey (leaderkey.go), which runs Paxos
// for one register. It does so only while the key is free, that is, while no commit record depends
// on it.
//
// A key that a transaction writes passes through these states:
//
//  1. Its record has been fetched (isKnown).
//  2. The transaction is in a proposed commit record (isHeld and isWritten).
//  3. That record is chosen, so the write is committed (hasEntry).
//  4. The entry is in the key's own register too (isApplied).
//  5. A later commit record omits the entry, and the key is free again.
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

	proposedIn int     // the last commit record that has had an entry; see committer.proposals
	intent     *intent // a transaction across partitions has locked the key
	isStaged   bool    // that intent writes it

	reported reportedValue // see Leader.ReserveForTxn

	isTouched            bool       // the lock is in committer.touched
	fetchSlot, applySlot windowSlot // places among the fetches and applies in flight; see window.go
}

// entryOverhead bounds the size of an entry in a commit record, apart from its key and value.
const entryOverhead = 64

// MaxFetchedBytes limits the current values of a transaction's keys, which the leader keeps in
// memory even if the transaction only overwrites them.
const MaxFetchedBytes = 256 << 20

var errValuesTooLarge = fmt.Errorf("%w: the current values of its keys exceed %d MiB; use fewer "+
	"keys", wire.ErrTxnTooLarge, MaxFetchedBytes>>20)

func (k *keyLock) entryBytes() int { return len(k.name) + len(k.rec.Value) + entryOverhead }

// isFree reports whether the key's own register may be changed directly.
func (k *keyLock) isFree() bool { return !k.isHeld && !k.hasEntry && k.intent == nil }

// latest returns the state of the key after the transactions that have been evaluated.
func (k *keyLock) latest() *Record {
	if k.isWritten {
		return &k.next
	}
	return &k.rec
}

// blocksRequest reports whether the first request in the queue cannot continue until the key is
// free. A single-key request needs the key's own register. A transaction needs it only if the value
// has expired, because the deletion is proposed there.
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

// admit puts a transaction in the queues of its keys.
func (c *committer) admit(r *Request) {
	t := r.Txn
	t.locks = nil
	t.blocker = 0
	t.obstacle = nil
	t.fetchedBytes = 0
	t.reportedBytes = 0

	for key := range t.Keys() {
		k := c.lockOf(key)
		if isRepeatedKey := len(k.queue) > 0 && k.queue[len(k.queue)-1] == r; isRepeatedKey {
			continue
		}
		k.queue = append(k.queue, r)
		t.locks = append(t.locks, k)
		c.touch(k)
	}
	c.waiting = append(c.waiting, r)
}

// leaveQueues removes a transaction from the queues of its keys.
func (c *committer) leaveQueues(r *Request) {
	for _, k := range r.Txn.locks {
		i := slices.Index(k.queue, r)
		k.queue = slices.Delete(k.queue, i, i+1)
		if k.reported.txn == r {
			k.reported = reportedValue{}
		}
		c.touch(k)
	}
}

// isReady reports whether a transaction can be evaluated: the records of all its keys are known and
// have not expired, and it is first in all their queues. One that only reads need not be first,
// because it uses the committed state. A transaction may have thousands of keys, so the loop starts
// at Txn.blocker, the lock at which the previous call has stopped.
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
		// A read that takes a hold follows the earlier writes, which would make it outdated.
		if t.WaitsForHold() && (k.queue[0] != r || k.isWritten) {
			return false
		}

		// The deletion of an expired value must be chosen first. advanceLock starts it.
		if rec.hasExpired(c.now) {
			if k.isFree() && !k.fetchSlot.isWaiting {
				c.touch(k)
			}
			return false
		}
		t.blocker = (t.blocker + 1) % len(t.locks)
	}

	return true
}

// advanceLock does what is possible for the queue of a lock. It serves the single-key reads. If the
// key is free, it also passes the single-key requests at the head of the queue to the key's own
// register, and fetches the record for the first transaction.
func (c *committer) advanceLock(l *Leader, k *keyLock) {
	if err := k.err; err != nil {
		k.err = nil
		c.failTxns(l, err, func(r *Request) bool { return slices.Contains(k.queue, r) })
	}
	if first := k.firstTxn(); first != nil && first.Txn.fetchedBytes > MaxFetchedBytes {
		c.failTxns(l, errValuesTooLarge, func(r *Request) bool { return r == first })
	}

	isCurrent := k.isKnown && !k.rec.hasExpired(c.now)
	if k.intent != nil {
		c.divertToIntent(k)
	}
	c.serveReads(l, k, isCurrent)
	if !k.isFree() {
		return
	}
	if isCurrent && k.firstTxn() != nil {
		return // the transaction has the record, and waits for something else
	}

	singles := 0 // single-key requests ahead of the first transaction
	for singles < len(k.queue) && !k.queue[singles].spansKeys {
		singles++
	}

	// A window limits the fetches in flight; see window.go. A fetch for a transaction needs a place
	// in it, but single-key requests never wait for one.
	if hasTxn := singles < len(k.queue); hasTxn {
		hasPlace := c.fetches.enter(k, &k.fetchSlot)
		if !hasPlace && singles == 0 {
			return
		}
	} else {
		c.fetches.leave(&k.fetchSlot)
	}
	c.passToRegister(l, k, singles)
}

// firstTxn returns the head of the queue if that is a transaction on several keys, or else nil.
func (k *keyLock) firstTxn() *Request {
	if len(k.queue) > 0 && k.queue[0].spansKeys {
		return k.queue[0]
	}
	return nil
}

// serveReads evaluates the single-key reads in the queue against the committed state of the key, if
// isCurrent says that k.rec is that state. They need not wait for the requests ahead of them. It
// also discards the cancelled single-key requests.
func (c *committer) serveReads(l *Leader, k *keyLock, isCurrent bool) {
	// A fresh read (Request.IsFresh) must also see proposals that acceptors have stored, but that
	// the leader has not seen chosen. It can be served here only if both of these hold:
	//
	//   - k.rec is from the last chosen commit record. Otherwise it may be from the leader's cache,
	//     and lack a proposal that had failed, but that repair has since spread.
	//   - No outstanding commit record writes the key.
	allowsFreshRead := k.hasEntry && !k.isWritten

	k.queue = slices.DeleteFunc(k.queue, func(r *Request) (isRemoved bool) {
		if r.spansKeys {
			return false
		}
		if r.IsCanceled {
			return true
		}
		if !r.IsRead || !isCurrent {
			return false
		}
		if r.IsFresh && !allowsFreshRead {
			return false
		}

		r.prepare(l, c.now)
		r.apply(k.rec, 0, l.Round) // a read creates no record, so it needs no position
		l.completeAfterConfirm(k.name, r)
		return true
	})
}

// passToRegister hands a free key to its activeKey, together with the first n requests of the
// queue, which are single-key requests. If a transaction follows them, the activeKey returns the
// resulting record through committer.fetched. Otherwise the lock is removed.
func (c *committer) passToRegister(l *Leader, k *keyLock, n int) {
	if slices.ContainsFunc(k.queue[:n], func(r *Request) bool { return r.IsFresh }) {
		l.uncache([]byte(k.name))
		k.isKnown = false
	}

	active := l.activate([]byte(k.name))
	if k.isKnown {
		active.state = known
		active.rec = k.rec
		active.borrowsValue = true // the value may be part of a transaction's request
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
		if first := k.firstTxn(); first != nil {
			first.Txn.fetchedBytes += len(k.rec.Value)
		}
		c.touch(k)
	}
}

// startApply writes the entry of a key to the key's own register. No Learn is needed, because the
// register has nothing newer for as long as the commit record has that entry.
func (c *committer) startApply(l *Leader, k *keyLock) {
	// The Accept of an older entry may be outstanding, and must not be resent. In that case the key
	// already has a place in the window, so enter succeeds, and proposeNew replaces that Accept.
	if hasPlace := c.applies.enter(k, &k.applySlot); hasPlace {
		k.apply.name = k.name
		k.apply.proposeNew(l, k.rec)
	}
}

// finishApply acts on the result of the Accept that startApply has sent, and passes its place in
// the window on to the next entry.
func (c *committer) finishApply(l *Leader, k *keyLock, result exchangeResult) {
	if result == undecided {
		return
	}

	c.applies.leave(&k.applySlot)
	switch result {
	case chosen:
		l.store.noteChosen(l, &k.apply.activeKey)
		wasOverLimit := c.unappliedBytes > maxCarriedBytes
		k.isApplied = true
		c.unappliedBytes -= k.entryBytes()

		// Each commit record repeats the unapplied entries, and waits while they exceed
		// maxCarriedBytes. The next one may omit this entry. That matters at once if a request
		// waits for the key, or if that limit has kept the record from being proposed.
		isBackUnderLimit := wasOverLimit && c.unappliedBytes <= maxCarriedBytes
		if len(k.queue)+len(c.finishing) > 0 || isBackUnderLimit {
			c.isDirty = true
		}

	case failed:
		// The write is committed, so committer.resend tries again. The requests that depend on it
		// fail in the meantime.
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

// failSingleKeyRequests fails the single-key requests in the queue of a lock.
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
