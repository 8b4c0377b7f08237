package cas

import (
	"maps"
	"slices"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
)

// committer executes the transactions on several keys for a [Leader]. The package documentation
// describes the protocol.
//
// Responses and new requests only record what has happened and set isDirty. advance then takes all
// steps that have become possible, so that no method of the committer is entered twice.
type committer struct {
	// These fields outlive a round.
	arrivals []*Request // transactions that are not in the lines of their keys yet
	now      int64      // wall clock of the latest event, in Unix milliseconds

	isRecordReported bool // an acceptor has reported a commit record in its promise
	isRecovering     bool // nothing may be served until the commit record has been chosen again
	isRecordChosen   bool // a commit record has been chosen in this round
	isRecordDue      bool // a commit record must be proposed even if no request needs one
	isDirty          bool // advance has work to do
	ticks            int  // calls of again

	version         At         // of the last commit record that was chosen in this round
	record          exchange   // of the commit record
	batch           []*Request // the transactions that are done when record is chosen
	proposedEntries []*keyLock // the keys that record names

	locks          map[string]*keyLock
	waiting        []*Request // transactions in the lines, in order of arrival
	touched        []*keyLock // locks that need advanceLock
	held           []*keyLock // locks with isHeld
	chosenEntries  []*keyLock // locks with isNamed
	unappliedBytes int        // size of the entries of named that are not applied

	fetches, applies window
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

// requestRecord makes the next call of advance propose a commit record.
func (c *committer) requestRecord() { c.isRecordDue, c.isDirty = true, true }

// isClearable reports whether another commit record would release keys.
func (c *committer) isClearable() bool {
	return len(c.held) > 0 || (len(c.chosenEntries) > 0 && c.unappliedBytes == 0)
}

func (c *committer) isBusy() bool {
	return len(c.locks)+len(c.arrivals) > 0 || c.isRecordDue || c.record.isOutstanding()
}

// add queues a request and returns true, unless it is for the register of a key without a lock.
func (c *committer) add(name []byte, r *Request) bool {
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
	c.isDirty = c.isDirty || c.isRecovering // a failed recovery is repeated on demand
	return false
}

// beginRound is called when a quorum has promised the round. If none of its members stores a commit
// record, none was ever chosen, and therefore none with writes was ever proposed.
func (c *committer) beginRound(l *Leader) {
	c.isRecovering = c.isRecordReported
	c.isRecordDue = c.isRecordDue || c.isRecovering
	c.isDirty = c.isBusy()
	if !c.isRecordReported {
		l.removals.adopt(floor.Set{})
	}
}

// endRound dissolves the locks, because another leader may now change their keys.
func (c *committer) endRound(l *Leader, hadRound bool) {
	for _, k := range c.sortedLocks() {
		for _, r := range k.queue {
			if !r.spansKeys {
				active := l.activate([]byte(k.name))
				active.queue = append(active.queue, r)
			}
		}
	}
	*c = committer{arrivals: slices.Concat(l.failProposedWrites(c.batch), c.waiting, c.arrivals), now: c.now,
		isRecordDue: c.isRecordDue && !hadRound}
}

// advance takes all steps that are possible.
func (c *committer) advance(l *Leader, now int64) {
	for c.now = now; c.isDirty && l.IsLeading; {
		c.isDirty = false
		switch {
		case l.sequence >= maxRecordsPerRound:
			l.End()
		case !c.isRecovering:
			c.step(l)
		case !c.record.isOutstanding() && l.IsBusy():
			c.isRecordDue = false
			c.record.name = string(CommitKey(l.Partition))
			c.record.learn(l)
		}
	}
}

func (c *committer) step(l *Leader) {
	for _, r := range c.arrivals {
		c.admit(r)
	}
	c.arrivals = emptied(c.arrivals)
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

	mayPropose := len(c.batch) == 0 && c.unappliedBytes <= maxCarriedBytes
	// The first commit record of a partition has no writes. Once it is chosen, every later leader
	// finds a commit record in the promises, whether or not it knows the cluster's feature level.
	mayWrite := mayPropose && c.isRecordChosen
	hasWriters := false
	size := 0
	c.waiting = slices.DeleteFunc(c.waiting, func(r *Request) bool {
		hasWriters = hasWriters || (!r.IsRead && !r.IsGone)
		if !r.IsGone && ((!r.IsRead && !mayWrite) || !c.isReady(r)) {
			return false
		}
		if !r.IsGone && !r.IsRead {
			size += int(r.Txn.Size()) + len(r.Txn.Writes)*entryOverhead
			mayWrite = len(c.batch) == 0 || size <= maxBatchBytes
			if !mayWrite {
				return false
			}
		}
		c.leaveQueues(r)
		if !r.IsGone {
			c.evaluate(l, r)
		}
		return true
	})
	// A record with transactions replaces an outstanding one that only omits entries.
	if mayPropose && (len(c.batch) > 0 ||
		(!c.record.isOutstanding() && (c.isRecordDue || (hasWriters && !c.isRecordChosen) || c.wouldUnblockRequest()))) {
		c.propose(l)
	}
}

// evaluate executes a transaction that is ready. It joins the batch if it writes, or if it has seen
// a write of the batch. Otherwise it has seen only committed state, and needs only a Confirm.
func (c *committer) evaluate(l *Leader, r *Request) {
	if l.failIfOtherRound(r) {
		return
	}

	t := r.Txn
	r.prepare(l, c.now)
	writes := r.checkTxn(func(key []byte) Record {
		if r.IsRead {
			return c.locks[string(key)].rec
		}
		return *c.locks[string(key)].latest()
	}, l.Round) && !r.IsRead

	r.addsData = writes && c.txnAddsData(r)
	writes = writes && !l.refuseIfFull(r)
	isWritten := func(k *keyLock) bool { return k.isWritten }
	if r.IsRead || (!writes && !slices.ContainsFunc(t.locks, isWritten)) {
		l.completeAfterConfirm("", r)
		return
	}

	for i := 0; writes && i < len(t.Writes); i++ {
		k := c.locks[string(t.Writes[i].Key)]
		k.next = t.write(i, l.nextAt())
		k.isWritten = true
		l.sequence++
	}

	for _, k := range t.locks {
		if !k.isHeld {
			k.isHeld, c.held = true, append(c.held, k)
		}
	}
	r.IsSent, c.batch = writes, append(c.batch, r)
}

// wouldUnblockRequest reports whether a request waits for a key that the next commit record would free.
func (c *committer) wouldUnblockRequest() bool {
	isAwaited := func(k *keyLock) bool { return (k.isApplied || !k.hasEntry) && k.blocksRequest(c.now) }
	return slices.ContainsFunc(c.chosenEntries, isAwaited) || slices.ContainsFunc(c.held, isAwaited)
}

// propose proposes a commit record with the writes of the batch, and with the entries of the
// previous record that are neither applied nor replaced.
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

	c.record.notes = l.appendVersionNote(notes, l.nextAt(), KeyState{Version: c.version}, c.batch)
	value = l.removals.commitValue(value)
	c.record.proposeNew(l, Record{Deleted: value == nil, Value: value})
	c.record.mayUseReserve = value != nil && !anyAddsData(c.batch)
}

// receive processes a response to one of the committer's ballots.
func (c *committer) receive(l *Leader, from ring.NodeID, m *Message) {
	if IsCommitKey(m.Key) {
		c.finishRecord(l, c.record.receive(l, from, m))
	} else if k := c.locks[string(m.Key)]; k != nil {
		c.finishApply(l, k, k.apply.receive(l, from, m))
	}
}

// finishRecord handles the end of a ballot of the commit record.
func (c *committer) finishRecord(l *Leader, result exchangeResult) {
	c.isDirty = c.isDirty || result != undecided
	switch {
	// A later commit record may be on a minority. Proposing this one again ensures that the other
	// can never be chosen, when the keys that its transactions have read may have changed.
	case result == learned:
		next := l.reproposal(c.record.rec)
		c.record.notes = l.appendVersionNote(nil, next.Version, KeyState{Version: c.record.rec.Version}, nil)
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

// committed completes the batch, starts to apply its writes, and releases the keys that the chosen
// record does not name. No earlier commit record can be chosen any more.
func (c *committer) committed(l *Leader) {
	for _, k := range c.chosenEntries {
		k.hasEntry = false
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

	c.chosenEntries, c.proposedEntries, c.unappliedBytes = c.proposedEntries, emptied(c.chosenEntries), 0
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

// failRecord fails the batch when no quorum is possible. Its keys stay held until a later record is
// chosen, because an acceptor may have stored this one. They can still be read.
func (c *committer) failRecord(l *Leader) {
	why, isRefused := c.record.failure(l), c.record.isRefusedByAll(l)
	for _, r := range c.batch {
		r.IsSent = r.IsSent && !isRefused
		l.fail(r, why)
	}

	c.batch = nil
	l.removals.commitFailed(why)
	for _, k := range c.held {
		k.isWritten = false
		k.next = Record{}
	}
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
	c.record.rec = Record{} // nothing else replaces it in this round, and it may be large
	entries, err := DecodeCommit(rec.Value)
	if err != nil {
		c.failRecovery(l, err)
		return
	}

	c.isRecovering = false
	c.isRecordChosen = true
	c.version = rec.Version
	floors, _, _ := floor.Cut(rec.Value) // DecodeCommit has decoded them
	l.removals.adopt(floors)
	if floors.Changes > 0 && !floors.IsChosen {
		c.requestRecord()
	}

	for _, e := range entries {
		k := c.lockOf(e.Key)
		k.rec = e.Record
		k.isKnown = true
		k.hasEntry = true
		c.chosenEntries = append(c.chosenEntries, k)
		c.unappliedBytes += k.entryBytes()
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

// resend is the committer's part of [Leader.Again]. It also clears the commit record. Doing so only
// now saves a write per transaction, because a busy partition replaces the record anyway.
func (c *committer) resend(l *Leader) {
	if !c.isBusy() {
		return
	}

	c.ticks++
	c.finishRecord(l, c.record.resend(l))
	for _, k := range c.chosenEntries {
		if !k.isApplied && !k.apply.isOutstanding() && c.ticks%applyRetryTicks == 0 {
			c.startApply(l, k)
		} else {
			c.finishApply(l, k, k.apply.resend(l))
		}
	}

	if !c.record.isOutstanding() && c.isClearable() {
		c.isRecordDue = true
	}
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
