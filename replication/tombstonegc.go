package replication

import (
	"bytes"
	"encoding/binary"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// collectState is the state of tombstone garbage collection. A tombstone is purged when no node can
// resurrect the values that it covers: every owner durably has exactly this tombstone, no other
// node has data of the partition, and all nodes have been up for longer than a message can be in
// flight. These conditions are checked twice, CollectGrace apart. An owner may have sent an older
// value just before the first check; by the second, that message has arrived or is lost. The first
// owner of a partition runs the checks. They do not depend on wall clocks.
//
// The collector walks the tombstone index (see package replica) page by page. Each page is one
// round of requests to all nodes, which is the first check for some of its tombstones and the
// second for others. After a round, the collector pauses for a multiple of the round's duration. It
// thus keeps up with deletes, but remains a small part of the cluster's load.
type collectState struct {
	next      time.Duration // when to read a page
	nextCheck time.Duration // next check whether all nodes are up
	allUp     time.Duration // since when all nodes have been up; negative if they are not
	from      []byte        // index key of the next page; nil starts a new walk
	walk      time.Duration // when the next walk may begin
	began     time.Duration // start of the current page
	busy      bool          // a page is being read
	round     *collectRound
}

// collectRound checks one page of tombstones with all nodes.
type collectRound struct {
	id      uint64
	part    ring.Partition
	entries []replica.Entry
	agreed  []int  // for each entry, the owners with an identical tombstone
	gen     uint64 // the owners' highest purge generation; see package cas
	waiting map[ring.NodeID]bool
}

const (
	maxCollectPage        = 1024 // tombstones per round
	collectTimeout        = 5 * time.Second
	collectPauseFactor    = 4 // ratio of the pause to the duration of a round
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

// endCollectRound ends the current round, and schedules the next page or the next walk.
func (c *Core) endCollectRound() {
	s := &c.collect
	s.round = nil
	s.next = c.now.Since + max(collectPauseFactor*(c.now.Since-s.began), time.Millisecond)
	if s.from == nil {
		s.next = max(s.next, s.walk)
	}
}

// resetAllUp restarts the period for which all nodes have been up, and abandons the current round.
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

// startCollectRound sends a page of tombstones to the owners. All other members are asked only
// whether they have hints for the partition.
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

// cloneKeys copies entries and their keys out of a message.
func cloneKeys(entries []replica.Entry) []replica.Entry {
	all := make([]replica.Entry, 0, len(entries))
	for _, e := range entries {
		e.Key = append([]byte(nil), e.Key...)
		all = append(all, e)
	}
	return all
}

// hasDataOnNonOwners reports whether the partition is being copied to new owners, or a previous
// owner has yet to delete it. The owners will merge such data later.
func (c *Core) hasDataOnNonOwners(part ring.Partition) bool {
	move := c.place.Move(part)
	return move != nil && (move.Moving() || len(move.Left) > 0)
}

// appendGen and genOf encode and decode the purge generation of linearizable buckets in the
// messages of a round. Releases without such buckets neither write nor read it.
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

// skipPartition ends the round, and continues the walk after the partition.
func (c *Core) skipPartition(part ring.Partition) {
	s := &c.collect
	if next := replica.TombstoneKey(part+1, nil); s.from != nil && bytes.Compare(s.from, next) < 0 {
		s.from = next
	}
	c.endCollectRound()
}

// collected handles a node's response. An error or a pending hint ends the round.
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

// count tallies the tombstones that an owner has confirmed. They are in the order of the request.
func (r *collectRound) count(same []replica.Entry) {
	for i := range r.entries {
		if len(same) > 0 && bytes.Equal(r.entries[i].Key, same[0].Key) {
			r.agreed[i]++
			same = same[1:]
		}
	}
}

// allAgreed purges the tombstones that all owners have confirmed for the second time, and records
// the agreement on those that they have confirmed for the first time.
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

// relist builds the tombstone index of a partition of which this node has become the first owner. A
// tombstone that is not indexed is never collected, so relist is retried until it succeeds.
func (c *Core) relist(part ring.Partition) {
	c.do(&Work{Kind: WorkRelist, For: forRelist, Part: part})
}

// relistPause is the delay before a failed relist is retried.
const relistPause = time.Second

func (c *Core) relisted(w *Work) {
	if w.Result.Err != nil {
		again := &relistOp{id: c.newID(), part: w.Part}
		c.begin(again.id, again)
		c.wakeAt(again.id, c.now.Since+relistPause)
	}
}

// relistOp is the timer of such a retry.
type relistOp struct {
	id   uint64
	part ring.Partition
}

func (o *relistOp) wake(c *Core) {
	c.end(o.id)
	c.relist(o.part)
}
