package repair

import (
	"encoding/binary"
	"slices"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// AntiEntropy performs anti-entropy. Two nodes compare the Merkle trees of the partitions
// that both own, from the top down, and exchange the objects that differ. Nodes that are in sync
// exchange only one hash. The initiator is on the left:
//
//	summary ──►            one hash over all roots
//	        ◄── summary    if equal: done
//	        ◄── roots      otherwise: the root of each partition
//	leaves  ──►            of a partition whose roots differ
//	        ◄── writes     the objects of leaves that are empty on the initiator
//	        ◄── digests    the keys, digests and timestamps in leaves that differ, and the
//	                       leaves that are empty on the responder; or a read error
//	writes  ──►            objects that are newer on the initiator, or only there
//	want    ──►            keys that are newer on the responder, or only there
//	        ◄── writes
//
// The responder keeps no state between messages, and the initiator runs one round at a time. Lost
// messages are not resent, because the next round finds the same differences.
type AntiEntropy struct {
	env     *env.Env
	handoff *Handoff
	backoff *Backoff
	catchUp *CatchUp

	next    time.Duration
	shared  map[ring.NodeID][]ring.Partition // partitions shared with each peer
	unbuilt []ring.Partition
	corrupt []ring.Partition // partitions whose tree could not be built
	retry   time.Duration
	peer    int // index in Members of the last round's peer
	round   *syncRound
	timeout syncTimeout
	scanned time.Duration                   // when a round last asked for the scan of a partition
	differs map[peerPartition]time.Duration // since when a busy partition has differed
	resume  map[peerPartition][]byte        // key after which the next comparison starts

	nextLowSpaceRound map[ring.NodeID]time.Duration // see lowSpaceSyncPause
}

// peerPartition identifies a partition that is shared with a peer.
type peerPartition struct {
	peer ring.NodeID
	part ring.Partition
}

// syncRound is an anti-entropy round that this node has initiated.
type syncRound struct {
	id       uint64
	peer     ring.NodeID
	progress time.Duration    // time of the last response
	left     []ring.Partition // differing partitions not yet compared
	inFlight map[ring.Partition]bool
}

const (
	busyAfter           = 10 // a busy partition is compared after this many SettleTimes
	buildParallel       = 64 // trees built per Work
	corruptRetry        = time.Minute
	handoffStallTimeout = 30 * time.Second // then anti-entropy runs despite pending hints
	SyncParallel        = 8                // partitions compared concurrently
	// lowSpaceSyncPause is the time between rounds if one of the nodes lacks room. Each of them
	// reads all values that this node has missed, in order to find the deletions among them.
	lowSpaceSyncPause = 10 * time.Second
)

func (ae *AntiEntropy) start() {
	ae.shared = make(map[ring.NodeID][]ring.Partition)
	ae.differs = make(map[peerPartition]time.Duration)
	ae.resume = make(map[peerPartition][]byte)
	ae.nextLowSpaceRound = make(map[ring.NodeID]time.Duration)
	ae.unbuilt = slices.DeleteFunc(ae.env.Place.Owned(ae.env.Self), func(part ring.Partition) bool {
		return ae.env.Replica.Root(part) != replica.UnknownRoot // the tree was persisted
	})
	for _, m := range ae.env.Place.Members {
		if m.ID != ae.env.Self {
			ae.shared[m.ID] = ae.env.Place.Shared(ae.env.Self, m.ID)
		}
	}
	if ae.env.Off.Trees {
		ae.unbuilt = nil
		ae.next = env.Never
		return
	}
	ae.next = ae.env.Jitter(ae.env.Config.SyncInterval)
}

func (ae *AntiEntropy) tick() {
	if ae.env.Now.Since < ae.next {
		return
	}
	ae.next = ae.env.Now.Since + ae.env.Jitter(ae.env.Config.SyncInterval)
	if len(ae.corrupt) > 0 && ae.round == nil && ae.env.Now.Since >= ae.retry {
		ae.retry = ae.env.Now.Since + corruptRetry
		ae.unbuilt, ae.corrupt = append(ae.unbuilt, ae.corrupt...), nil
	}
	if len(ae.unbuilt) > 0 {
		// Build a few trees at a time, so that reading all data after a start does not delay
		// requests.
		if !ae.building() {
			ae.buildNext()
		}
		return
	}
	if r := ae.round; r != nil {
		awaitsScan := len(r.inFlight) > 0 && ae.env.Reachable(r.peer)
		if ae.env.Now.Since < r.progress+ae.timeout.duration(awaitsScan) {
			return
		}
		ae.timeout.abandoned(r.id)
		ae.round = nil
	}
	for range ae.env.Place.Members {
		ae.peer = (ae.peer + 1) % len(ae.env.Place.Members)
		id := ae.env.Place.Members[ae.peer].ID
		if len(ae.shared[id]) == 0 || !ae.env.Reachable(id) || ae.handoff.isActive(id) ||
			ae.backoff.isActive(id) {
			continue
		}
		if ae.backoff.onlyDeletions(id) || ae.backoff.onlyDeletions(ae.env.Self) {
			if ae.env.Now.Since < ae.nextLowSpaceRound[id] {
				continue
			}
			ae.nextLowSpaceRound[id] = ae.env.Now.Since + lowSpaceSyncPause
		}
		ae.round = &syncRound{id: ae.env.NewID(), peer: id, progress: ae.env.Now.Since,
			inFlight: make(map[ring.Partition]bool)}
		ae.env.Counts.SyncRounds++
		ae.env.Send(id, env.ClassBulk, &env.Message{Kind: env.MsgSummary, ID: ae.round.id,
			Digest: ae.summary(id)})
		return
	}
}

// building reports whether a WorkBuild is in progress. It is meaningful while unbuilt is not empty.
func (ae *AntiEntropy) building() bool { return ae.round != nil }

func (ae *AntiEntropy) buildNext() {
	ae.round = &syncRound{} // a placeholder that blocks rounds during the build
	w := &replica.Work{Kind: replica.WorkBuild, For: env.ForSync}
	for _, part := range ae.unbuilt[:min(len(ae.unbuilt), buildParallel)] {
		w.Entries = append(w.Entries, replica.Entry{Part: part})
	}
	ae.env.Do(w)
}

func (ae *AntiEntropy) built(w *replica.Work) {
	if w.Result.Err != nil { // probably corruption; retried after corruptRetry
		for _, e := range w.Entries {
			if t, _ := ae.env.Replica.Tree(e.Part); t == nil {
				ae.corrupt = append(ae.corrupt, e.Part)
			}
		}
	}
	ae.unbuilt = ae.unbuilt[len(w.Entries):]
	if len(ae.unbuilt) == 0 {
		ae.round = nil
		ae.next = ae.env.Now.Since + ae.env.Jitter(ae.env.Config.SyncInterval)
		return
	}
	ae.buildNext()
}

// summary hashes the roots of all partitions that are shared with a node.
func (ae *AntiEntropy) summary(id ring.NodeID) uint64 {
	shared := ae.shared[id]
	roots := make([]ring.PartitionRoot, len(shared))
	for i, part := range shared {
		roots[i] = ring.PartitionRoot{Partition: part, Root: ae.env.Replica.Root(part)}
	}
	return ring.Summary(roots)
}

func (ae *AntiEntropy) roots(id ring.NodeID) []byte {
	var b []byte
	for _, part := range ae.shared[id] {
		b = binary.LittleEndian.AppendUint64(b, ae.env.Replica.Root(part))
	}
	return b
}

func (ae *AntiEntropy) message(from ring.NodeID, m *env.Message) {
	if len(ae.unbuilt) > 0 || ae.env.Off.Trees {
		return
	}
	mine := ae.round != nil && ae.round.id == m.ID && ae.round.peer == from
	if mine {
		ae.round.progress = ae.env.Now.Since
	} else if m.Kind == env.MsgDigests {
		ae.timeout.arrivedLate(m.ID)
	}
	switch {
	case m.Kind == env.MsgSummary && m.Flags&env.FlagReply == 0:
		ae.compareSummary(from, m)
	case m.Kind == env.MsgSummary && mine:
		ae.env.Counts.SyncEqual++
		ae.timeout.settle(ae.env.Now.Since - ae.scanned)
		ae.env.Link(from).EqualAt = ae.env.Now.Since
		ae.catchUp.foundEqual(from, ae.shared[from]...)
		ae.round = nil
	case m.Kind == env.MsgRoots && mine:
		ae.compareRoots(from, m)
	case m.Kind == env.MsgLeaves:
		ae.compareLeaves(from, m)
	case m.Kind == env.MsgDigests && mine:
		ae.askDigests(from, m)
	case m.Kind == env.MsgWant:
		ae.readObjects(from, m.Part, nil, cloneKeys(m.Entries))
	}
}

func (ae *AntiEntropy) compareSummary(from ring.NodeID, m *env.Message) {
	if ae.handoff.isActive(from) || ae.backoff.isActive(from) {
		return // the peer will start another round
	}
	if sum := ae.summary(from); sum == m.Digest {
		ae.env.Link(from).EqualAt = ae.env.Now.Since
		ae.catchUp.foundEqual(from, ae.shared[from]...)
		ae.env.Send(from, env.ClassBulk, &env.Message{Kind: env.MsgSummary, ID: m.ID,
			Flags: env.FlagReply, Digest: sum})
		return
	}
	ae.env.Send(from, env.ClassBulk, &env.Message{Kind: env.MsgRoots, ID: m.ID,
		Flags: env.FlagReply, Body: ae.roots(from)})
}

// compareRoots selects the partitions to compare. It postpones those that have changed recently on
// either node, because their differences are probably writes in flight.
func (ae *AntiEntropy) compareRoots(from ring.NodeID, m *env.Message) {
	r := ae.round
	shared := ae.shared[from]
	if len(m.Body) != 8*len(shared) {
		ae.env.Counts.Malformed++
		ae.round = nil
		return
	}
	for i, part := range shared {
		theirs := binary.LittleEndian.Uint64(m.Body[8*i:])
		if ae.env.Replica.Root(part) == theirs {
			ae.catchUp.foundEqual(from, part)
			continue
		}
		tree, touched := ae.env.Replica.Tree(part)
		if tree == nil {
			continue // the local tree is not built
		}
		quiet := ae.env.Now.WallMillis - touched
		at := peerPartition{from, part}
		since, seen := ae.differs[at]
		if !seen {
			since = ae.env.Now.Since
			ae.differs[at] = since
			if !ae.catchUp.isUnreceived(at) && !ae.catchUp.verification.isInDoubt(at) {
				continue // it may be a single write in flight from the peer
			}
		}
		// A partition that is always busy is compared too, but less often.
		if quiet >= 0 && quiet < ae.env.Config.SettleTime.Milliseconds() &&
			ae.env.Now.Since < since+busyAfter*ae.env.Config.SettleTime {
			continue
		}
		ae.differs[at] = ae.env.Now.Since
		r.left = append(r.left, part)
	}
	ae.continueRound()
}

func (ae *AntiEntropy) continueRound() {
	r := ae.round
	for len(r.left) > 0 && len(r.inFlight) < SyncParallel {
		part := r.left[0]
		r.left = r.left[1:]
		t, _ := ae.env.Replica.Tree(part)
		r.inFlight[part], ae.scanned = true, ae.env.Now.Since
		ae.env.Send(r.peer, env.ClassBulk, &env.Message{Kind: env.MsgLeaves, ID: r.id, Part: part,
			Key: ae.resume[peerPartition{r.peer, part}], Body: ring.AppendLeaves(nil, t.Leaves())})
	}
	if len(r.left) == 0 && len(r.inFlight) == 0 {
		ae.round = nil
	}
}

// compareLeaves runs on the responder. It sends the objects of leaves that are empty on the
// initiator, and the digests of the other leaves that differ.
func (ae *AntiEntropy) compareLeaves(from ring.NodeID, m *env.Message) {
	theirs, err := ring.DecodeLeaves(m.Body)
	if err != nil {
		ae.env.Counts.Malformed++
		return
	}
	ae.catchUp.notePeerKeys(m.Part, theirs)
	tree, _ := ae.env.Replica.Tree(m.Part)
	if tree == nil || !ae.env.Place.Owns(ae.env.Self, m.Part) {
		ae.cannotCompare(from, m.ID, m.Part)
		return
	}
	ours := tree.Leaves()
	var send, list, give [ring.Leaves]bool
	some := false
	for _, leaf := range ring.Diff(ours, theirs) {
		switch {
		case theirs[leaf].Count == 0:
			send[leaf], some = true, true
		case ours[leaf].Count == 0:
			give[leaf] = true
		default:
			list[leaf] = true
		}
	}
	if some {
		ae.readObjects(from, m.Part, &send, nil)
	}
	w := &replica.Work{Kind: replica.WorkDigests, For: env.ForSync, From: from, ID: m.ID,
		Part: m.Part, Leaves: &list}
	w.After = append([]byte(nil), m.Key...)
	w.Value = append(appendLeafSet(nil, &list), appendLeafSet(nil, &give)...)
	ae.env.Do(w)
}

const leafSetBytes = ring.Leaves / 8

func appendLeafSet(dst []byte, set *[ring.Leaves]bool) []byte {
	var b [leafSetBytes]byte
	for i, in := range set {
		if in {
			b[i/8] |= 1 << (i % 8)
		}
	}
	return append(dst, b[:]...)
}

func leafSet(b []byte) *[ring.Leaves]bool {
	var set [ring.Leaves]bool
	for i := range set {
		set[i] = b[i/8]&(1<<(i%8)) != 0
	}
	return &set
}

// workDone continues anti-entropy with the result of a Work.
func (ae *AntiEntropy) workDone(w *replica.Work) {
	if w.Kind == replica.WorkBuild {
		ae.built(w)
		return
	}
	failed := w.Result.Err != nil // the next round retries
	switch {
	case w.Kind == replica.WorkObjects && failed:
	case w.Kind == replica.WorkObjects:
		ae.push(w.From, w.Result.Entries, w.Result.Gen)
	case w.Value != nil && failed:
		ae.cannotCompare(w.From, w.ID, w.Part)
	case failed:
		ae.leaveOut(w.ID, w.Part)
	case w.Value != nil: // responder: digests of the differing leaves
		flags := uint8(0)
		if w.Result.More {
			flags = env.FlagMore
		}
		ae.env.Send(w.From, env.ClassBulk, &env.Message{Kind: env.MsgDigests, ID: w.ID,
			Flags: flags, Part: w.Part, Key: w.After, Body: w.Value, Entries: w.Result.Entries})
	default: // initiator: local digests of the same leaves
		ae.compareDigests(w)
	}
}

// cannotCompare reports to the initiator that a partition cannot be read. Without a response, the
// round would wait for it until it times out.
func (ae *AntiEntropy) cannotCompare(to ring.NodeID, id uint64, part ring.Partition) {
	ae.env.Send(to, env.ClassBulk, &env.Message{Kind: env.MsgDigests, ID: id, Part: part,
		Ack: env.AckCorrupt})
}

// leaveOut removes a partition from a round, and continues the round.
func (ae *AntiEntropy) leaveOut(id uint64, part ring.Partition) {
	if r := ae.round; r != nil && r.id == id {
		delete(r.inFlight, part)
		ae.continueRound()
	}
}

// push sends objects to a node, up to its repair credit. The next round finds the remainder again.
func (ae *AntiEntropy) push(to ring.NodeID, entries []replica.Entry, gen uint64) {
	if ae.backoff.isWindowFull(to) {
		return
	}
	isRecord := func(e replica.Entry) bool {
		return ae.env.IsLinearizable(e.Key) && !replica.IsEncodedLegacy(e.Key, e.Object)
	}
	entries = slices.DeleteFunc(entries, func(e replica.Entry) bool {
		return isRecord(e) && !ae.env.Replica.CanVote(e.Part)
	})
	if n := ae.backoff.repairCredit(to); n < len(entries) {
		// So that one rejected object cannot block the rest.
		from := ae.env.Config.Rand.IntN(len(entries) - n + 1)
		entries = entries[from : from+n]
	}
	ae.backoff.spendRepairCredit(to, len(entries))
	ae.backoff.awaitRepairAcks(to, entries)
	for _, e := range entries {
		if isRecord(e) {
			ae.sendCopy(to, e, gen)
			continue
		}
		ae.env.Counts.SyncSent++
		ae.env.Counts.SyncBytesSent += uint64(len(e.Key) + len(e.Object))
		ae.env.Send(to, env.ClassBulk, &env.Message{Kind: env.MsgWrite, ID: 0,
			Flags: env.FlagRepair, Durability: env.DurabilityOfRepair, Key: e.Key,
			Object: e.Object})
	}
}

// askDigests runs on the initiator. It sends the leaves that the responder lacks, and reads the
// local digests of the leaves that the responder has listed.
func (ae *AntiEntropy) askDigests(from ring.NodeID, m *env.Message) {
	if m.Ack != env.AckOK {
		ae.leaveOut(m.ID, m.Part)
		return
	}
	if len(m.Body) != 2*leafSetBytes {
		ae.env.Counts.Malformed++
		return
	}
	give := leafSet(m.Body[leafSetBytes:])
	for _, in := range give {
		if in {
			ae.readObjects(from, m.Part, give, nil)
			break
		}
	}
	w := &replica.Work{Kind: replica.WorkDigests, For: env.ForSync, From: from, ID: m.ID,
		Part: m.Part, Leaves: leafSet(m.Body[:leafSetBytes]), Entries: cloneKeys(m.Entries),
		After: append([]byte(nil), m.Key...)}
	if m.Flags&env.FlagMore != 0 && len(w.Entries) > 0 {
		w.Upper = w.Entries[len(w.Entries)-1].Key // the responder's page ends here
	}
	ae.env.Do(w)
}

// compareDigests merges the two digest lists, which are in key order. It sends the objects that are
// newer or present only here, and requests those that are newer or present only on the peer.
func (ae *AntiEntropy) compareDigests(w *replica.Work) {
	r := ae.round
	if r == nil || r.id != w.ID {
		ae.timeout.arrivedLate(w.ID)
		return
	}
	r.progress = ae.env.Now.Since
	var send, want []replica.Entry
	ours, theirs := w.Result.Entries, w.Entries
	end := w.Upper // the last key that both pages cover; nil: everything
	if w.Result.More {
		if last := ours[len(ours)-1].Key; end == nil || string(last) < string(end) {
			end = last
		}
	}
	covered := func(key []byte) bool { return end == nil || string(key) <= string(end) }
	at := peerPartition{r.peer, w.Part}
	if end == nil {
		delete(ae.resume, at)
	} else {
		ae.resume[at] = end
	}
	for len(ours) > 0 || len(theirs) > 0 {
		switch {
		case len(theirs) == 0 || len(ours) > 0 && string(ours[0].Key) < string(theirs[0].Key):
			if covered(ours[0].Key) {
				send = append(send, ours[0])
			}
			ours = ours[1:]
		case len(ours) == 0 || string(theirs[0].Key) < string(ours[0].Key):
			if covered(theirs[0].Key) {
				want = append(want, theirs[0])
			}
			theirs = theirs[1:]
		default:
			if ours[0].Digest != theirs[0].Digest {
				if ours[0].Stamp > theirs[0].Stamp {
					send = append(send, ours[0])
				} else {
					want = append(want, theirs[0])
				}
			}
			ours, theirs = ours[1:], theirs[1:]
		}
	}
	if len(send) > 0 {
		ae.readObjects(w.From, w.Part, nil, send)
	}
	if len(want) > 0 {
		ae.env.Send(w.From, env.ClassBulk, &env.Message{Kind: env.MsgWant, ID: r.id, Part: w.Part,
			Entries: want})
	}
	delete(r.inFlight, w.Part)
	ae.continueRound()
}

// readObjects reads a page of the objects in some leaves, or with some keys, for push.
func (ae *AntiEntropy) readObjects(to ring.NodeID, part ring.Partition, leaves *[ring.Leaves]bool,
	keys []replica.Entry) {
	ae.env.Do(&replica.Work{Kind: replica.WorkObjects, For: env.ForSync, From: to, Part: part,
		Leaves: leaves, Entries: keys, OnlyDeletions: ae.backoff.onlyDeletions(to)})
}

// followOwners updates the shared partitions after the owners of a partition have changed.
func (ae *AntiEntropy) followOwners(part ring.Partition, was, is []ring.NodeID) {
	for _, id := range slices.Concat(was, is) {
		if id != ae.env.Self && ae.env.Links[id] != nil {
			ae.share(id, part, slices.Contains(is, id) && slices.Contains(is, ae.env.Self))
		}
		delete(ae.differs, peerPartition{id, part})
		delete(ae.resume, peerPartition{id, part})
	}
	if ae.env.Place.Writes(ae.env.Self, part) && !slices.Contains(ae.unbuilt, part) &&
		!ae.env.Off.Trees && ae.env.Replica.Root(part) == replica.UnknownRoot {
		ae.unbuilt = append(ae.unbuilt, part)
	}
}

// share notes whether this node and another one both own a partition.
func (ae *AntiEntropy) share(id ring.NodeID, part ring.Partition, both bool) {
	at, there := slices.BinarySearch(ae.shared[id], part)
	switch {
	case both && !there:
		ae.shared[id] = slices.Insert(ae.shared[id], at, part)
	case !both && there:
		ae.shared[id] = slices.Delete(ae.shared[id], at, at+1)
	}
}

// IsBuilding reports whether the Merkle trees of some partitions have yet to be built.
func (ae *AntiEntropy) IsBuilding() bool { return len(ae.unbuilt) > 0 }

// Anti-entropy sends a Paxos record that another owner lacks, or has an older version of, together
// with the purge generation at the time when the record was read.

func (ae *AntiEntropy) sendCopy(to ring.NodeID, e replica.Entry, gen uint64) {
	ae.env.Send(to, env.ClassBulk, &env.Message{Kind: env.MsgCopies, Part: e.Part, Digest: gen,
		Entries: []replica.Entry{e}})
}
