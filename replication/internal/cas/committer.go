package cas

import (
	"slices"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// committer executes the transactions on several keys for a [Leader]. Paxos chooses the record of
// each key separately, so the committer makes the writes atomic by putting them all into one
// record, the partition's commit record. That record works like a write-ahead log, and each write
// in it is an entry. The package documentation lists the rules.
//
// A transaction that writes passes through these stages:
//
//  1. Admit: it joins the queue of a keyLock for each of its keys, and the locks fetch the current
//     records of the keys.
//  2. Evaluate: when it is first in all those queues, its checks and writes are evaluated. It joins
//     the batch, which is the group of transactions that share the next commit record. Its keys are
//     held from then on, which means that no single-key request may change them.
//  3. Commit: the commit record is proposed. Once it is chosen, the batch is done. The next batch
//     is evaluated only then.
//  4. Apply: each entry is written to the register of its own key. Until that has succeeded, every
//     later commit record repeats the entry.
//  5. Release: when a commit record without an entry for the key is chosen, the key is free for
//     single-key requests again. If no further transaction causes such a record, the committer
//     proposes one just for that purpose, which is called clearing the commit record.
//
// A new leader first recovers the commit record: it learns the record, proposes it again, and
// continues with stage 4 for its entries.
//
// A transaction across partitions uses the same stages. Its share of this partition becomes an
// intent in stage 2, and continues with stage 4 once it is known to have committed (intent.go). In
// its home, it is an ordinary transaction that also leaves a mark (decision.go).
//
// Other files define the parts: a keyLock holds the state of one key (keylock.go), an exchange is
// one Learn or Accept with its responses (exchange.go), and a window is a semaphore that limits the
// outstanding messages (window.go). A position (At) is a round and a sequence number within it.
// A batch is evaluated and proposed in commitbatch.go, and commitoutcome.go handles the outcome.
//
// Responses and new requests only record what has happened and set isDirty. advance then takes all
// steps that have become possible, so that no method of the committer is entered twice.
type committer struct {
	// These two fields outlive a round.
	arrivals []*Request // transactions that have not been admitted yet
	now      int64      // wall clock of the latest event, in Unix milliseconds

	isRecordReported bool // an acceptor has reported a commit record in its promise
	isRecovering     bool // nothing may be served until the commit record has been chosen again
	isRecordChosen   bool // a commit record has been chosen in this round
	isRecordDue      bool // a commit record must be proposed even if no request needs one
	isDirty          bool // advance has work to do
	ticks            int  // counts the calls of resend; see applyRetryTicks

	version         At         // version of the last commit record that was chosen in this round
	record          exchange   // the Learn or Accept of the commit record
	batch           []*Request // the transactions that are done when record is chosen
	proposedEntries []*keyLock // the keys that have an entry in record

	locks          map[string]*keyLock
	waiting        []*Request // admitted transactions that are not evaluated, in order of arrival
	touched        []*keyLock // locks that need advanceLock
	held           []*keyLock // locks with isHeld
	chosenEntries  []*keyLock // locks with hasEntry: the keys in the last chosen commit record
	unappliedBytes int        // size of those entries that are not applied

	hasWaited             bool     // resend has been called since the last batch
	lastBatches           [2]int64 // when the last two were proposed; see expectsBatch
	proposals, lastChosen int      // numbers of the last proposed and chosen commit records

	intents   []*intent // whose outcome is unknown here, in order of arrival
	finishing []*intent // committed, and still in the chosen record
	decisions decisionTable
	// isOutdated means that the last proposed record has an intent or a mark that has ended.
	isOutdated bool

	fetches, applies window // limit the outstanding messages of stages 1 and 4
}

const (
	// maxCarriedBytes limits the unapplied entries that a commit record repeats. Beyond it, the
	// next record waits for them to be applied.
	maxCarriedBytes = 256 << 10
	// maxBatchBytes limits the size of the transactions that share a commit record. A larger
	// transaction has one to itself.
	maxBatchBytes = 1 << 20
	// applyRetryTicks is the number of calls of Leader.Resend between attempts to apply an entry
	// that the acceptors have failed to store.
	applyRetryTicks = 5
)

// CompleteCommit makes this node propose the commit record again, apply its writes and clear it,
// even without requests. The caller uses it when a replica stores a commit record with writes that
// no leader seems to complete. Like a request, it needs a round.
func (l *Leader) CompleteCommit(now int64) {
	for _, in := range l.commits.intents {
		in.isWanted = true
	}
	l.commits.requestRecord()
	l.commits.advance(l, now)
	l.removals.advance(l, now)
}

// CancelCompleteCommit withdraws a call of CompleteCommit. The caller uses it when this node will
// not start a round.
func (l *Leader) CancelCompleteCommit() { l.commits.isRecordDue = false }

// requestRecord makes the next call of advance propose a commit record.
func (c *committer) requestRecord() {
	c.isRecordDue = true
	c.isDirty = true
}

// isClearable reports whether another commit record would release keys: those that a failed record
// has left held, or those of the chosen record once all its entries are applied. So it would if the
// record is outdated. It is meaningful only while no commit record is outstanding.
func (c *committer) isClearable() bool {
	hasEnded := len(c.chosenEntries)+len(c.finishing) > 0 || c.isOutdated
	return len(c.held) > 0 || c.decisions.hasDoubts || (hasEnded && c.unappliedBytes == 0)
}

// isBusy reports whether there is work. A mark alone is none, so that a participant that is down
// does not prevent evictions.
func (c *committer) isBusy() bool {
	return len(c.locks)+len(c.arrivals)+len(c.waiting)+len(c.finishing) > 0 || c.isRecordDue ||
		c.isOutdated || c.decisions.hasDoubts || c.record.isOutstanding()
}

// add queues a transaction on several keys, or a single-key request whose key has a lock. It
// returns false for any other request, which the caller passes to the key's own register.
func (c *committer) add(name []byte, r *Request) (isQueued bool) {
	r.spansKeys = r.Txn != nil &&
		(r.Txn.UsesCommitRecord || r.Txn.Step != nil || SpansKeys(r.Txn.Txn) ||
			r.Txn.WaitsForHold()) // see isReady
	if r.spansKeys {
		c.arrivals = append(c.arrivals, r)
		c.isDirty = true
		return true
	}

	if k := c.locks[string(name)]; k != nil {
		k.queue = append(k.queue, r)
		c.touch(k)
		return true
	}

	// The request must wait for the recovery. If that has failed, only a new request restarts it.
	if c.isRecovering {
		c.isDirty = true
	}
	return false
}

// beginRound is called when a quorum has promised the round. It decides whether the commit record
// needs recovery. If no member of the quorum stores one, none was ever chosen. Writes and floors
// (with which a leader removes many keys at once; see remover.go) are proposed only after a first
// record has been chosen, so there is then nothing to recover.
func (c *committer) beginRound(l *Leader) {
	c.isRecovering = c.isRecordReported
	c.isRecordDue = c.isRecordDue || c.isRecovering
	c.isDirty = c.isBusy()
	if !c.isRecordReported {
		l.removals.adopt(floor.Set{})
	}
}

// endRound dissolves the locks, because another leader may now change their keys. Single-key
// requests return to the queues of their keys, and transactions to c.arrivals, unless their writes
// have been proposed. hadRound is false if there was no round to end.
func (c *committer) endRound(l *Leader, hadRound bool) {
	for _, in := range c.intents {
		c.wake(in)
	}
	for _, in := range c.finishing {
		c.arrivals = append(c.arrivals, in.finishers...)
	}
	for _, k := range c.sortedLocks() {
		for _, r := range k.queue {
			if !r.spansKeys {
				active := l.activate([]byte(k.name))
				active.queue = append(active.queue, r)
			}
		}
	}

	unaffected := l.failProposedWrites(c.batch)
	*c = committer{
		arrivals: slices.Concat(unaffected, c.waiting, c.arrivals),
		now:      c.now,
		// Leader.Begin calls End, which must not cancel a CompleteCommit that waits for the round.
		isRecordDue: c.isRecordDue && !hadRound,
	}
}

// advance takes all steps that are possible.
func (c *committer) advance(l *Leader, now int64) {
	c.now = now
	for c.isDirty && l.IsLeading {
		c.isDirty = false
		switch {
		case l.sequence >= maxRecordsPerRound:
			l.End() // a new round restarts the sequence numbers
		case !c.isRecovering:
			c.step(l)
		case !c.record.isOutstanding() && l.IsBusy():
			// Start the recovery, which finishRecord continues.
			c.isRecordDue = false
			c.record.name = string(CommitKey(l.Partition))
			c.record.learn(l)
		}
	}
}

// step admits the new transactions, evaluates those that are ready, and proposes a commit record if
// one is needed.
func (c *committer) step(l *Leader) {
	for i := 0; i < len(c.arrivals); i++ { // the end of an intent appends those that have waited
		if r := c.arrivals[i]; r.Txn.Step == nil || r.Txn.Step.Locks() {
			c.admit(r)
		} else {
			c.serveOutcome(l, r)
		}
	}
	c.arrivals = emptied(c.arrivals)
	c.completeFinished(l)
	c.advanceLocks(l)

	// Only one batch is in flight at a time, and its record must repeat all unapplied entries.
	mayPropose := len(c.batch) == 0 && c.unappliedBytes <= maxCarriedBytes
	// Writes wait for a chosen commit record. Every later leader then finds one in the promises of
	// its quorum and recovers it, even if it is unaware that the cluster has enabled transactions.
	mayWrite := mayPropose && c.isRecordChosen
	hasWriters := c.evaluateWaiting(l, mayWrite)

	if mayPropose && c.needsRecord(hasWriters) {
		c.propose(l)
	}
}

// advanceLocks advances the locks that have been touched, and then those for which the window of
// fetches has a place again. It skips a lock that has been removed since it was listed.
func (c *committer) advanceLocks(l *Leader) {
	for i := 0; i < len(c.touched); i++ { // advanceLock may append to it
		k := c.touched[i]
		k.isTouched = false
		if c.locks[k.name] == k {
			c.advanceLock(l, k)
		}
	}
	c.touched = emptied(c.touched)

	for k := c.fetches.next(); k != nil; k = c.fetches.next() {
		k.fetchSlot.isWaiting = false
		if c.locks[k.name] == k {
			c.advanceLock(l, k)
		}
	}
}

// receive processes a response for the commit record, or for an entry that is being applied.
func (c *committer) receive(l *Leader, from ring.NodeID, m *Message) {
	if IsCommitKey(m.Key) {
		result := c.record.receive(l, from, m)
		c.finishRecord(l, result)
	} else if k := c.locks[string(m.Key)]; k != nil {
		result := k.apply.receive(l, from, m)
		c.finishApply(l, k, result)
	}
}

// resend is the committer's part of [Leader.Resend].
func (c *committer) resend(l *Leader) {
	if !c.isBusy() {
		return
	}

	c.ticks++
	c.watchIntents(l)
	result := c.record.resend(l)
	c.finishRecord(l, result)

	for _, k := range c.chosenEntries {
		isStalled := !k.isApplied && !k.apply.isOutstanding()
		if isStalled && c.ticks%applyRetryTicks == 0 {
			c.startApply(l, k)
		} else {
			result := k.apply.resend(l)
			c.finishApply(l, k, result)
		}
	}

	// On a busy partition the next batch replaces the commit record anyway. Clearing it here, and
	// not as soon as its entries are applied, therefore saves a write per transaction.
	mayWait := c.expectsBatch() && !c.hasWaited
	c.hasWaited = true
	if !c.record.isOutstanding() && c.isClearable() && !mayWait {
		c.requestRecord()
	}

	// Let advanceLock look at every lock again, for example to discard cancelled requests.
	for _, k := range c.sortedLocks() {
		c.touch(k)
	}
	c.advance(l, c.now)
}

// drop is the committer's part of [Leader.Drop].
func (c *committer) drop(l *Leader, isDropped func(key string) bool, why error) {
	for _, in := range c.intents {
		c.wake(in) // those that remain wait again
	}
	c.failTxns(l, why, func(r *Request) bool {
		for key := range r.Txn.Keys() {
			if isDropped(string(key)) {
				return true
			}
		}
		return r.Txn.is(wire.Settle) && isDropped(string(r.Txn.Home))
	})

	for _, k := range c.sortedLocks() {
		if isDropped(k.name) {
			c.failSingleKeyRequests(l, k, why)
		}
	}
	c.advance(l, c.now)
}
