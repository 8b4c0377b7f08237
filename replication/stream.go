package replication

import (
	"bytes"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/stats"
	"kvd/replication/ring"
)

// A node goes through what another one has of a partition and takes in what it lacks: when it is to
// hold the partition (rebalance_stream.go), and where writes never rest, so that trees, which look
// at one moment, differ in each (catchup.go). At the end it holds durably all that the other one
// held when that began. What was written since comes by itself.
//
//	pull  ──►          hashes of what is here, from one key up to another
//	      ◄── pulled   pages of what is not among them, until as much has come as was asked for
//	pull  ──►          from where the last page ends
//
// A node that has nothing is sent everything at once, one that was interrupted what it still lacks.
// Each object that the other one has is either among the hashes or sent, so there is nothing to
// verify at the end.

// pullOp takes in what a peer has of a partition.
type pullOp struct {
	id       uint64
	peer     ring.NodeID
	part     ring.Partition
	stamp    uint64
	progress time.Duration // when something last came or was merged
	silent   int           // times in a row that nothing came
	alarm    alarm
	askAt    time.Duration // it is to be asked then; 0: it was
	hasSlot  bool          // that is when it has its turn: see Core.nextPullSlot

	next    []byte             // where the page begins that is to come
	awaits  bool               // pages are to come that were asked for
	atEnd   bool               // the last page has come
	came    map[string]pageEnd // pages that came before it, by where they begin
	merging int                // pages that are not durable yet
	size    int                // their bytes
	runs    runFinder

	faulty ring.NodeID // whose store failed, and ended this
	ended  func(c *Core, hasAll bool)
}

// pageEnd is where a page ends, and whether the next one comes unasked.
type pageEnd struct {
	next []byte
	more bool
}

const (
	pullTimeout = 2 * time.Second // without progress, then the peer is asked again
	pullTries   = 3               // and after so many times given up
	pullSoon    = 20 * time.Millisecond
	// pullAhead is about how much is on its way to this node: if a page was asked for only when the
	// one before has come, most of the time would pass with waiting.
	pullAhead = 4 << 20
	// minPullBytes is what is asked for at once, at least, if that many pulls are to go on.
	minPullBytes = 64 << 10
	// minPulls go on at any pace. Most of the time of a small partition passes with waiting: one
	// at a time, a thousand of them took half an hour on a busy machine.
	minPulls = 8
)

// pull begins to take in what a peer has of a partition. ended is called once, and not before pull
// has returned.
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
		return // it has ended, and what follows from it goes on: see pullAll
	}
	c.end(p.id)
	c.pulls--
	c.persistTree(p.part)
	p.ended(c, hasAll)
}

// persistTree has the store keep the tree of a partition again when a pull has ended, and when a
// page comes to its end after that.
func (c *Core) persistTree(part ring.Partition) {
	c.do(&Work{Kind: WorkKeepTree, For: forPull, Part: part})
}

// ahead is how much all pulls together may have asked for.
func (c *Core) ahead() int { return c.throttle.LimitBurst(pullAhead) }

// share is how much of a partition is asked for at once. At a limited pace pulls ask in turn.
func (c *Core) share() int {
	if c.throttle.IsLimited() {
		return c.ahead()
	}
	return c.ahead() / c.pulls
}

// nextPullSlot is when a pull may ask for more. At a limited pace the pulls from a node ask in
// turn, each as long after the other as takes what is asked for. If they all asked as soon as one
// may, both nodes would read, send and write for all of them at once, and requests wait behind
// that.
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

// ask looks up what is here from next on. What comes of that is sent to the peer.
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

// pullWork goes on with what was read or written here.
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

// root is that of the tree here. Who has left the partition takes no writes any more, so of what
// there was here when that began it has as much as ever.
func (p *pullOp) root(c *Core) uint64 {
	if c.hasLeft(p.peer, p.part) {
		return c.replica.FencedRoot(p.part)
	}
	return c.replica.Root(p.part)
}

// isStale reports whether the partition has other owners than when the pull began.
func (p *pullOp) isStale(c *Core) bool { return p.stamp != c.place.Stamp(p.part) }

// peerPull looks up what a node lacks of a partition. It gets nothing while writes may still be
// taken here for the owners of before: they would be missing where those of the present look.
func (c *Core) peerPull(from ring.NodeID, m *peerMessage) {
	answer := peerMessage{kind: peerPulled, id: m.id, part: m.part, key: m.key}
	switch root := c.replica.Root(m.part); {
	case c.stored < c.place.Stamp(m.part):
		answer.ack = ackStale
	case len(m.key) == 0 && root == m.digest && root != replica.UnknownRoot: // it lacks nothing
	default:
		c.do(&Work{Kind: WorkLacking, For: forPull, From: from, ID: m.id, Part: m.part,
			Lower: bytes.Clone(m.key), Upper: bytes.Clone(m.upper), Sums: replica.DecodeHashes(
				m.body),
			Limit: int(min(m.limit, uint64(c.ahead())))})
		return
	}
	c.send(from, ClassRequest, &answer)
}

// sendLacking sends a page and reads the next one.
func (c *Core) sendLacking(w *Work) {
	m := peerMessage{kind: peerPulled, id: w.ID, part: w.Part, key: w.Lower, upper: w.After,
		ack: ackOf(w.Result.Err), entries: w.Result.Entries}
	if w.Stamp != c.place.Stamp(w.Part) {
		m.ack = ackStale // it may have been dropped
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

// pulled takes in a page.
func (c *Core) pulled(from ring.NodeID, m *peerMessage) {
	p, ok := c.ops[m.id].(*pullOp)
	switch {
	case !ok || from != p.peer || p.atEnd:
		return
	case p.isStale(c):
		p.end(c, false)
		return
	case m.ack == ackStale: // one of the two does not know the present owners yet
		p.askAt, p.hasSlot = c.now.Since+pullSoon, false
		p.alarm.set(c, p.id, p.askAt)
		return
	case m.ack != ackOK:
		p.faulty = from
		p.end(c, false)
		return
	case bytes.Compare(m.key, p.next) < 0:
		return // it came before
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
	// What was among the hashes may not be durable yet, so also a page without objects is synced.
	c.do(&Work{Kind: WorkTake, For: forPull, ID: p.id, Part: p.part, Entries: m.entries,
		Cold: p.runs.page(m), Durability: lsm.Sync})
	p.goOn(c)
}

// goOn asks for more when half of what came is durable, and ends when everything is.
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
