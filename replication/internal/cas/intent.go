package cas

import (
	"cmp"
	"errors"
	"math"
	"slices"

	"kvd/replication/wire"
)

// This file is the side of a participant in a two-phase commit; see package twophase.
//
// A Prepare is evaluated like any transaction, but its writes go into an intent instead of entries.
// Every commit record repeats the intent until this leader knows the outcome. If that is a commit,
// the writes then count as entries of the chosen record.
//
// A request that needs a locked key leaves the queues of all its keys, and waits at the intent. If
// it stayed, a Prepare could wait behind it for an intent without regard to their ages, and so
// close a cycle. Other intents could then take its keys in turn forever, so a transaction that has
// to wait again claims its keys: a Prepare that needs one meets the same intent, after it.

// intent is an Intent in the leader's memory.
type intent struct {
	Intent
	bytes    int        // bounds its size in a commit record
	locks    []*keyLock // of Writes, and then of Reads
	isChosen bool       // a chosen commit record has it

	waiters []blockedRequest
	claims  map[string]*Request // the keys of the waiters that have waited before

	isWanted   bool // a request has needed one of its keys
	ticks      int  // calls of Leader.Resend since it was prepared or settled
	isSettling bool // the caller is asking the home

	// Once it has committed, the Commits wait for a chosen record without it.
	finishers     []*Request
	awaitedRecord int // see committer.proposals
}

const (
	// orphanTicks is the number of calls of Leader.Resend after which an intent is settled even if
	// no request needs its keys.
	orphanTicks = 10
	// maxIntentBytes is how large a commit record may grow by a batch while it repeats more than
	// maxCarriedBytes of intents.
	maxIntentBytes = wire.MaxTxnBytes
)

// prepare stages the writes of a transaction whose checks are met, and locks its keys.
func (c *committer) prepare(l *Leader, t *Txn) {
	in := &intent{Intent: Intent{ID: t.Step.ID, Age: t.Step.Age, Home: t.Step.Home,
		Writes: make([]CommitEntry, len(t.Writes))}}
	for i := range t.Writes {
		key := t.Writes[i].Key
		in.Writes[i] = CommitEntry{key, t.write(i, l.nextAt())}
		l.sequence++
		in.lock(c.locks[string(key)], &in.Writes[i].Record)
	}
	for key := range t.Keys() {
		if k := c.locks[string(key)]; k.intent != in {
			in.Reads = append(in.Reads, key)
			in.lock(k, nil)
		}
	}

	c.intents = append(c.intents, in)
	for _, k := range in.locks {
		c.divertToIntent(k) // before the next transaction is evaluated
	}
}

// lock locks a key. staged is its write, or nil.
func (in *intent) lock(k *keyLock, staged *Record) {
	k.intent = in
	k.isStaged = staged != nil
	in.locks = append(in.locks, k)
	in.bytes += len(k.name) + entryOverhead
	if staged != nil {
		in.bytes += len(staged.Value)
	}
}

// recoverIntent locks the keys of an intent that an earlier leader has left. Their records stay
// unknown: a Learn could find a failed proposal of a still earlier leader, and would so change a
// key that the transaction has checked.
func (c *committer) recoverIntent(l *Leader, stored *Intent) {
	in := &intent{Intent: *stored, isChosen: true}
	for i := range in.Writes {
		in.lock(c.recoverLock(l, in.Writes[i].Key), &in.Writes[i].Record)
	}
	for _, key := range in.Reads {
		in.lock(c.recoverLock(l, key), nil)
	}
	c.intents = append(c.intents, in)
	in.settle(l)
}

// storedIntents returns the intents for the next commit record.
func (c *committer) storedIntents() (all []*Intent) {
	for _, in := range c.intents {
		all = append(all, &in.Intent)
	}
	return all
}

// divertToIntent takes the requests that must wait for the intent of k out of its queue. The
// transactions among them leave in evaluateWaiting.
func (c *committer) divertToIntent(k *keyLock) {
	in := k.intent
	isReadable := !k.isStaged && k.isKnown && !k.rec.hasExpired(c.now)
	k.queue = slices.DeleteFunc(k.queue, func(r *Request) (isRemoved bool) {
		if r.IsRead && !r.IsFresh && isReadable {
			return false
		}
		in.isWanted = true
		if r.spansKeys {
			r.Txn.obstacle = in
			c.isDirty = true
			return false
		}
		in.waiters = append(in.waiters, blockedRequest{[]byte(k.name), r})
		return true
	})
}

// intentInTheWay returns an intent that must end before the next commit record has room for a batch
// of the given size, or nil. Intents of the batch itself count twice, which is harmless.
func (c *committer) intentInTheWay(batchBytes int) (largest *intent) {
	total := 0
	for _, in := range c.intents {
		total += in.bytes
		if largest == nil || in.bytes > largest.bytes {
			largest = in
		}
	}
	if total <= maxCarriedBytes || total+batchBytes <= maxIntentBytes {
		return nil
	}
	largest.isWanted = true
	return largest
}

// awaitIntent makes a transaction wait for its obstacle. One that has locks in other partitions
// waits only for a younger one, and otherwise fails (wait-die), so no cycle can form. Equal ages
// belong to two tries of one transaction, of which the earlier one is being aborted.
func (c *committer) awaitIntent(l *Leader, r *Request) {
	in, step := r.Txn.obstacle, r.Txn.Step
	switch {
	case !slices.Contains(c.intents, in): // it has ended in the meantime
		c.arrivals = append(c.arrivals, r)
		c.isDirty = true
	case step != nil && !step.MayWait && step.Age > in.Age:
		l.fail(r, wire.ErrLocked)
	default:
		in.waiters = append(in.waiters, blockedRequest{request: r})
		if r.Txn.hasWaited && len(r.Txn.locks) > 1 {
			in.claim(r)
		}
		r.Txn.hasWaited = true
	}
}

func (in *intent) claim(r *Request) {
	if in.claims == nil {
		in.claims = make(map[string]*Request)
	}
	for _, k := range r.Txn.locks {
		in.claims[k.name] = r
	}
}

// intentWithClaim returns an intent whose waiter has claimed a key that t would lock, or nil.
func (c *committer) intentWithClaim(t *Txn) *intent {
	for _, in := range c.intents {
		isClaimed := func(k *keyLock) bool {
			r := in.claims[k.name]
			return r != nil && !r.IsCanceled
		}
		if len(in.claims) > 0 && t.is(wire.Prepare) && slices.ContainsFunc(t.locks, isClaimed) {
			return in
		}
	}
	return nil
}

// wake queues the requests that have waited for an intent again. Those that take no lock come
// first, and the Prepares follow by age. In order of arrival, a young Prepare would take the key
// only to die at the next one, and each death would send a transaction to the end of the queue.
func (c *committer) wake(in *intent) {
	rank := func(w blockedRequest) uint64 {
		switch t := w.request.Txn; {
		case t != nil && t.is(wire.Prepare):
			return t.Step.Age
		case t != nil && t.Hold && w.request.IsRead: // its hold defers only later writes
			return math.MaxUint64
		}
		return 0
	}
	slices.SortStableFunc(in.waiters,
		func(a, b blockedRequest) int { return cmp.Compare(rank(a), rank(b)) })
	for _, w := range in.waiters {
		if w.request.spansKeys {
			c.arrivals = append(c.arrivals, w.request)
		} else {
			k := c.lockOf(w.name)
			k.queue = append(k.queue, w.request)
			c.touch(k)
		}
	}
	in.waiters, in.claims = nil, nil
	c.isDirty = true
}

// release unlocks the keys of an intent. It is safe to do so before a commit record omits it: a
// later leader that recovers it finds the same outcome, and keys that it has written are not free.
func (c *committer) release(in *intent) {
	c.intents = slices.DeleteFunc(c.intents, func(other *intent) bool { return other == in })
	for _, k := range in.locks {
		k.intent = nil
		k.isStaged = false
		c.touch(k)
	}
	c.isOutdated = true
	c.wake(in)
}

// commitIntent makes entries of the writes of an intent whose transaction has committed.
func (c *committer) commitIntent(l *Leader, in *intent) {
	for i := range in.Writes {
		k := in.locks[i]
		if !k.hasEntry {
			c.chosenEntries = append(c.chosenEntries, k)
		} else if !k.isApplied {
			c.unappliedBytes -= k.entryBytes()
		}
		k.rec = in.Writes[i].Record
		k.isKnown, k.hasEntry, k.isApplied = true, true, false
		c.unappliedBytes += k.entryBytes()
		if c.record.isOutstanding() { // it has the intent too
			c.addProposedEntry(k)
		}
		l.reportChosen(k.name, &k.rec)
		c.startApply(l, k)
	}
	c.release(in)
	in.awaitedRecord = c.proposals + 1
	c.finishing = append(c.finishing, in)
}

// serveOutcome serves a Commit, an Abort or a Settle.
func (c *committer) serveOutcome(l *Leader, r *Request) {
	t := r.Txn
	r.Err = nil
	if t.is(wire.Settle) {
		c.serveSettle(l, r)
		return
	}

	c.endIntent(l, t.Step.ID, t.is(wire.Commit))
	in := findIntent(c.finishing, t.Step.ID)
	t.LacksIntent = in == nil
	switch {
	case t.is(wire.Abort):
		l.Done = append(l.Done, r)
	case in != nil:
		in.finishers = append(in.finishers, r)
	default: // it has ended, unless this leader is deposed and has never seen it
		l.completeAfterConfirm("", r)
	}
}

// endIntent acts on the outcome of a transaction, if it has an intent here.
func (c *committer) endIntent(l *Leader, id uint64, hasCommitted bool) {
	switch in := findIntent(c.intents, id); {
	case in == nil:
	case hasCommitted && in.isChosen:
		c.commitIntent(l, in)
	case !hasCommitted:
		c.release(in)
	}
}

func findIntent(all []*intent, id uint64) *intent {
	if i := slices.IndexFunc(all, func(in *intent) bool { return in.ID == id }); i >= 0 {
		return all[i]
	}
	return nil
}

// completeFinished completes the Commits whose intents no leader can recover any more. Only then
// may the home forget its mark: a Settle would otherwise abort an intent that a still later leader
// commits again, if it finds the mark in the home's stored record.
func (c *committer) completeFinished(l *Leader) {
	c.finishing = slices.DeleteFunc(c.finishing, func(in *intent) bool {
		if c.lastChosen < in.awaitedRecord {
			return false
		}
		l.Done = append(l.Done, in.finishers...)
		return true
	})
}

// watchIntents is the part of [Leader.Resend] for the intents. Their coordinators may have failed.
func (c *committer) watchIntents(l *Leader) {
	for _, in := range c.intents {
		in.waiters = slices.DeleteFunc(in.waiters,
			func(w blockedRequest) bool { return w.request.IsCanceled })
		in.ticks++
		isDue := in.isWanted || len(l.removals.queue) > 0 || in.ticks >= orphanTicks
		if isDue && in.isChosen {
			in.settle(l)
		}
	}
	for _, in := range c.finishing {
		in.finishers = slices.DeleteFunc(in.finishers, isCancelled)
	}
}

func (in *intent) settle(l *Leader) {
	if !in.isSettling {
		in.isSettling = true
		l.Doubts = append(l.Doubts, &in.Intent)
	}
}

// Settled delivers the result of the Settle for an intent in Leader.Doubts.
func (l *Leader) Settled(id uint64, err error, now int64) {
	c := &l.commits
	if in := findIntent(c.intents, id); in != nil {
		in.isSettling = false
		in.ticks = 0
	}
	if err == nil || errors.Is(err, wire.ErrAborted) {
		c.endIntent(l, id, err == nil)
	}
	l.advance(now)
}
