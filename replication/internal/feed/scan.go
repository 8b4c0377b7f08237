package feed

import (
	"bytes"
	"slices"

	"kvd/replication/ring"
)

// A scan delivers all keys of some partitions, because the journals may lack their changes. Each
// round, the members list their keys from Cursor.scanFrom on, and the watcher reads those keys like
// the keys of journal entries. The section Scans of the package comment defines unread, unconfirmed
// and reset.
//
// The listed keys form a queue, whose entries are settled in order: an entry is settled once a read
// of its key reflects it. See settle.go, also for when a queue is stuck.
//
// The cursor keeps the state between rounds (see cursor.go):
//
//   - scanning has the partitions of the current scan, and scanFrom is its position.
//   - For each member's journal, missed has the unconfirmed partitions that it has not listed.
//   - scanStuck is the time since which the scan has been stuck or, between scans, since which the
//     next one has been postponed.
//   - rescanned is when a repeated scan of unconfirmed partitions last began, or ended without
//     confirming all of them. The next one is due Options.StuckTimeout later.
//
// Both times are of type stuckSince, in which 0 means not set. Its method continued keeps a time
// that is set, and returns the current time if it is unset or lies in the future.
//
// round.go has the tests on responses. A member is complete (isComplete) if it has responded and
// has all its data of a partition. A partition is readable (isReadable) if a majority of its owners
// is complete.

// scanStep is the part of a scan that falls into one round.
type scanStep struct {
	*queue
	places []ScanKey // the position of each entry in the scan
	end    ScanKey   // the keys before it are listed; empty at the end of the scan
	// isBlocked means that the step ends early, because the next partition has no quorum.
	isBlocked bool
}

// beginScan announces the reset if the cursor is at the beginning of a scan. A program that crashes
// after a reset must receive it again from its saved cursor. The reset must thus follow from that
// cursor alone, so a round calls beginScan before it changes the cursor in any other way.
func (r *Round) beginScan() {
	c := &r.cursor
	if len(c.scanFrom) > 0 {
		return
	}
	r.batch.Reset = c.NextReset()
	c.unread = c.unread.without(c.scanning)
	c.unconfirmed = c.unconfirmed.without(c.scanning)
	for i := range c.journals {
		c.journals[i].missed = c.journals[i].missed.without(c.scanning)
	}
}

// queueScan queues the keys that the members have listed. It stops where the shortest listing ends,
// because later keys may be missing. The scan pauses for a round if the members disagree on the
// owners.
func (r *Round) queueScan() {
	disagrees := func(p Page) bool { return p.Layout != r.layout.ID }
	if r.cursor.scanning.IsEmpty() || slices.ContainsFunc(r.response.Pages, disagrees) {
		return
	}

	s := &scanStep{queue: r.newQueue(nil, r.cursor.scanStuck)}
	for _, p := range r.response.Pages {
		if len(p.ListNext) > 0 && s.isBeforeEnd(p.ListNext) {
			s.end = p.ListNext
		}
	}
	r.endAtMissingQuorum(s)

	type listed struct {
		place ScanKey
		entry Entry
	}
	var all []listed
	for _, p := range r.response.Pages {
		for _, e := range p.Listed {
			if place := r.placeOf(e.Key); s.isBeforeEnd(place) {
				all = append(all, listed{place, e})
			}
		}
	}
	slices.SortStableFunc(all, func(a, b listed) int { return bytes.Compare(a.place, b.place) })
	for _, l := range all {
		s.places = append(s.places, l.place)
		s.entries = append(s.entries, l.entry)
	}
	r.scan = s
	r.queues = append(r.queues, s.queue)
}

func (s *scanStep) isBeforeEnd(place ScanKey) bool {
	return len(s.end) == 0 || bytes.Compare(place, s.end) < 0
}

func (r *Round) placeOf(key []byte) ScanKey {
	if r.response.IsStandalone {
		return NewScanKey(0, key)
	}
	return NewScanKey(ring.PartitionOf(key), key)
}

// scannedUpTo returns the partitions of the scan that may have keys from Cursor.scanFrom up to the
// given end.
func (r *Round) scannedUpTo(end ScanKey) (parts []ring.Partition) {
	first, _ := r.cursor.scanFrom.Split()
	last, key := end.Split()
	entersLast := len(key) > 0 && !bytes.Equal(end, r.cursor.scanFrom)
	for part := range r.cursor.scanning.All() {
		isBeforeEnd := len(end) == 0 || part < last || (part == last && entersLast)
		if part >= first && isBeforeEnd {
			parts = append(parts, part)
		}
	}
	return parts
}

// endAtMissingQuorum ends the step at the first partition that too few owners have listed. Once the
// scan has waited long enough, it leaves such partitions to a later one.
func (r *Round) endAtMissingQuorum(s *scanStep) {
	for _, part := range r.scannedUpTo(s.end) {
		if r.isReadable(part) {
			continue
		}

		r.noteObstacle(errNoQuorum(part))
		if s.hasTimedOut {
			s.hasGivenUp = true
			r.cursor.unread.Add(part)
			continue
		}

		s.isBlocked = true
		s.end = NewScanKey(part, nil)
		if bytes.Compare(s.end, r.cursor.scanFrom) < 0 {
			s.end = r.cursor.scanFrom
		}
		return
	}
}

// endScan advances the scan past the settled keys.
func (r *Round) endScan() {
	c := &r.cursor
	s := r.scan
	n := r.pass(s.queue) // the number of leading entries that are settled or given up
	next := s.end
	if n < len(s.entries) {
		next = s.places[n]
	} else if s.isBlocked {
		s.isStuck = true
	}

	c.scanStuck = s.stuckAfter(n, r.response.Millis)
	if s.canAdvance(n, len(s.entries)) {
		r.batch.HasMore = true
	}
	for _, part := range r.scannedUpTo(next) {
		r.noteMissed(part)
	}

	c.scanFrom = bytes.Clone(next)
	if len(next) > 0 {
		return
	}

	// The scan is complete. If it was a repeat and has left partitions unconfirmed, the wait for
	// the next repeat starts again.
	c.scanning = Set{}
	c.scanStuck = 0
	if c.unconfirmed.IsEmpty() {
		c.rescanned = 0
	} else if c.rescanned != 0 {
		c.rescanned = stuckSince(r.response.Millis)
	}

	for i := range c.journals {
		c.journals[i].missed = c.journals[i].missed.intersect(c.unconfirmed)
	}
}

// isConfirmable reports whether a scan in this round sees all copies of a partition. The partition
// must be at rest, which means that only its owners have data of it.
func (r *Round) isConfirmable(part ring.Partition) bool {
	return r.layout.parts[part].isAtRest && r.hasAllOwners(part)
}

// noteMissed records the present and future owners of a partition that this round has not listed.
func (r *Round) noteMissed(part ring.Partition) {
	if r.isConfirmable(part) {
		return
	}
	r.cursor.unconfirmed.Add(part)
	lists := &r.layout.parts[part]
	for _, node := range slices.Concat(lists.owners, lists.others) {
		isListed := slices.Contains(lists.owners, node) && r.isComplete(node, part)
		if j := r.cursor.find(node); j != nil && !isListed {
			j.missed.Add(part)
		}
	}
}

// scheduleScan chooses the partitions of the next scan, unless one is in progress. The argument has
// the partitions in which too few members count toward a quorum; see Round.withoutQuorum. An owner
// that the last scan has missed does not count, so a new scan may restore the quorum.
func (r *Round) scheduleScan(lacking Set) {
	c := &r.cursor
	if !c.scanning.IsEmpty() {
		return
	}

	// While the journals have a backlog, its entries may mark the same partitions as unread again,
	// and cause a second reset. The scan therefore waits for them. They pass quickly, because the
	// entries of unread partitions need no reads.
	if !c.unread.IsEmpty() && r.hasBacklog() && !r.hasTimedOut(c.scanStuck) {
		c.scanStuck = c.scanStuck.continued(r.response.Millis)
		return
	}

	c.scanStuck = 0
	for part := range c.unread.All() {
		if r.isReadable(part) {
			c.scanning.Add(part)
		}
	}

	// A scan that has failed to confirm a partition is likely to fail again, so repeats are spaced
	// out.
	if c.rescanned != 0 {
		c.rescanned = c.rescanned.continued(r.response.Millis)
	}
	isDue := c.rescanned == 0 || r.hasTimedOut(c.rescanned)
	for part := range c.unconfirmed.without(c.unread).All() {
		isConfirmable := r.isConfirmable(part)
		isLacking := lacking.Has(part)
		// A scan that restores a quorum need not wait. It cannot repeat at once, because it ends
		// only when a quorum has been listed.
		shouldScan := isConfirmable && isLacking
		if !shouldScan && isDue {
			shouldScan = isConfirmable || (isLacking && r.canListMissedOwner(part))
		}
		if shouldScan {
			c.scanning.Add(part)
			c.rescanned = stuckSince(r.response.Millis)
		}
	}
	r.batch.HasMore = r.batch.HasMore || !c.scanning.IsEmpty()
}

// hasBacklog reports whether the cursor is advancing through a journal that has further entries.
// Only entries that were written before the scan was postponed count, because new writes could
// otherwise keep postponing it.
func (r *Round) hasBacklog() bool {
	since := int64(r.cursor.scanStuck.continued(r.response.Millis))
	return slices.ContainsFunc(r.response.Pages, func(p Page) bool {
		j := r.cursor.find(p.Node)
		isOld := len(p.Entries) == 0 || p.Entries[0].Millis <= since
		return j.After < p.Head && j.stuck == 0 && isOld
	})
}

// canListMissedOwner reports whether a new scan would include an owner that the last one missed.
func (r *Round) canListMissedOwner(part ring.Partition) bool {
	isMissed := func(node uint32) bool {
		return r.isComplete(node, part) && r.cursor.find(node).missed.Has(part)
	}
	return r.isReadable(part) && slices.ContainsFunc(r.layout.parts[part].owners, isMissed)
}
