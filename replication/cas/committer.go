package cas

import (
	"maps"
	"slices"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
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
// Other files define the parts: a keyLock holds the state of one key (keylock.go), an exchange is
// one Learn or Accept with its responses (exchange.go), and a window is a semaphore that limits the
// outstanding messages (window.go). A position (At) is a round and a sequence number within it.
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
// has left held, or those of the chosen record once all its entries are applied. It is meaningful
// only while no commit record is outstanding.
func (c *committer) isClearable() bool {
	return len(c.held) > 0 || (len(c.chosenEntries) > 0 && c.unappliedBytes == 0)
}

func (c *committer) isBusy() bool {
	return len(c.locks)+len(c.arrivals) > 0 || c.isRecordDue || c.record.isOutstanding()
}

// add queues a transaction on several keys, or a single-key request whose key has a lock. It
// returns false for any other request, which the caller passes to the key's own register.
func (c *committer) add(name []byte, r *Request) (isQueued bool) {
	r.spansKeys = r.Txn != nil && (r.Txn.UsesCommitRecord || SpansKeys(r.Txn.Txn))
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
	for _, r := range c.arrivals {
		c.admit(r)
	}
	c.arrivals = emptied(c.arrivals)
	c.advanceLocks(l)

	// Only one batch is in flight at a time, and its record must repeat all unapplied entries.
	mayPropose := len(c.batch) == 0 && c.unappliedBytes <= maxCarriedBytes
	// Writes wait until a commit record has been chosen, so the first commit record of a partition
	// has no writes. Once there are writes, every later leader therefore finds a commit record in
	// the promises of its quorum, and knows that it must recover, whether or not it knows that the
	// cluster has enabled transactions.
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

// evaluateWaiting evaluates the waiting transactions that are ready, in order of arrival, and
// discards the cancelled ones. Those that write are evaluated only if mayWrite is set, and only
// until the batch is full. It reports whether it has met a transaction that writes.
func (c *committer) evaluateWaiting(l *Leader, mayWrite bool) (hasWriters bool) {
	batchBytes := 0
	c.waiting = slices.DeleteFunc(c.waiting, func(r *Request) (isRemoved bool) {
		if r.IsCanceled {
			c.leaveQueues(r)
			return true
		}

		isWriter := !r.IsRead
		hasWriters = hasWriters || isWriter
		if isWriter && !mayWrite {
			return false
		}
		if !c.isReady(r) {
			return false
		}

		if isWriter {
			batchBytes += int(r.Txn.Size()) + len(r.Txn.Writes)*entryOverhead
			if len(c.batch) > 0 && batchBytes > maxBatchBytes {
				mayWrite = false
				return false
			}
		}

		c.leaveQueues(r)
		c.evaluate(l, r)
		return true
	})
	return hasWriters
}

// evaluate executes a transaction that is ready. It joins the batch if it writes, or if it has seen
// a write of the batch, because its result is then valid only if the batch commits. Otherwise it
// has seen only committed state, and needs only a Confirm, by which a quorum confirms that the
// round is still current (confirm.go).
func (c *committer) evaluate(l *Leader, r *Request) {
	if hasFailed := l.failIfOtherRound(r); hasFailed {
		return
	}

	// A read-only transaction sees the committed state. One that writes is ordered after those in
	// the batch, and sees their writes too.
	recordOf := func(key []byte) Record {
		if r.IsRead {
			return c.locks[string(key)].rec
		}
		return *c.locks[string(key)].latest()
	}
	r.prepare(l, c.now)
	passesChecks := r.checkTxn(recordOf, l.Round)

	wantsToWrite := passesChecks && !r.IsRead
	r.addsData = wantsToWrite && c.txnAddsData(r)
	isRefused := l.refuseIfFull(r)
	doesWrite := wantsToWrite && !isRefused

	t := r.Txn
	if !doesWrite {
		isWritten := func(k *keyLock) bool { return k.isWritten }
		sawUncommitted := !r.IsRead && slices.ContainsFunc(t.locks, isWritten)
		if !sawUncommitted {
			l.completeAfterConfirm("", r)
			return
		}
	}

	if doesWrite {
		for i := range t.Writes {
			k := c.locks[string(t.Writes[i].Key)]
			k.next = t.write(i, l.nextAt())
			k.isWritten = true
			l.sequence++
		}
	}

	// The transaction takes effect when the commit record is chosen, so the keys that it has only
	// read or checked must not change until then either.
	for _, k := range t.locks {
		if !k.isHeld {
			k.isHeld = true
			c.held = append(c.held, k)
		}
	}
	r.IsProposed = doesWrite
	c.batch = append(c.batch, r)
}

// needsRecord reports whether there is a reason to propose a commit record. hasWriters is the
// result of evaluateWaiting.
func (c *committer) needsRecord(hasWriters bool) bool {
	// A batch is proposed at once. If another commit record is outstanding, that one has no
	// transactions and only omits applied entries, so the new record may replace it. All other
	// reasons can wait until the outstanding record is decided.
	if len(c.batch) > 0 {
		return true
	}
	if c.record.isOutstanding() {
		return false
	}

	needsFirstRecord := hasWriters && !c.isRecordChosen
	return c.isRecordDue || needsFirstRecord || c.wouldUnblockRequest()
}

// wouldUnblockRequest reports whether a request waits for a key that the next commit record would
// free.
func (c *committer) wouldUnblockRequest() bool {
	wouldUnblock := func(k *keyLock) bool {
		wouldBeOmitted := k.isApplied || !k.hasEntry
		return wouldBeOmitted && k.blocksRequest(c.now)
	}
	return slices.ContainsFunc(c.chosenEntries, wouldUnblock) ||
		slices.ContainsFunc(c.held, wouldUnblock)
}

// propose proposes a commit record with the entries of the previous record that are neither applied
// nor replaced, and with the writes of the batch. It attaches a note for each new version, from
// which a sender can learn the outcome of its write after this leader has failed; see package
// attempt.
func (c *committer) propose(l *Leader) {
	var value, notes []byte
	c.proposedEntries = emptied(c.proposedEntries)
	c.isRecordDue = false

	for _, k := range c.chosenEntries {
		if !k.isApplied && !k.isWritten {
			value = appendCommitEntry(value, k.name, &k.rec)
			c.proposedEntries = append(c.proposedEntries, k)
		}
	}

	for _, k := range c.held {
		if k.isWritten {
			value = appendCommitEntry(value, k.name, &k.next)
			c.proposedEntries = append(c.proposedEntries, k)
			notes = l.appendVersionNote(notes, k.next.Version, l.stateOf(&k.rec), nil)
		}
	}

	if c.record.name == "" {
		c.record.name = string(CommitKey(l.Partition))
	}

	// proposeNew makes the next position the version of the record.
	c.record.notes = l.appendVersionNote(notes, l.nextAt(), KeyState{Version: c.version}, c.batch)
	value = l.removals.commitValue(value)
	c.record.proposeNew(l, Record{Deleted: value == nil, Value: value})
	// An acceptor with a full disk may store the record if it adds no data; see diskfull.go.
	c.record.mayUseReserve = value != nil && !anyAddsData(c.batch)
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

// finishRecord acts on the result of a Learn or an Accept of the commit record.
func (c *committer) finishRecord(l *Leader, result exchangeResult) {
	if result == undecided {
		return
	}

	c.isDirty = true
	switch {
	case result == learned:
		// An earlier leader may have left a later commit record on a minority that the Learn has
		// missed. This leader is about to change keys that the transactions in that record have
		// checked, so it must never be chosen. Proposing the learned record again outranks it.
		next := l.reproposal(c.record.rec)
		base := KeyState{Version: c.record.rec.Version}
		c.record.notes = l.appendVersionNote(nil, next.Version, base, nil)
		c.record.propose(l, next, nil)
	case result == chosen && c.isRecovering:
		c.recovered(l)
	case result == chosen:
		c.committed(l)
	case result == failed && c.isRecovering:
		c.failRecovery(l, c.record.failure(l))
	case result == failed:
		c.failRecord(l)
	}
}

// committed is called when the proposed commit record has been chosen. It completes the batch and
// starts to apply its writes. No earlier commit record can be chosen any more, so it also releases
// the keys that have no entry in this one.
func (c *committer) committed(l *Leader) {
	for _, k := range c.chosenEntries {
		k.hasEntry = false // set again below if the new record has an entry too
		c.touch(k)
	}

	for _, k := range c.held {
		if k.isWritten {
			k.rec = k.next
			k.isWritten = false
			k.isApplied = false
			l.reportChosen(k.name, &k.rec)
			c.startApply(l, k)
		}
		k.isHeld = false
		c.touch(k)
	}

	previous := c.chosenEntries
	c.chosenEntries = c.proposedEntries
	c.proposedEntries = emptied(previous)
	c.unappliedBytes = 0
	for _, k := range c.chosenEntries {
		k.hasEntry = true
		if !k.isApplied {
			c.unappliedBytes += k.entryBytes()
		}
	}

	l.Done = append(l.Done, c.batch...)
	c.version = c.record.next.Version
	c.isRecordChosen = true
	c.batch = emptied(c.batch)
	c.held = emptied(c.held)
	l.removals.committed(l)
}

// failRecord fails the batch when no quorum is possible for the commit record. An acceptor may have
// stored that record, and a later leader could still get it chosen. The keys of the batch therefore
// stay held until a later record is chosen. They can still be read.
func (c *committer) failRecord(l *Leader) {
	why := c.record.failure(l)
	isRefusedByAll := c.record.isRefusedByAll(l)
	for _, r := range c.batch {
		if isRefusedByAll {
			r.IsProposed = false // no acceptor has the record, so the outcome is known
		}
		l.fail(r, why)
	}
	c.batch = nil
	l.removals.commitFailed(why)

	for _, k := range c.held {
		k.isWritten = false
		k.next = Record{}
	}

	// Other requests were waiting for this record too: those that need a key that it would have
	// released and, if it was the first record, all transactions that write.
	for _, k := range slices.Concat(c.held, c.chosenEntries) {
		c.failBlocked(l, k, why)
	}
	if !c.isRecordChosen {
		c.failTxns(l, why, func(r *Request) bool { return !r.IsRead })
	}
}

// recovered starts to serve the partition, once the commit record that earlier leaders have left
// has been chosen in this round.
func (c *committer) recovered(l *Leader) {
	rec := c.record.next
	c.record.rec = Record{} // it may be large, and would stay in memory for the rest of the round
	entries, err := DecodeCommit(rec.Value)
	if err != nil {
		c.failRecovery(l, err)
		return
	}

	c.isRecovering = false
	c.isRecordChosen = true
	c.version = rec.Version

	// Replicas delete the records below a floor only after a later commit record has told them
	// that the floor was chosen. The previous leader may not have got that far.
	floors, _, _ := floor.Cut(rec.Value) // cannot fail, because DecodeCommit has decoded them
	l.removals.adopt(floors)
	if floors.Changes > 0 && !floors.IsChosen {
		c.requestRecord()
	}

	// It is unknown which entries the previous leader has applied, so all are applied again.
	for _, e := range entries {
		k := c.lockOf(e.Key)
		k.rec = e.Record
		k.isKnown = true
		k.hasEntry = true
		c.chosenEntries = append(c.chosenEntries, k)
		c.unappliedBytes += k.entryBytes()

		// The key is not free, so the requests that wait for it move to the queue of its lock.
		if active := l.keys[k.name]; active != nil {
			k.queue = active.queue
			active.queue = nil
			l.releaseIfIdle(active)
		}
		c.startApply(l, k)
		c.touch(k)
	}

	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		l.startKey(l.keys[name], c.now)
	}
}

// failRecovery fails all requests, because none can be served without the commit record.
func (c *committer) failRecovery(l *Leader, why error) {
	c.isRecordDue = false
	c.failTxns(l, why, func(*Request) bool { return true })
	for _, r := range l.removals.takeWaiting() {
		l.fail(r, why)
	}
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		l.keys[name].failQueue(l, why)
	}
}

// resend is the committer's part of [Leader.Resend].
func (c *committer) resend(l *Leader) {
	if !c.isBusy() {
		return
	}

	c.ticks++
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
	if !c.record.isOutstanding() && c.isClearable() {
		c.isRecordDue = true
	}

	// Let advanceLock look at every lock again, for example to discard cancelled requests.
	for _, k := range c.sortedLocks() {
		c.touch(k)
	}
	c.advance(l, c.now)
}

// drop is the committer's part of [Leader.Drop].
func (c *committer) drop(l *Leader, isDropped func(key string) bool, why error) {
	c.failTxns(l, why, func(r *Request) bool {
		for key := range r.Txn.Keys() {
			if isDropped(string(key)) {
				return true
			}
		}
		return false
	})

	for _, k := range c.sortedLocks() {
		if isDropped(k.name) {
			c.failSingleKeyRequests(l, k, why)
		}
	}
	c.advance(l, c.now)
}
