package replication

import (
	"bytes"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/stats"
	"kvd/replication/ring"
)

// Partition streaming copies the objects that a peer has and this node lacks. It is used for
// rebalancing (rebalance_stream.go), and for catching up on partitions that change so often that
// their Merkle trees are never equal (catchup.go). At the end, the receiver durably has everything
// that the sender had at the start. Later writes arrive by normal replication.
//
//	pull  ──►          hashes of the receiver's objects in a key range
//	      ◄── pulled   pages of the objects with other hashes, up to the requested size
//	pull  ──►          continues from the end of the last page
//
// An empty receiver is sent everything, and an interrupted one only what it still lacks. Each of
// the sender's objects is either among the hashes or sent, so no final verification is needed.

// pullOp is the receiving side of one stream.
type pullOp struct {
	id       uint64
	peer     ring.NodeID
	part     ring.Partition
	stamp    uint64
	progress time.Duration // when a page last arrived or was merged
	silent   int           // consecutive timeouts
	alarm    alarm
	askAt    time.Duration // time of the next request; 0 if it has been sent
	hasSlot  bool          // askAt is a slot from Core.nextPullSlot

	next    []byte             // first key of the next expected page
	awaits  bool               // requested pages are outstanding
	atEnd   bool               // the last page has arrived
	came    map[string]pageEnd // pages that arrived out of order, by first key
	merging int                // pages that are not durable yet
	size    int                // bytes of those pages
	runs    runFinder

	faulty ring.NodeID // node whose storage error ended the stream
	ended  func(c *Core, hasAll bool)
}

// pageEnd is the end of a page, and whether the next page follows without a request.
type pageEnd struct {
	next []byte
	more bool
}

const (
	pullTimeout = 2 * time.Second // without progress, the request is repeated
	pullTries   = 3               // timeouts after which the stream fails
	pullSoon    = 20 * time.Millisecond
	// pullAhead is the approximate number of bytes in flight to this node. With one page per round
	// trip, a stream would mostly wait.
	pullAhead = 4 << 20
	// minPullBytes is the smallest request size per stream. It limits the number of streams beyond
	// minPulls.
	minPullBytes = 64 << 10
	// minPulls streams may run at any rate limit. A stream of a small partition mostly waits: one
	// at a time, a thousand of them took half an hour on a busy machine.
	minPulls = 8
)

// pull starts streaming a partition from a peer. ended is called once, after pull has returned.
func (c *Core) pull(peer ring.NodeID, part ring.Partition, ended func(*Core, bool)) *pullOp {
	p := &pullOp{id: c.newID(), peer: peer, part: part, stamp: c.place.Stamp(part),
		progress: c.now.Since, came: make(map[string]pageEnd), ended: ended}
	c.pulls++
	c.begin(p.id, p)
	p.ask(c)
	p.alarm.set(c, p.id, c.now.Since+pullTimeout)
	return p
}

func (p *pullOp) end(c *Core, hasAll bool) {
	if c.ops[p.id] != p {
		return // already ended; see pullAll
	}
	c.end(p.id)
	c.pulls--
	c.persistTree(p.part)
	p.ended(c, hasAll)
}

// persistTree persists the Merkle tree of a partition after a stream has ended, and again after any
// page that finishes merging later.
func (c *Core) persistTree(part ring.Partition) {
	c.do(&Work{Kind: WorkKeepTree, For: forPull, Part: part})
}

// ahead returns the limit on the bytes that all streams together may have requested.
func (c *Core) ahead() int { return c.throttle.LimitBurst(pullAhead) }

// share returns the size of one request. Under a rate limit, streams alternate, so each may use the
// whole limit.
func (c *Core) share() int {
	if c.throttle.IsLimited() {
		return c.ahead()
	}
	return c.ahead() / c.pulls
}

// nextPullSlot returns when p may send its next request. Under a rate limit, the streams from one
// node are spaced by the time that one request takes. Otherwise both nodes would read, send and
// write for all streams at once, and client requests would wait behind that burst.
func (c *Core) nextPullSlot(p *pullOp) time.Duration {
	l, now := c.link(p.peer), c.now.Since
	free := max(now+c.throttle.Delay(now), l.pullAt)
	if p.hasSlot && free < now+stats.BurstDuration {
		return max(free, p.askAt)
	}
	turn := max(free, l.nextPullSlot)
	l.nextPullSlot = turn + min(free-now, stats.BurstDuration)
	return turn
}

// ask hashes the local objects from p.next on. pullWork then sends the hashes to the peer.
func (p *pullOp) ask(c *Core) {
	if at := c.nextPullSlot(p); at > c.now.Since {
		p.askAt, p.hasSlot, p.progress = at, true, max(p.progress, at)
		p.alarm.set(c, p.id, at)
		return
	}
	p.awaits, p.askAt, p.hasSlot = true, 0, false
	most := replica.MaxHashes
	if len(p.next) == 0 {
		most = replica.FirstHashes
	}
	c.do(&Work{Kind: WorkSums, For: forPull, ID: p.id, Part: p.part, Lower: p.next, Limit: most})
}

// pullWork continues a stream, on the sender or the receiver, with the result of a Work.
func (c *Core) pullWork(w *Work) {
	if w.Kind == WorkLacking {
		c.sendLacking(w)
		return
	}
	p, ok := c.ops[w.ID].(*pullOp)
	switch {
	case !ok:
		if w.Kind == WorkTake {
			c.persistTree(w.Part)
		}
	case p.isStale(c):
		p.end(c, false)
	case w.Result.Err != nil:
		p.faulty = c.self
		p.end(c, false)
	case w.Result.Later:
		p.awaits, p.askAt, p.progress = false, c.now.Since+sourceRetryPause, c.now.Since
		p.alarm.set(c, p.id, p.askAt)
	case w.Kind == WorkSums:
		c.throttle.ChargeScan(c.now.Since, w.Result.Read)
		c.send(p.peer, ClassRequest, &peerMessage{kind: peerPull, id: p.id, part: p.part,
			key: w.Lower, upper: w.Upper, limit: uint64(c.share()),
			digest: p.root(c), body: w.Value})
	case w.Result.Durable:
		p.merging--
		p.size -= entriesBytes(w.Entries)
		p.progress = c.now.Since
		p.goOn(c)
	}
}

// root returns the local Merkle root to compare with the sender's. A previous owner accepts no more
// writes, so it is compared with the root that this node had when the owners changed.
func (p *pullOp) root(c *Core) uint64 {
	if c.hasLeft(p.peer, p.part) {
		return c.replica.FencedRoot(p.part)
	}
	return c.replica.Root(p.part)
}

// isStale reports whether the partition has other owners than when the pull began.
func (p *pullOp) isStale(c *Core) bool { return p.stamp != c.place.Stamp(p.part) }

// peerPull handles a stream request on the sender. It refuses until the partition's current epoch
// is stored, because until then it may still accept writes for the previous owners, which the
// receiver would miss.
func (c *Core) peerPull(from ring.NodeID, m *peerMessage) {
	answer := peerMessage{kind: peerPulled, id: m.id, part: m.part, key: m.key}
	switch root := c.replica.Root(m.part); {
	case c.stored < c.place.Stamp(m.part):
		answer.ack = ackStale
	case len(m.key) == 0 && root == m.digest && root != replica.UnknownRoot: // equal roots
	default:
		c.do(&Work{Kind: WorkLacking, For: forPull, From: from, ID: m.id, Part: m.part,
			Lower: bytes.Clone(m.key), Upper: bytes.Clone(m.upper),
			Sums: replica.DecodeHashes(m.body), Limit: int(min(m.limit, uint64(c.ahead())))})
		return
	}
	c.send(from, ClassRequest, &answer)
}

// sendLacking sends a page, and reads the next one if the request's limit allows.
func (c *Core) sendLacking(w *Work) {
	m := peerMessage{kind: peerPulled, id: w.ID, part: w.Part, key: w.Lower, upper: w.After,
		ack: ackOf(w.Result.Err), entries: w.Result.Entries}
	if w.Stamp != c.place.Stamp(w.Part) {
		m.ack = ackStale // the partition may have been deleted
	}
	if m.ack != ackOK {
		m.entries = nil
	} else if c.flagsRemote(w) {
		m.kind, m.body = peerPulledCold, coldBits(m.entries)
	}
	sent := entriesBytes(m.entries)
	c.throttle.ChargeTransfer(c.now.Since, sent)
	c.throttle.ChargeScan(c.now.Since, max(w.Result.Read-sent, 0))
	m.millis = uint64(c.throttle.Delay(c.now.Since).Milliseconds())
	left := w.Limit - sent
	goesOn := m.ack == ackOK && w.Result.More && left > 0
	if goesOn {
		m.flags = flagMore
	}
	c.send(w.From, ClassBulk, &m)
	if goesOn {
		c.do(&Work{Kind: WorkLacking, For: forPull, From: w.From, ID: w.ID, Part: w.Part,
			Lower: w.After, Upper: w.Upper, Sums: w.Sums, Limit: left})
	}
}

// pulled handles a page on the receiver.
func (c *Core) pulled(from ring.NodeID, m *peerMessage) {
	p, ok := c.ops[m.id].(*pullOp)
	switch {
	case !ok || from != p.peer || p.atEnd:
		return
	case p.isStale(c):
		p.end(c, false)
		return
	case m.ack == ackStale: // the nodes have different partition epochs
		p.askAt, p.hasSlot = c.now.Since+pullSoon, false
		p.alarm.set(c, p.id, p.askAt)
		return
	case m.ack != ackOK:
		p.faulty = from
		p.end(c, false)
		return
	case bytes.Compare(m.key, p.next) < 0:
		return // a duplicate
	}
	p.progress, p.silent = c.now.Since, 0
	p.came[string(m.key)] = pageEnd{bytes.Clone(m.upper), m.flags&flagMore != 0}
	for end, came := p.came[string(p.next)]; came && !p.atEnd; end, came = p.came[string(p.next)] {
		delete(p.came, string(p.next))
		p.next, p.awaits, p.atEnd = end.next, end.more, len(end.next) == 0
	}
	p.merging++
	p.size += entriesBytes(m.entries)
	c.throttle.ChargeTransfer(c.now.Since, entriesBytes(m.entries))
	wait := time.Duration(min(m.millis, maxSenderWaitMillis)) * time.Millisecond
	c.link(from).pullAt = c.now.Since + wait
	c.incoming.widen(m.millis == 0)
	mem := replica.Arena{}
	for i := range m.entries {
		e := &m.entries[i]
		c.Counts.Pulled++
		c.Counts.PulledBytes += uint64(len(e.Key) + len(e.Object))
		e.Key, e.Object = mem.Copy(e.Key), mem.Copy(e.Object)
	}
	// The objects that were hashed may not be durable yet, so even an empty page needs a sync.
	c.do(&Work{Kind: WorkTake, For: forPull, ID: p.id, Part: p.part, Entries: m.entries,
		Cold: p.runs.page(m), Durability: lsm.Sync})
	p.goOn(c)
}

// goOn ends the stream when all pages are durable. It requests more when at most half a request's
// worth of data still awaits a sync.
func (p *pullOp) goOn(c *Core) {
	switch {
	case p.atEnd && p.merging == 0:
		p.end(c, true)
	case !p.atEnd && !p.awaits && p.askAt == 0 && p.size <= c.share()/2:
		p.ask(c)
	}
}

func (p *pullOp) wake(c *Core) {
	now := c.now.Since
	if !p.alarm.rings(c) {
		return
	}
	switch {
	case p.isStale(c), !c.reachable(p.peer), p.silent == pullTries:
		p.end(c, false)
		return
	case now >= p.progress+pullTimeout && p.merging == 0:
		p.silent++
		p.progress = now
		p.ask(c)
	case p.askAt > 0 && now >= p.askAt:
		p.ask(c)
	}
	next := max(p.progress, now-pullTimeout+pullSoon) + pullTimeout
	if p.askAt > 0 {
		next = min(next, p.askAt)
	}
	p.alarm.set(c, p.id, next)
}
