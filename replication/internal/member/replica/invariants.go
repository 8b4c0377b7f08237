package replica

import (
	"math"
	"slices"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file states the invariants of a Replica. No assertion reads the store, because tests count
// its reads and make them fail.

// descends reports whether a clock covers all writes of an earlier one. Markers may be retired.
func descends(clock, earlier version.Clock) bool {
	isLost := func(d version.Dot) bool { return !clock.Covers(d) }
	return !slices.ContainsFunc(earlier.Writes(), isLost)
}

func hasDot(o *version.Object, d version.Dot) bool {
	return slices.ContainsFunc(o.Siblings, func(s version.Sibling) bool { return s.Dot == d })
}

// assertLocked checks that a partition is locked. It cannot tell by whom.
func (st *objectStore) assertLocked(part ring.Partition) {
	invariants.Assert(!st.parts[part].mu.TryLock(), "a partition changes only under its lock")
}

// assertResult checks a Work that Do has executed.
func (w *Work) assertResult(sync bool) {
	// The acceptor goes on after ErrInDoubt, which makes the sync fail too.
	hasFailed := w.Result.Err != nil && (w.Kind != WorkPaxos || !IsVisible(w.Result.Err))
	invariants.Assert(!hasFailed || !sync,
		"failed work is not synced, because the result of the sync would replace its error")
	invariants.Assert(!w.unsynced || sync, "a batch is withheld from peers only until its sync")
	if w.Kind == WorkJob && w.Result.Err == nil {
		invariants.Assert(sync == (w.Durability != lsm.NoSync),
			"a job is synced exactly if its continuation waits for that")
	}
}

// AssertReleased checks a Work that is about to be recycled.
func (w *Work) AssertReleased() {
	invariants.Assert(w.reserved == 0, "finished work has returned its memory to the budget")
	invariants.Assert(!w.unsynced, "a finished batch no longer withholds its keys")
}

// assertNewDots checks that each dot of an update is new, and records the last. Actor and sequence
// number add up to the incarnation and the counter at which a dot was assigned; see actor.go.
func (wr *writer) assertNewDots(p *partition, dots []version.Dot) {
	for _, d := range dots {
		incarnation := d.Actor.Incarnation()
		position := uint64(incarnation)<<counterBits + d.Seq
		invariants.Assert(d.Actor.Node() == wr.objects.self.Number(),
			"a node assigns only its own dots")
		invariants.Assert(position > p.lastDot, "the dots of a partition never repeat")
		p.lastDot = position

		// Only a corrupt record names a future incarnation, and the last one has no successor.
		isValid := p.handedOffIn <= wr.incarnation.current.Load() && p.handedOffIn < math.MaxUint32
		invariants.Assert(incarnation > p.handedOffIn || !isValid,
			"an actor that may have forgotten its dots assigns no more")
	}
}

// assertUpdated checks the object that results from writing s for x, one key of w. newest is the
// latest timestamp that the write has seen.
func (c *change) assertUpdated(w, x *Work, s *version.Sibling, newest, ceiling version.Stamp) {
	invariants.Assert(c.next.Clock.Covers(s.Dot), "the clock of an object covers its latest write")
	invariants.Assert(ceiling == 0 || s.Stamp <= ceiling, "no timestamp exceeds its ceiling")
	// A forged timestamp may have no successor.
	if newest <= math.MaxInt64 && !w.IsSecondRound {
		invariants.Assert(s.Stamp > c.old.MaxStamp(),
			"a write has a later timestamp than the values that it finds")
	}
	if w.ChangesExpiryAt != 0 {
		invariants.Assert(!hasDot(&c.next, s.Dot), "a change of expiry adds no value")
		return
	}
	if cas.IsCommitKey(c.key) {
		return // a part of the context is ignored
	}

	context := version.Context{Clock: x.Seen, Unread: x.Unread}
	invariants.Assert(len(x.Unread) > 0 || descends(c.next.Clock, x.Seen),
		"an object descends from its causal context")
	for _, kept := range c.next.Siblings {
		invariants.Assert(kept.Dot == s.Dot || !(w.Blind || context.Covers(kept.Dot)),
			"a write replaces every value that it has seen, and a blind write all of them")
	}
}

// assertMerged checks next, the result of merging theirs into the stored object.
func (c *change) assertMerged(theirs, next *version.Object) {
	invariants.Assert(descends(next.Clock, c.old.Clock) && descends(next.Clock, theirs.Clock),
		"a merge descends from both of its objects")

	// Markers and other policies drop values too.
	hasOnlyWrites := func(o *version.Object) bool { return len(o.Clock.Writes()) == len(o.Clock) }
	if c.policy != version.KeepSiblings || !hasOnlyWrites(&c.old) || !hasOnlyWrites(theirs) {
		return
	}
	for _, s := range c.old.Siblings {
		invariants.Assert(hasDot(next, s.Dot) || theirs.Clock.Covers(s.Dot),
			"a merge drops only the values that the other object has seen")
	}
}

// countKeys returns the number of entries of b whose key starts with prefix.
func countKeys(b *lsm.Batch, prefix byte) (n int) {
	b.Each(func(_ lsm.Kind, key, _ []byte) bool {
		if key[0] == prefix {
			n++
		}
		return true
	})
	return n
}

// assertWritable checks the batch of a write before it is applied. hinted has the targets whose
// counts the write will raise.
func (wr *writer) assertWritable(w *Work, b *lsm.Batch, changes []change, hinted []uint32) {
	wr.trees.assertStaged(b, w.Part, changes)
	invariants.Assert(countKeys(b, HintPrefix) == len(hinted),
		"a write counts the hints that its batch stores")
	for i := range changes {
		invariants.Assert(w.Epoch >= wr.objects.parts[w.Part].fence.Load(),
			"no write for the previous owners passes the fence")
		invariants.Assert(descends(changes[i].next.Clock, changes[i].old.Clock),
			"a stored object descends from the one that it replaces")
		invariants.Assert(changes[i].next.Fits(), "a stored object fits into one message")
	}
}

// assertKnowsWriters checks changes that have become visible.
func (wr *writer) assertKnowsWriters(changes []change) {
	for i := range changes {
		for _, d := range changes[i].next.Clock.Writes() {
			isOwn := d.Actor.Node() == wr.objects.self.Number()
			invariants.Assert(isOwn || wr.peers.of(d.Actor.Node()) >= d.Actor.Incarnation(),
				"a replica knows the incarnation of every dot that it stores")
		}
	}
}

// assertStaged checks a batch with changes of objects before it is applied.
func (ts *treeStore) assertStaged(b *lsm.Batch, part ring.Partition, changes []change) {
	ts.objects.assertLocked(part)
	invariants.Assert(countKeys(b, DataPrefix) == len(changes),
		"the Merkle tree learns of every object that a batch writes")
	invariants.Assert(!ts.parts[part].persisted || countKeys(b, TreePrefix) == len(changes),
		"an object and its Merkle leaf are written in one batch")
	for i := 0; i < len(changes) && ts.parts[part].tracked; i++ {
		changes[i].assertDelta()
	}
}

// assertDelta checks the effect of a change on a tracked Merkle tree.
func (c *change) assertDelta() {
	invariants.Assert(c.leaf == ring.LeafOf(ring.KeyHash(c.key)), "a change goes to its key's leaf")
	invariants.Assert(c.newHash == EntryHashOf(c.key, &c.next),
		"the Merkle tree gains the hash of the object that was written")
	invariants.Assert(c.stub != nil || c.oldHash == EntryHashOf(c.key, &c.old),
		"the Merkle tree loses the hash of the object that was replaced")
}

// assertState checks the state of a Merkle tree. The caller holds partition.mu.
func (s *merkleState) assertState() {
	invariants.Assert(s.tracked || (!s.built && s.tree == nil),
		"a Merkle tree exists only while every write updates it")
	invariants.Assert(s.built || !s.persisted, "only a complete Merkle tree is persisted")
}

// assertState checks the counts of hints. The caller holds h.mu.
func (h *HintCounts) assertState() {
	sum := 0
	for _, n := range h.count {
		invariants.Assert(n != 0, "only the nodes with hints are targets")
		sum += n
	}
	invariants.Assert(h.total.Load() == int64(sum), "the total of hints is the sum of all targets")
}

// assertState checks the keys of unsynced batches. The caller holds u.mu.
func (u *unsyncedKeys) assertState() {
	batches := u.batches.Load()
	invariants.Assert(batches >= 0, "a batch is released once")
	invariants.Assert((batches == 0) == (len(u.keys) == 0),
		"keys are withheld exactly while a batch awaits its sync")
}

// assertOnlyDeletions checks the objects that a purge of tombstones removes.
func assertOnlyDeletions(changes []change) {
	for i := range changes {
		for _, s := range changes[i].old.Siblings {
			invariants.Assert(s.Tombstone || s.Emptied, "a purge of tombstones removes no value")
		}
	}
}
