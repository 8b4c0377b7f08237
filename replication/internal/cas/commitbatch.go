package cas

import (
	"cmp"
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/wire"
)

// This file evaluates the transactions that are ready, collects them in a batch, and proposes the
// commit record of that batch. These are stage 2 and the start of stage 3 of the committer
// (committer.go).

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

		if r.Txn.obstacle != nil {
			c.leaveQueues(r)
			c.awaitIntent(l, r)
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
			size := int(r.Txn.Size()) + len(r.Txn.locks)*entryOverhead
			r.Txn.obstacle = cmp.Or(c.intentWithClaim(r.Txn), c.intentInTheWay(batchBytes+size))
			if r.Txn.obstacle != nil {
				c.isDirty = true
				return false
			}
			batchBytes += size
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
	t := r.Txn
	if t.is(wire.Decide) && !c.decisions.isOpen(t.Step.ID) {
		l.fail(r, ErrOtherRound)
		return
	}
	if r.IsFence {
		r.FencedCommit = c.version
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

	if !doesWrite {
		isWritten := func(k *keyLock) bool { return k.isWritten }
		sawUncommitted := !r.IsRead && slices.ContainsFunc(t.locks, isWritten)
		if !sawUncommitted {
			l.completeAfterConfirm("", r)
			return
		}
	}

	switch {
	case doesWrite && t.is(wire.Prepare):
		c.prepare(l, t)
	case doesWrite:
		for i := range t.Writes {
			k := c.locks[string(t.Writes[i].Key)]
			k.next = t.write(i, l.nextAt())
			k.isWritten = true
			l.sequence++
		}
		if t.is(wire.Decide) {
			c.decisions.propose(t.Step.ID)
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
	// If the home hears of it at once, one record there clears both its entries and its mark.
	finishesIntent := len(c.finishing) > 0 && c.isOutdated && c.unappliedBytes == 0 &&
		!c.expectsBatch()
	return c.isRecordDue || needsFirstRecord || finishesIntent || c.wouldUnblockRequest()
}

// batchMillis is the time between two batches up to which a partition counts as busy.
const batchMillis = 300

// expectsBatch reports whether another batch will probably replace the commit record soon, which
// saves the write that would clear it.
func (c *committer) expectsBatch() bool {
	previous, last := c.lastBatches[0], c.lastBatches[1]
	isRecent := c.now >= last && c.now-last < batchMillis
	return isRecent && previous != 0 && last-previous < batchMillis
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

// propose proposes the next commit record. It attaches a note for each new version, from which a
// sender can learn the outcome of its write after this leader has failed; see package attempt.
func (c *committer) propose(l *Leader) {
	var notes []byte
	value := encodeHead(c.storedIntents(), c.decisions.marks())
	if len(c.batch) > 0 {
		c.hasWaited = false
		c.lastBatches = [2]int64{c.lastBatches[1], c.now}
	}
	c.proposals++
	c.proposedEntries = emptied(c.proposedEntries)
	c.isRecordDue = false
	c.isOutdated = false

	for _, k := range c.chosenEntries {
		if !k.isApplied && !k.isWritten {
			value = appendCommitEntry(value, k.name, &k.rec)
			c.addProposedEntry(k)
		}
	}

	for _, k := range c.held {
		if k.isWritten {
			value = appendCommitEntry(value, k.name, &k.next)
			c.addProposedEntry(k)
			notes = l.appendVersionNote(notes, k.next.Version, l.stateOf(&k.rec), nil)
		}
	}

	for _, in := range c.intents {
		for i := 0; i < len(in.Writes) && !in.isChosen; i++ {
			base := l.stateOf(in.locks[i].latest())
			notes = l.appendVersionNote(notes, in.Writes[i].Version, base, nil)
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
	if invariants.Enabled {
		c.assertRecord(l)
	}
}

// addProposedEntry notes that the outstanding commit record has a write of k.
func (c *committer) addProposedEntry(k *keyLock) {
	if k.proposedIn != c.proposals {
		k.proposedIn = c.proposals
		c.proposedEntries = append(c.proposedEntries, k)
	}
}
