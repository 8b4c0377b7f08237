package replication

import (
	"bytes"
	"encoding/binary"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// Tombstones are forgotten when nobody can bring back what they cover: every owner holds exactly
// this tombstone durably, no other node has anything of the partition, and all nodes have been up
// for longer than a message can be on its way. All this is asked twice, as long apart: an owner may
// have sent an older value to another before it agreed; when it agrees again it has nothing to send
// that the others could take. The first owner of a partition asks; nobody's time of day counts.
//
// It walks through its list of deleted keys page by page (tombstone.go). A page is one question to
// all nodes, which for some of its tombstones is the first and for others the second. After each it
// rests for a multiple of the time that it took: so this goes as fast as deletes come, and stays a
// small part of what all nodes do.
type collectState struct {
	next      time.Duration // when to read a page
	nextCheck time.Duration // when to see again whether all nodes are up
	allUp     time.Duration // since when all nodes have been up; below 0: they are not
	from      []byte        // where in the list the next page begins; nil: a new walk
	walk      time.Duration // when the next walk may begin
	began     time.Duration // the page under way
	busy      bool          // one is being read
	round     *collectRound
}

// collectRound is a question to all nodes.
type collectRound struct {
	id      uint64
	part    ring.Partition
	entries []replica.Entry
	agreed  []int  // owners that hold the same, for each entry
	gen     uint64 // the greatest of the owners': see package cas
	waiting map[ring.NodeID]bool
}

const (
	maxCollectPage        = 1024            // tombstones of one question
	collectTimeout        = 5 * time.Second // for the answers
	collectPauseFactor    = 4               // times as long as a question took
	livenessCheckInterval = 200 * time.Millisecond
)

func (s *collectState) init(c *Core) {
	s.allUp, s.next = -1, jitter(c, c.cfg.CollectInterval)
	if c.cfg.off.collect {
		s.next, s.nextCheck = never, never
	}
}

func (c *Core) tickCollect() {
	s := &c.collect
	if s.nextCheck == 0 {
		s.init(c)
	}
	if c.now.Since < min(s.next, s.nextCheck) {
		return
	}
	s.nextCheck = c.now.Since + livenessCheckInterval
	if !c.allReachable() {
		s.resetAllUp()
	} else if s.allUp < 0 {
		s.allUp = c.now.Since
	}
	if s.round != nil && c.now.Since >= s.began+collectTimeout {
		c.endCollectRound()
	}
	if c.now.Since < s.next {
		return
	}
	s.next = c.now.Since + jitter(c, c.cfg.CollectInterval)
	if s.busy || s.round != nil || s.allUp < 0 || c.now.Since < s.allUp+c.cfg.CollectGrace {
		return
	}
	s.busy, s.began = true, c.now.Since
	if s.from == nil {
		s.walk = s.next
	}
	c.do(&Work{Kind: WorkDeleted, For: forCollect, Lower: s.from, Limit: maxCollectPage,
		Earliest: s.allUp, Latest: c.now.Since - c.cfg.CollectGrace})
}

// endCollectRound ends a question, and with the last one of a walk the walk.
func (c *Core) endCollectRound() {
	s := &c.collect
	s.round = nil
	s.next = c.now.Since + max(collectPauseFactor*(c.now.Since-s.began), time.Millisecond)
	if s.from == nil {
		s.next = max(s.next, s.walk)
	}
}

// resetAllUp starts the time anew for which all nodes have been up.
func (s *collectState) resetAllUp() { s.allUp, s.round = -1, nil }

func (c *Core) allReachable() bool {
	if !c.members.AllAlive() {
		return false
	}
	for _, m := range c.place.Members {
		if l := c.links[m.ID]; l != nil && !l.up {
			return false
		}
	}
	return true
}

func (c *Core) collectWork(w *Work) {
	switch w.Kind {
	case WorkDeleted:
		c.startCollectRound(w)
	case WorkCheck:
		if w.Result.Err == nil && !w.Result.Durable {
			return
		}
		m := peerMessage{kind: peerCollected, id: w.ID, part: w.Part, ack: ackOf(w.Result.Err),
			entries: w.Result.Entries, body: appendGen(w.Result.Gen)}
		if w.Result.Any {
			m.flags = flagAny
		}
		if w.From == c.self {
			c.collected(c.self, &m)
			return
		}
		c.send(w.From, ClassBulk, &m)
	case WorkDrop:
		c.Counts.Collected += uint64(len(w.Result.Entries))
	}
}

// startCollectRound asks all nodes about a page of tombstones, those that are no owners only for
// their hints.
func (c *Core) startCollectRound(w *Work) {
	s := &c.collect
	s.busy, s.from = false, w.Lower
	if w.Result.Err != nil || len(w.Result.Entries) == 0 || s.allUp != w.Earliest {
		c.endCollectRound()
		return
	}
	if c.hasDataOnNonOwners(w.Part) {
		c.skipPartition(w.Part)
		return
	}
	r := &collectRound{id: c.newID(), part: w.Part, entries: w.Result.Entries,
		agreed: make([]int, len(w.Result.Entries)), waiting: make(map[ring.NodeID]bool)}
	s.round = r
	for _, m := range c.place.Members {
		if m.State == ring.Lost {
			continue
		}
		r.waiting[m.ID] = true
		entries := r.entries
		if !c.place.Owns(m.ID, r.part) {
			entries = nil
		}
		if m.ID == c.self {
			c.do(&Work{Kind: WorkCheck, For: forCollect, From: c.self, ID: r.id, Part: r.part,
				Entries: entries})
			continue
		}
		c.send(m.ID, ClassBulk, &peerMessage{kind: peerCollect, id: r.id, part: r.part,
			entries: entries})
	}
}

func (c *Core) collectMessage(from ring.NodeID, m *peerMessage) {
	switch m.kind {
	case peerCollect:
		c.do(&Work{Kind: WorkCheck, For: forCollect, From: from, ID: m.id, Part: m.part,
			Entries: cloneKeys(m.entries)})
	case peerCollected:
		c.collected(from, m)
	case peerForget:
		if c.place.Owns(c.self, m.part) && c.place.Owners(m.part)[0] == from {
			c.do(&Work{Kind: WorkDrop, For: forCollect, Part: m.part, Entries: cloneKeys(m.entries),
				Gen: genOf(m.body)})
		}
	}
}

// cloneKeys copies entries out of a message.
func cloneKeys(entries []replica.Entry) []replica.Entry {
	all := make([]replica.Entry, 0, len(entries))
	for _, e := range entries {
		e.Key = append([]byte(nil), e.Key...)
		all = append(all, e)
	}
	return all
}

// hasDataOnNonOwners reports whether nodes that are no owners may have something of a partition:
// those that it is being copied to, and those that have yet to drop it. Its owners take that in
// later.
func (c *Core) hasDataOnNonOwners(part ring.Partition) bool {
	move := c.place.Move(part)
	return move != nil && (move.Moving() || len(move.Left) > 0)
}

// appendGen and genOf have the message of a round say how often an owner has forgotten deletions in
// linearizable buckets. Versions without these say and read nothing there.
func appendGen(gen uint64) []byte {
	if gen == 0 {
		return nil
	}
	return binary.AppendUvarint(nil, gen)
}

func genOf(b []byte) uint64 {
	gen, _ := binary.Uvarint(b)
	return gen
}

// skipPartition ends a question, and the walk goes on behind the partition.
func (c *Core) skipPartition(part ring.Partition) {
	s := &c.collect
	if next := replica.TombstoneKey(part+1, nil); s.from != nil && bytes.Compare(s.from, next) < 0 {
		s.from = next
	}
	c.endCollectRound()
}

// collected counts an answer. One that objects ends the round.
func (c *Core) collected(from ring.NodeID, m *peerMessage) {
	s := &c.collect
	r := s.round
	if r == nil || r.id != m.id || !r.waiting[from] {
		return
	}
	if m.ack != ackOK || m.flags&flagAny != 0 {
		c.skipPartition(r.part)
		return
	}
	delete(r.waiting, from)
	if c.place.Owns(from, r.part) {
		r.count(m.entries)
		r.gen = max(r.gen, genOf(m.body))
	}
	if len(r.waiting) > 0 {
		return
	}
	c.endCollectRound()
	c.allAgreed(r)
}

// count takes in what an owner holds, which it tells in the order of the question.
func (r *collectRound) count(same []replica.Entry) {
	for i := range r.entries {
		if len(same) > 0 && bytes.Equal(r.entries[i].Key, same[0].Key) {
			r.agreed[i]++
			same = same[1:]
		}
	}
}

// allAgreed has the tombstones forgotten on which all owners have agreed for the second time, and
// notes those on which they have for the first.
func (c *Core) allAgreed(r *collectRound) {
	owners := c.place.Owners(r.part)
	var first, second []replica.Entry
	for i, e := range r.entries {
		switch {
		case r.agreed[i] < len(owners):
		case e.Agreed:
			second = append(second, e)
		default:
			first = append(first, e)
		}
	}
	if len(first) > 0 {
		c.do(&Work{Kind: WorkAgreed, For: forCollect, Part: r.part, Entries: first,
			Latest: c.now.Since})
	}
	if len(second) == 0 {
		return
	}
	for _, id := range owners {
		if id == c.self {
			c.do(&Work{Kind: WorkDrop, For: forCollect, Part: r.part, Entries: second,
				Gen: r.gen + 1})
			continue
		}
		c.send(id, ClassBulk, &peerMessage{kind: peerForget, id: r.id, part: r.part,
			entries: second, body: appendGen(r.gen + 1)})
	}
}

// relist has the deleted keys of a partition listed, of which this node has become the first owner.
// What is not listed is never asked about, so it is tried until it is done.
func (c *Core) relist(part ring.Partition) {
	c.do(&Work{Kind: WorkRelist, For: forRelist, Part: part})
}

// relistPause is the time between two tries when the store fails.
const relistPause = time.Second

func (c *Core) relisted(w *Work) {
	if w.Result.Err != nil {
		again := &relistOp{id: c.newID(), part: w.Part}
		c.begin(again.id, again)
		c.wakeAt(again.id, c.now.Since+relistPause)
	}
}

// relistOp waits for the next try.
type relistOp struct {
	id   uint64
	part ring.Partition
}

func (o *relistOp) wake(c *Core) {
	c.end(o.id)
	c.relist(o.part)
}
