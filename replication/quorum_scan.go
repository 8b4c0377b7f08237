package replication

import (
	"fmt"
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// scanOp reads one page of a partition from R replicas and merges the results. At least one of them
// must be an owner, because a page of only fallback replicas would lack older keys and yet look
// complete. One replica, this node if possible, sends its page, and the other R-1 send digests. A
// page is fetched only if its digest matches no page that the coordinator has. With digests one
// client scans 116 to 141 MB/s, against 55 to 73 MB/s when two replicas send pages.
//
// The response, after the status byte, has the pairs in key order with all their values, an empty
// key, and the start of the next page, which is empty at the end of the partition:
//
//	( key | n uvarint | n values )* | 00 | next     with expiry times, if requested
type scanOp struct {
	id       uint64
	from     origin
	op       wire.Op
	deadline time.Duration
	need     int
	stamp    uint64 // partition epoch for which the replicas were chosen
	left     []ring.NodeID
	pages    []page // one for each queried replica
}

// page is the response of one replica.
type page struct {
	node    ring.NodeID
	state   askedState      // waiting, answered or failed
	full    bool            // the page was requested, not only its digest
	slow    time.Duration   // when to hedge with another replica
	digest  uint64          // unless full
	entries []replica.Entry // if full
	more    bool            // if full
}

const maxScanEntries = 4096

func (c *Core) startScan(from origin, op wire.Op, deadline time.Duration) {
	if op.Part >= ring.Partitions {
		c.refuse(from, &wire.MessageError{Kind: op.Kind, Reason: "no such partition"})
		return
	}
	if op.Limit == 0 || op.Limit > maxScanEntries {
		op.Limit = maxScanEntries
	}
	s := &scanOp{from: from, op: op, deadline: deadline}
	s.begin(c)
}

// begin queries the current replicas.
func (s *scanOp) begin(c *Core) {
	var err error
	if s.need, err = s.op.Level.Need(len(c.place.Owners(s.op.Part))); err != nil {
		c.refuse(s.from, err)
		return
	}
	s.id, s.stamp, s.pages = c.newID(), c.place.Stamp(s.op.Part), nil
	s.left = c.readOrder(s.op.Part, s.op.Strict || c.cfg.off.sloppy)
	if len(s.left) < s.need || !c.place.Owns(s.left[0], s.op.Part) { // owners come first
		c.Counts.Unavailable++
		c.refuse(s.from, &wire.UnavailableError{Need: s.need, Got: len(s.left)})
		return
	}
	c.begin(s.id, s)
	c.wakeAt(s.id, s.deadline)
	for i := range s.need {
		s.ask(c, i == 0)
	}
}

// ask queries the next replica for its page or, unless full, its digest. A fallback replica always
// sends its page: it has only the writes made during an outage, so its digest would never match.
// ask returns false if no replica is left.
func (s *scanOp) ask(c *Core, full bool) bool {
	if len(s.left) == 0 {
		return false
	}
	s.pages = append(s.pages, page{node: s.left[0]})
	s.left = s.left[1:]
	p := &s.pages[len(s.pages)-1]
	s.askFor(c, p, full || !c.place.Owns(p.node, s.op.Part))
	return true
}

func (s *scanOp) askFor(c *Core, p *page, full bool) {
	p.state, p.full = askedWaiting, full
	p.slow = c.now.Since + scanHedgeFactor*c.hedgeDelay(p.node)
	if p.node == c.self {
		p.full = true // a local page costs no more than its digest
		c.do(&Work{Kind: WorkScan, For: forScan, ID: s.id, From: c.self, Part: s.op.Part,
			Lower: s.op.Lower, Upper: s.op.Upper, Limit: int(s.op.Limit)})
		return
	}
	m := peerMessage{kind: peerScan, id: s.id, part: s.op.Part, key: s.op.Lower,
		upper: s.op.Upper, limit: s.op.Limit}
	if !full {
		m.kind = peerScanDigest
	}
	c.send(p.node, ClassRequest, &m)
	c.wakeAt(s.id, p.slow)
}

// scanHedgeFactor is the hedge delay of a page, as a multiple of that of a single object.
const scanHedgeFactor = 4

// peerScan reads a page, or computes its digest, for another coordinator.
func (c *Core) peerScan(from ring.NodeID, m *peerMessage) {
	w := &Work{Kind: WorkScan, For: forScan, ID: m.id, From: from, Part: m.part,
		Lower: append([]byte(nil), m.key...), Upper: append([]byte(nil), m.upper...),
		Limit: int(min(m.limit, maxScanEntries))}
	if m.kind == peerScanDigest {
		w.Kind = WorkScanDigest
	}
	if !c.readsCount(m.part) {
		w.Result.Err = errCatchingUp
		c.scanWork(w)
		return
	}
	c.do(w)
}

func (c *Core) scanWork(w *Work) {
	a := ackOf(w.Result.Err)
	if w.From == c.self {
		if s, ok := c.ops[w.ID].(*scanOp); ok {
			s.answered(c, page{node: c.self, full: true, entries: w.Result.Entries,
				more: w.Result.More}, a)
		}
		return
	}
	if w.Kind == WorkScanDigest {
		c.send(w.From, ClassRequest, &peerMessage{kind: peerPageDigest, id: w.ID, ack: a,
			digest: w.Result.Digest})
		return
	}
	m := peerMessage{kind: peerPage, id: w.ID, part: w.Part, ack: a}
	if a == ackOK {
		m.entries = w.Result.Entries
	}
	if w.Result.More {
		m.flags = flagMore
	}
	c.send(w.From, ClassRequest, &m)
}

func (c *Core) scanPage(from ring.NodeID, m *peerMessage) {
	s, ok := c.ops[m.id].(*scanOp)
	if !ok {
		return
	}
	mem := replica.Arena{}
	for i := range m.entries {
		e := &m.entries[i]
		e.Key, e.Object = mem.Copy(e.Key), mem.Copy(e.Object)
	}
	s.answered(c, page{node: from, full: m.kind == peerPage, digest: m.digest,
		entries: m.entries, more: m.flags&flagMore != 0}, m.ack)
}

// answered handles a replica's page or digest.
func (s *scanOp) answered(c *Core, got page, a ack) {
	i := slices.IndexFunc(s.pages, func(p page) bool { return p.node == got.node })
	if i < 0 || s.pages[i].state != askedWaiting || s.pages[i].full != got.full {
		return // unsolicited, a duplicate, or a superseded digest
	}
	if s.stamp != c.place.Stamp(s.op.Part) { // the owners have changed
		c.end(s.id)
		s.begin(c)
		return
	}
	p := &s.pages[i]
	if a != ackOK {
		p.state = askedFailed
		if !s.ask(c, !s.havePage()) {
			s.check(c)
		}
		return
	}
	p.state, p.digest, p.entries, p.more = askedAnswered, got.digest, got.entries, got.more
	s.check(c)
}

// havePage reports whether there is a page that a digest can be compared with.
func (s *scanOp) havePage() bool {
	return slices.ContainsFunc(s.pages, func(p page) bool {
		return p.full && p.state == askedAnswered
	})
}

// check evaluates the responses. Once there are enough, it fetches the pages that differ, or
// responds. It fails the scan when enough responses are no longer possible.
func (s *scanOp) check(c *Core) {
	answers, waiting, ownerSpoke := 0, 0, false
	for _, p := range s.pages {
		switch p.state {
		case askedAnswered:
			answers++
			// Only an owner has all keys.
			ownerSpoke = ownerSpoke || c.place.Owns(p.node, s.op.Part)
		case askedWaiting:
			waiting++
		}
	}
	enough := answers >= s.need && ownerSpoke
	switch {
	case enough && s.fetchOthers(c):
		// check runs again when the pages arrive.
	case enough:
		c.end(s.id)
		c.answer(s.from, s.merge(c))
	case waiting == 0, answers+waiting+len(s.left) < s.need:
		s.fail(c)
	}
}

// fetchOthers requests the pages whose digests match no received page, one for each distinct
// digest.
func (s *scanOp) fetchOthers(c *Core) (asking bool) {
	var here []uint64
	for i := range s.pages {
		p := &s.pages[i]
		if p.full || p.state != askedAnswered {
			continue
		}
		if here == nil {
			here = s.digests()
		}
		if !slices.Contains(here, p.digest) {
			s.askFor(c, p, true)
			here, asking = append(here, p.digest), true
		}
	}
	return asking
}

// digests returns the digests of the received pages. With enough responses there is at least one:
// the first queries include a full page, and later ones ask for a digest only once a page has
// arrived.
func (s *scanOp) digests() (all []uint64) {
	for _, p := range s.pages {
		if p.full && p.state == askedAnswered {
			all = append(all, p.sum())
		}
	}
	return all
}

// sum returns the digest of a received page.
func (p *page) sum() uint64 {
	sum := replica.NewPageDigest()
	for i := range p.entries {
		sum.Add(p.entries[i].Key, p.entries[i].Object)
	}
	return sum.Finish(p.more)
}

func (s *scanOp) fail(c *Core) {
	answers := 0
	for _, p := range s.pages {
		if p.state == askedAnswered {
			answers++
		}
	}
	c.end(s.id)
	c.Counts.Unavailable++
	c.answer(s.from, wire.AppendOpError(nil, &wire.UnavailableError{Need: s.need, Got: answers},
		false))
}

func (s *scanOp) wake(c *Core) {
	if c.now.Since >= s.deadline {
		s.fail(c)
		return
	}
	slow := slices.ContainsFunc(s.pages, func(p page) bool {
		return p.state == askedWaiting && c.now.Since >= p.slow
	})
	if slow && len(s.pages) < s.need+2 {
		s.ask(c, !s.havePage())
	}
}

// merge merges the pages into the response. A truncated page says nothing about the keys after its
// last one, so the response ends where the shortest such page ends.
func (s *scanOp) merge(c *Core) []byte {
	var end []byte // the last key that all pages cover; nil: everything
	for _, p := range s.pages {
		if !p.more || len(p.entries) == 0 {
			continue
		}
		if last := p.entries[len(p.entries)-1].Key; end == nil || string(last) < string(end) {
			end = last
		}
	}
	out := append(make([]byte, 0, s.answerBytes()), byte(wire.StatusOK))
	count, next := uint64(0), []byte(nil)
	for {
		key := s.smallest()
		if key == nil || end != nil && string(key) > string(end) {
			break
		}
		if count == s.op.Limit {
			next = key
			end = nil
			break
		}
		var o version.Object
		for i := range s.pages {
			p := &s.pages[i]
			if len(p.entries) == 0 || string(p.entries[0].Key) != string(key) {
				continue
			}
			theirs, err := version.DecodeObject(p.entries[0].Object)
			p.entries = p.entries[1:]
			if err != nil {
				c.Counts.Malformed++
				continue
			}
			o = version.Merge(o, theirs, c.cfg.Policy(key))
		}
		if !o.Fits() {
			return wire.AppendOpError(nil, fmt.Errorf("%w: %q", wire.ErrTooManySiblings, key),
				false)
		}
		values := o.ValuesAt(c.expiryTime())
		if len(values) == 0 {
			continue
		}
		count++
		out = wire.AppendPair(out, key, values, s.op.TellExpiry)
	}
	if end != nil {
		next = append(append([]byte(nil), end...), 0)
	}
	return wire.AppendPageEnd(out, next)
}

// answerBytes estimates the size of the response from the largest page.
func (s *scanOp) answerBytes() (most int) {
	for _, p := range s.pages {
		most = max(most, entriesBytes(p.entries))
	}
	return most + messageHeadBytes
}

func (s *scanOp) smallest() (key []byte) {
	for _, p := range s.pages {
		if len(p.entries) > 0 && (key == nil || string(p.entries[0].Key) < string(key)) {
			key = p.entries[0].Key
		}
	}
	return key
}
