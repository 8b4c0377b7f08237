package repair

import (
	"slices"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// legacyExchange responds in the anti-entropy rounds of older releases, those up to version
// 0.4. Such a round begins as [AntiEntropy] describes, with the roots of the Merkle trees. It
// then repairs both nodes without a stream, by comparing the leaves of the trees, and then the keys
// in the leaves that differ. The initiator is on the left:
//
//	leaves  ──►            of a partition whose roots differ
//	        ◄── writes     the objects of leaves that are empty on the initiator
//	        ◄── digests    the keys, digests and timestamps in leaves that differ, and the
//	                       leaves that are empty on the responder; or a read error
//	writes  ──►            objects that are newer on the initiator, or only there
//	want    ──►            keys that are newer on the responder, or only there
//	        ◄── writes
type legacyExchange struct {
	env     *env.Env
	backoff *Backoff
	catchUp *CatchUp
}

// compareLeaves sends the objects of leaves that are empty on the initiator, and the digests of
// the other leaves that differ.
func (lx *legacyExchange) compareLeaves(from ring.NodeID, m *env.Message) {
	theirs, err := ring.DecodeLeaves(m.Body)
	if err != nil {
		lx.env.Counts.Malformed++
		return
	}

	keys := 0
	for _, leaf := range theirs {
		keys += int(leaf.Count)
	}

	lx.catchUp.notePeerKeys(m.Part, keys)
	tree, _ := lx.env.Replica.Tree(m.Part)
	if tree == nil || !lx.env.Place.Owns(lx.env.Self, m.Part) {
		lx.cannotCompare(from, m.ID, m.Part)
		return
	}

	ours := tree.Leaves()
	// The leaves that differ are empty on the initiator, empty here, or must be compared by key.
	var emptyThere, emptyHere, compareKeys [ring.Leaves]bool
	anyEmptyThere := false
	for _, leaf := range ring.Diff(ours, theirs) {
		switch {
		case theirs[leaf].Count == 0:
			emptyThere[leaf] = true
			anyEmptyThere = true
		case ours[leaf].Count == 0:
			emptyHere[leaf] = true
		default:
			compareKeys[leaf] = true
		}
	}

	if anyEmptyThere {
		lx.readObjects(from, m.Part, &emptyThere, nil)
	}

	// The Work reads the digests of the keys in the leaves compareKeys. Its fields After and Value
	// hold what workDone must also send to the initiator: the key from which the comparison starts,
	// and the two sets of leaves.
	w := &replica.Work{Kind: replica.WorkDigests, For: env.ForSync, From: from, ID: m.ID,
		Part: m.Part, Leaves: &compareKeys}
	w.After = append([]byte(nil), m.Key...)
	w.Value = append(appendLeafSet(nil, &compareKeys), appendLeafSet(nil, &emptyHere)...)
	lx.env.Do(w)
}

// appendLeafSet appends a set of leaves as a bitmap.
func appendLeafSet(dst []byte, set *[ring.Leaves]bool) []byte {
	var b replica.LeafSet
	for i, in := range set {
		if in {
			b.Add(i)
		}
	}
	return append(dst, b[:]...)
}

// want sends the objects of the keys that the initiator has requested.
func (lx *legacyExchange) want(from ring.NodeID, m *env.Message) {
	lx.readObjects(from, m.Part, nil, cloneKeys(m.Entries))
}

// workDone sends the objects or the digests that have been read.
func (lx *legacyExchange) workDone(w *replica.Work) {
	switch failed := w.Result.Err != nil; {
	case w.Kind == replica.WorkObjects && failed: // the next round retries
	case w.Kind == replica.WorkObjects:
		lx.push(w.From, w.Result.Entries, w.Result.Gen)
	case failed:
		lx.cannotCompare(w.From, w.ID, w.Part)
	default:
		m := env.Message{Kind: env.MsgDigests, ID: w.ID, Part: w.Part, Key: w.After, Body: w.Value,
			Entries: w.Result.Entries}
		if w.Result.More {
			m.Flags = env.FlagMore
		}
		lx.env.Send(w.From, env.ClassBulk, &m)
	}
}

// cannotCompare reports to the initiator that a partition cannot be read. Without a response, the
// round would wait for it until it times out.
func (lx *legacyExchange) cannotCompare(to ring.NodeID, id uint64, part ring.Partition) {
	lx.env.Send(to, env.ClassBulk, &env.Message{Kind: env.MsgDigests, ID: id, Part: part,
		Ack: env.AckCorrupt})
}

// readObjects reads a page of the objects in some leaves, or with some keys, for push.
func (lx *legacyExchange) readObjects(to ring.NodeID, part ring.Partition,
	leaves *[ring.Leaves]bool, keys []replica.Entry) {
	lx.env.Do(&replica.Work{Kind: replica.WorkObjects, For: env.ForSync, From: to, Part: part,
		Leaves: leaves, Entries: keys, OnlyDeletions: lx.backoff.onlyDeletions(to)})
}

// push sends objects to a node, as many as [Backoff] allows. The next round finds the remainder
// again. gen is the purge generation from before the objects were read. It lets the receiver reject
// a Paxos record, the object of a linearizable key, that may have been deleted and purged since;
// see acceptorState in hintedhandoff.go.
func (lx *legacyExchange) push(to ring.NodeID, entries []replica.Entry, gen uint64) {
	if lx.backoff.isWindowFull(to) {
		return
	}

	// A linearizable key holds a Paxos record, unless it has a client's data under the key that is
	// reserved for the commit record. Package replica calls that a legacy object (legacyobject.go),
	// which is unrelated to this protocol.
	isRecord := func(e replica.Entry) bool {
		return lx.env.IsLinearizable(e.Key) && !replica.IsEncodedLegacy(e.Key, e.Object)
	}
	// An acceptor that cannot vote may still have records that were deleted and purged elsewhere,
	// and must not spread them.
	entries = slices.DeleteFunc(entries, func(e replica.Entry) bool {
		return isRecord(e) && !lx.env.Replica.CanVote(e.Part)
	})
	if n := lx.backoff.repairCredit(to); n < len(entries) {
		// The start is random, so that one rejected object cannot block the rest.
		from := lx.env.Config.Rand.IntN(len(entries) - n + 1)
		entries = entries[from : from+n]
	}

	lx.backoff.spendRepairCredit(to, len(entries))
	lx.backoff.awaitRepairAcks(to, entries)
	for _, e := range entries {
		if isRecord(e) {
			lx.sendCopy(to, e, gen)
			continue
		}
		lx.env.Counts.SyncSent++
		lx.env.Counts.SyncBytesSent += uint64(len(e.Key) + len(e.Object))
		// The ID 0 tells the receiver that this repair comes from anti-entropy.
		lx.env.Send(to, env.ClassBulk, &env.Message{Kind: env.MsgWrite, ID: 0,
			Flags: env.FlagRepair, Durability: env.DurabilityOfRepair, Key: e.Key,
			Object: e.Object})
	}
}

// sendCopy sends a Paxos record. Despite its name, the field Digest carries the purge generation;
// see push.
func (lx *legacyExchange) sendCopy(to ring.NodeID, e replica.Entry, gen uint64) {
	lx.env.Send(to, env.ClassBulk, &env.Message{Kind: env.MsgCopies, Part: e.Part, Digest: gen,
		Entries: []replica.Entry{e}})
}
