package replication

import (
	"encoding/binary"
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// syncState is the state of anti-entropy. Two nodes compare the Merkle trees of the partitions that
// both own, from the top down, and exchange the objects that differ. Nodes that are in sync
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
type syncState struct {
	next    time.Duration
	shared  map[ring.NodeID][]ring.Partition // partitions shared with each peer
	unbuilt []ring.Partition
	corrupt []ring.Partition // partitions whose tree could not be built
	retry   time.Duration
	peer    int // index in Members of the last round's peer
	round   *syncRound
	differs map[resumeAt]time.Duration // since when a busy partition has differed
	resume  map[resumeAt][]byte        // key after which the next comparison starts

	handoffs []*handoff // in progress
	backoffs map[ring.NodeID]*repairBackoff
}

// resumeAt identifies a partition that is shared with a peer.
type resumeAt struct {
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
	syncParallel        = 8                // partitions compared concurrently
	syncTimeout         = 5 * time.Second  // a round without progress is abandoned
)

func (s *syncState) init(c *Core) {
	s.shared = make(map[ring.NodeID][]ring.Partition)
	s.differs = make(map[resumeAt]time.Duration)
	s.resume = make(map[resumeAt][]byte)
	s.backoffs = make(map[ring.NodeID]*repairBackoff)
	s.unbuilt = slices.DeleteFunc(c.place.Owned(c.self), func(part ring.Partition) bool {
		return c.replica.Root(part) != replica.UnknownRoot // the tree was persisted
	})
	for _, m := range c.place.Members {
		if m.ID != c.self {
			s.shared[m.ID] = c.place.Shared(c.self, m.ID)
		}
	}
	if c.cfg.off.trees {
		s.unbuilt = nil
		s.next = never
		return
	}
	s.next = jitter(c, c.cfg.SyncInterval)
}

const never = time.Duration(1<<63 - 1)

// jitter returns a random duration between 0.5 and 1.5 times d.
func jitter(c *Core, d time.Duration) time.Duration {
	return d/2 + time.Duration(c.cfg.Rand.Int64N(int64(d)))
}

func (c *Core) tickSync() {
	s := &c.sync
	if c.now.Since < s.next {
		return
	}
	s.next = c.now.Since + jitter(c, c.cfg.SyncInterval)
	if len(s.corrupt) > 0 && s.round == nil && c.now.Since >= s.retry {
		s.retry = c.now.Since + corruptRetry
		s.unbuilt, s.corrupt = append(s.unbuilt, s.corrupt...), nil
	}
	if len(s.unbuilt) > 0 {
		// Build a few trees at a time, so that reading all data after a start does not delay
		// requests.
		if !s.building() {
			c.buildNext()
		}
		return
	}
	if r := s.round; r != nil {
		if c.now.Since < r.progress+syncTimeout {
			return
		}
		s.round = nil
	}
	for range c.place.Members {
		s.peer = (s.peer + 1) % len(c.place.Members)
		id := c.place.Members[s.peer].ID
		if len(s.shared[id]) == 0 || !c.reachable(id) || c.isHandingOff(id) || c.isBackingOff(id) {
			continue
		}
		s.round = &syncRound{id: c.newID(), peer: id, progress: c.now.Since,
			inFlight: make(map[ring.Partition]bool)}
		c.Counts.SyncRounds++
		c.send(id, ClassBulk, &peerMessage{kind: peerSummary, id: s.round.id,
			digest: c.summary(id)})
		return
	}
}

// building reports whether a WorkBuild is in progress. It is meaningful while unbuilt is not empty.
func (s *syncState) building() bool { return s.round != nil }

func (c *Core) buildNext() {
	c.sync.round = &syncRound{} // a placeholder that blocks rounds during the build
	w := &Work{Kind: WorkBuild, For: forSync}
	for _, part := range c.sync.unbuilt[:min(len(c.sync.unbuilt), buildParallel)] {
		w.Entries = append(w.Entries, replica.Entry{Part: part})
	}
	c.do(w)
}

func (c *Core) built(w *Work) {
	s := &c.sync
	if w.Result.Err != nil { // probably corruption; retried after corruptRetry
		for _, e := range w.Entries {
			if t, _ := c.replica.Tree(e.Part); t == nil {
				s.corrupt = append(s.corrupt, e.Part)
			}
		}
	}
	s.unbuilt = s.unbuilt[len(w.Entries):]
	if len(s.unbuilt) == 0 {
		s.round = nil
		s.next = c.now.Since + jitter(c, c.cfg.SyncInterval)
		return
	}
	c.buildNext()
}

// summary hashes the roots of all partitions that are shared with a node.
func (c *Core) summary(id ring.NodeID) uint64 {
	shared := c.sync.shared[id]
	roots := make([]ring.PartitionRoot, len(shared))
	for i, part := range shared {
		roots[i] = ring.PartitionRoot{Partition: part, Root: c.replica.Root(part)}
	}
	return ring.Summary(roots)
}

func (c *Core) roots(id ring.NodeID) []byte {
	var b []byte
	for _, part := range c.sync.shared[id] {
		b = binary.LittleEndian.AppendUint64(b, c.replica.Root(part))
	}
	return b
}

func (c *Core) syncMessage(from ring.NodeID, m *peerMessage) {
	s := &c.sync
	if len(s.unbuilt) > 0 || c.cfg.off.trees {
		return
	}
	mine := s.round != nil && s.round.id == m.id && s.round.peer == from
	if mine {
		s.round.progress = c.now.Since
	}
	switch {
	case m.kind == peerSummary && m.flags&flagReply == 0:
		c.compareSummary(from, m)
	case m.kind == peerSummary && mine:
		c.Counts.SyncEqual++
		c.link(from).equal = c.now.Since
		c.foundEqual(from, s.shared[from]...)
		s.round = nil
	case m.kind == peerRoots && mine:
		c.compareRoots(from, m)
	case m.kind == peerLeaves:
		c.compareLeaves(from, m)
	case m.kind == peerDigests && mine:
		c.askDigests(from, m)
	case m.kind == peerWant:
		c.sendWanted(from, m)
	}
}

// isHandingOff reports whether hinted handoff to a node is making progress. Anti-entropy then
// waits, because it would send the same objects.
func (c *Core) isHandingOff(id ring.NodeID) bool {
	h := c.handoff[id]
	if h == nil || c.replica.Hints().Of(id.Number()) == 0 {
		return false
	}
	last := max(h.progress, c.link(id).since)
	if r := c.sync.backoffs[id]; r != nil {
		last = max(last, r.full)
	}
	return c.now.Since < last+handoffStallTimeout
}

func (c *Core) compareSummary(from ring.NodeID, m *peerMessage) {
	if c.isHandingOff(from) || c.isBackingOff(from) {
		return // the peer will start another round
	}
	if sum := c.summary(from); sum == m.digest {
		c.link(from).equal = c.now.Since
		c.foundEqual(from, c.sync.shared[from]...)
		c.send(from, ClassBulk, &peerMessage{kind: peerSummary, id: m.id, flags: flagReply,
			digest: sum})
		return
	}
	c.send(from, ClassBulk, &peerMessage{kind: peerRoots, id: m.id, flags: flagReply,
		body: c.roots(from)})
}

// compareRoots selects the partitions to compare. It postpones those that have changed recently on
// either node, because their differences are probably writes in flight.
func (c *Core) compareRoots(from ring.NodeID, m *peerMessage) {
	r := c.sync.round
	shared := c.sync.shared[from]
	if len(m.body) != 8*len(shared) {
		c.Counts.Malformed++
		c.sync.round = nil
		return
	}
	for i, part := range shared {
		theirs := binary.LittleEndian.Uint64(m.body[8*i:])
		if c.replica.Root(part) == theirs {
			c.foundEqual(from, part)
			continue
		}
		tree, touched := c.replica.Tree(part)
		if tree == nil {
			continue // the local tree is not built
		}
		quiet := c.now.WallMillis - touched
		at := resumeAt{from, part}
		since, seen := c.sync.differs[at]
		if !seen {
			since = c.now.Since
			c.sync.differs[at] = since
			if c.isInSyncWith(from, part) {
				continue // it may be a single write in flight from the peer
			}
		}
		// A partition that is always busy is compared too, but less often.
		if quiet >= 0 && quiet < c.cfg.SettleTime.Milliseconds() &&
			c.now.Since < since+busyAfter*c.cfg.SettleTime {
			continue
		}
		c.sync.differs[at] = c.now.Since
		r.left = append(r.left, part)
	}
	c.continueRound()
}

func (c *Core) continueRound() {
	r := c.sync.round
	for len(r.left) > 0 && len(r.inFlight) < syncParallel {
		part := r.left[0]
		r.left = r.left[1:]
		t, _ := c.replica.Tree(part)
		r.inFlight[part] = true
		c.send(r.peer, ClassBulk, &peerMessage{kind: peerLeaves, id: r.id, part: part,
			key: c.sync.resume[resumeAt{r.peer, part}], body: ring.AppendLeaves(nil, t.Leaves())})
	}
	if len(r.left) == 0 && len(r.inFlight) == 0 {
		c.sync.round = nil
	}
}

// compareLeaves runs on the responder. It sends the objects of leaves that are empty on the
// initiator, and the digests of the other leaves that differ.
func (c *Core) compareLeaves(from ring.NodeID, m *peerMessage) {
	theirs, err := ring.DecodeLeaves(m.body)
	if err != nil {
		c.Counts.Malformed++
		return
	}
	c.notePeerKeys(m.part, theirs)
	tree, _ := c.replica.Tree(m.part)
	if tree == nil || !c.place.Owns(c.self, m.part) {
		c.cannotCompare(from, m.id, m.part)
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
		c.do(&Work{Kind: WorkObjects, For: forSync, From: from, Part: m.part, Leaves: &send})
	}
	w := &Work{Kind: WorkDigests, For: forSync, From: from, ID: m.id, Part: m.part, Leaves: &list}
	w.After = append([]byte(nil), m.key...)
	w.Value = append(appendLeafSet(nil, &list), appendLeafSet(nil, &give)...)
	c.do(w)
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

// syncWork continues anti-entropy with the result of a Work.
func (c *Core) syncWork(w *Work) {
	if w.Kind == WorkBuild {
		c.built(w)
		return
	}
	failed := w.Result.Err != nil // the next round retries
	switch {
	case w.Kind == WorkObjects && failed:
	case w.Kind == WorkObjects:
		c.push(w.From, w.Result.Entries, w.Result.Gen)
	case w.Value != nil && failed:
		c.cannotCompare(w.From, w.ID, w.Part)
	case failed:
		c.leaveOut(w.ID, w.Part)
	case w.Value != nil: // responder: digests of the differing leaves
		flags := uint8(0)
		if w.Result.More {
			flags = flagMore
		}
		c.send(w.From, ClassBulk, &peerMessage{kind: peerDigests, id: w.ID, flags: flags,
			part: w.Part, key: w.After, body: w.Value, entries: w.Result.Entries})
	default: // initiator: local digests of the same leaves
		c.compareDigests(w)
	}
}

// cannotCompare reports to the initiator that a partition cannot be read. Without a response, the
// round would wait for it until it times out.
func (c *Core) cannotCompare(to ring.NodeID, id uint64, part ring.Partition) {
	c.send(to, ClassBulk, &peerMessage{kind: peerDigests, id: id, part: part, ack: ackCorrupt})
}

// leaveOut removes a partition from a round, and continues the round.
func (c *Core) leaveOut(id uint64, part ring.Partition) {
	if r := c.sync.round; r != nil && r.id == id {
		delete(r.inFlight, part)
		c.continueRound()
	}
}

// push sends objects to a node, up to its repair credit. The next round finds the remainder again.
func (c *Core) push(to ring.NodeID, entries []replica.Entry, gen uint64) {
	entries = slices.DeleteFunc(entries, func(e replica.Entry) bool {
		return c.isLinearizable(e.Key) && !c.replica.CanVote(e.Part)
	})
	if n := c.repairCredit(to); n < len(entries) {
		// So that one rejected object cannot block the rest.
		from := c.cfg.Rand.IntN(len(entries) - n + 1)
		entries = entries[from : from+n]
	}
	c.spendRepairCredit(to, len(entries))
	c.awaitRepairAcks(to, len(entries))
	for _, e := range entries {
		if c.isLinearizable(e.Key) {
			c.sendCopy(to, e, gen)
			continue
		}
		c.Counts.SyncSent++
		c.Counts.SyncBytesSent += uint64(len(e.Key) + len(e.Object))
		c.send(to, ClassBulk, &peerMessage{kind: peerWrite, id: 0, flags: flagRepair,
			durability: durabilityOfRepair, key: e.Key, object: e.Object})
	}
}

// askDigests runs on the initiator. It sends the leaves that the responder lacks, and reads the
// local digests of the leaves that the responder has listed.
func (c *Core) askDigests(from ring.NodeID, m *peerMessage) {
	if m.ack != ackOK {
		c.leaveOut(m.id, m.part)
		return
	}
	if len(m.body) != 2*leafSetBytes {
		c.Counts.Malformed++
		return
	}
	give := leafSet(m.body[leafSetBytes:])
	for _, in := range give {
		if in {
			c.do(&Work{Kind: WorkObjects, For: forSync, From: from, Part: m.part, Leaves: give})
			break
		}
	}
	w := &Work{Kind: WorkDigests, For: forSync, From: from, ID: m.id, Part: m.part,
		Leaves: leafSet(m.body[:leafSetBytes]), Entries: []replica.Entry{},
		After: append([]byte(nil), m.key...)}
	for _, e := range m.entries {
		e.Key = append([]byte(nil), e.Key...)
		w.Entries = append(w.Entries, e)
	}
	if m.flags&flagMore != 0 && len(w.Entries) > 0 {
		w.Upper = w.Entries[len(w.Entries)-1].Key // the responder's page ends here
	}
	c.do(w)
}

// compareDigests merges the two digest lists, which are in key order. It sends the objects that are
// newer or present only here, and requests those that are newer or present only on the peer.
func (c *Core) compareDigests(w *Work) {
	r := c.sync.round
	if r == nil || r.id != w.ID {
		return
	}
	var send, want []replica.Entry
	ours, theirs := w.Result.Entries, w.Entries
	end := w.Upper // the last key that both pages cover; nil: everything
	if w.Result.More {
		if last := ours[len(ours)-1].Key; end == nil || string(last) < string(end) {
			end = last
		}
	}
	covered := func(key []byte) bool { return end == nil || string(key) <= string(end) }
	at := resumeAt{r.peer, w.Part}
	if end == nil {
		delete(c.sync.resume, at)
	} else {
		c.sync.resume[at] = end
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
		c.do(&Work{Kind: WorkObjects, For: forSync, From: w.From, Part: w.Part, Entries: send})
	}
	if len(want) > 0 {
		c.send(w.From, ClassBulk, &peerMessage{kind: peerWant, id: r.id, part: w.Part,
			entries: want})
	}
	delete(r.inFlight, w.Part)
	c.continueRound()
}

// sendWanted sends the objects that a peer has asked for.
func (c *Core) sendWanted(from ring.NodeID, m *peerMessage) {
	w := &Work{Kind: WorkObjects, For: forSync, From: from, Part: m.part,
		Entries: []replica.Entry{}}
	for _, e := range m.entries {
		e.Key = append([]byte(nil), e.Key...)
		w.Entries = append(w.Entries, e)
	}
	c.do(w)
}
