package cas

import (
	"maps"
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/internal/linear/floor"
)

// This file acts on the outcome of a commit record: it completes or fails the batch. For a new
// leader, it instead continues the recovery of the record that earlier leaders have left. The type
// committer (committer.go) describes the stages.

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

	for _, in := range c.intents {
		in.isChosen = true
	}
	l.Committed = c.decisions.chosen(l.Committed)

	l.Done = append(l.Done, c.batch...)
	c.version = c.record.next.Version
	c.isRecordChosen = true
	c.lastChosen = c.proposals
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
	c.decisions.failed()
	for _, in := range slices.Clone(c.intents) {
		if !in.isChosen { // its Prepare has failed, so it cannot commit
			c.release(in)
		}
	}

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
	if invariants.Enabled {
		invariants.Assert(l.sequence > 0 && rec.At == l.lastAt(),
			"a new leader gets the commit record chosen again before it serves")
	}
	c.record.rec = Record{} // it may be large, and would stay in memory for the rest of the round
	content, err := DecodeCommit(rec.Value)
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
	for _, e := range content.Entries {
		k := c.recoverLock(l, e.Key)
		k.rec = e.Record
		k.isKnown = true
		k.hasEntry = true
		c.chosenEntries = append(c.chosenEntries, k)
		c.unappliedBytes += k.entryBytes()
		c.startApply(l, k)
	}
	for i := range content.Intents {
		c.recoverIntent(l, &content.Intents[i])
	}
	c.decisions.recover(content.Marks)
	l.Committed = append(l.Committed, content.Marks...)

	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		l.startKey(l.keys[name], c.now)
	}
}

// recoverLock returns the lock of a key that the recovered commit record names. The key is not
// free, so the requests that wait for it move to the queue of the lock.
func (c *committer) recoverLock(l *Leader, key []byte) *keyLock {
	k := c.lockOf(key)
	if active := l.keys[k.name]; active != nil {
		k.queue = active.queue
		active.queue = nil
		l.releaseIfIdle(active)
	}
	c.touch(k)
	return k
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
