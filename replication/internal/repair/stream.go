package repair

import (
	"bytes"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/env"
	"kvd/replication/internal/feed"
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

// Streams sends and receives partition streams.
type Streams struct {
	env      *env.Env
	incoming *Incoming
	reports  Reports

	pulls   int       // streams with isActive set
	filling []*pullOp // those of them whose pages are ingested
	parked  int       // see pullOp.park
	queue   ingestQueue
}

// pullOp is the receiving side of one stream.
type pullOp struct {
	streams  *Streams
	id       uint64
	peer     ring.NodeID
	part     ring.Partition
	epoch    uint64
	source   feed.Source   // set only for a move; see replica.SetSource
	progress time.Duration // when a request was last sent, or a page arrived or was merged
	silent   int           // consecutive timeouts
	alarm    env.Alarm
	askAt    time.Duration // time of the next request; 0 if it has been sent
	hasSlot  bool          // askAt is a slot from Streams.nextPullSlot

	next    []byte             // first key of the next expected page
	awaits  bool               // requested pages are outstanding
	atEnd   bool               // the last page has arrived
	came    map[string]pageEnd // pages that arrived out of order, by first key
	hashing int                // WorkSums in progress, which the scheduler may delay for long
	merging int                // pages that are not durable yet
	queued  int                // those of them that await an ingestion
	size    int                // bytes of the others
	runs    runFinder

	isNew      bool // this node should have almost nothing of the partition
	ingests    bool // pages go to the ingestQueue
	isActive   bool // it expects objects, and so has a share of PullAhead
	isParked   bool
	hasWritten bool // a WorkTake may have stopped persisting the Merkle tree

	faulty ring.NodeID // node whose storage error ended the stream
	ended  func(hasAll bool)
}

// pageEnd is the end of a page, and whether the next page follows without a request.
type pageEnd struct {
	next []byte
	more bool
}

const (
	PullTimeout = 2 * time.Second // without progress, the request is repeated
	pullTries   = 3               // timeouts after which the stream fails
	pullSoon    = 20 * time.Millisecond
	// PullAhead is the approximate number of bytes in flight to this node. With one page per round
	// trip, a stream would mostly wait.
	PullAhead = 4 << 20
	// minPullBytes is the smallest request size per stream. It limits the number of streams beyond
	// minPulls.
	minPullBytes = 64 << 10
	// minPulls streams may run at any rate limit. A stream of a small partition mostly waits: one
	// at a time, a thousand of them took half an hour on a busy machine.
	minPulls = 8
)

// Pull starts streaming a partition from a peer. ended is called once, after Pull has returned.
func (st *Streams) Pull(peer ring.NodeID, part ring.Partition, ended func(bool)) *pullOp {
	return st.pull(peer, part, false, ended)
}

func (st *Streams) pull(peer ring.NodeID, part ring.Partition, isNew bool,
	ended func(bool)) *pullOp {
	p := &pullOp{streams: st, id: st.env.NewID(), peer: peer, part: part,
		epoch: st.env.Place.Stamp(part), progress: st.env.Now.Since, came: make(map[string]pageEnd),
		isNew: isNew, ingests: isNew && st.mayIngest(), ended: ended}
	if isNew {
		p.activate()
	}
	if p.ingests {
		st.filling = append(st.filling, p)
	}
	st.env.Begin(p.id, p)
	p.ask(st.env)
	p.alarm.Set(st.env, p.id, st.env.Now.Since+PullTimeout)
	return p
}

func (p *pullOp) end(e *env.Env, hasAll bool) {
	if e.Ops[p.id] != p {
		return // already ended; see pullMoving
	}
	e.End(p.id)
	if p.park(false); !p.atEnd {
		p.stopReceiving()
	}
	if p.hasWritten {
		e.PersistTree(p.part)
	}
	p.ended(hasAll)
}

func (p *pullOp) activate() {
	if !p.isActive {
		p.isActive, p.streams.pulls = true, p.streams.pulls+1
	}
}

// stopReceiving is called once, when no more pages are expected.
func (p *pullOp) stopReceiving() {
	st := p.streams
	if p.isActive {
		p.isActive, st.pulls = false, st.pulls-1
	}
	st.filling = slices.DeleteFunc(st.filling, func(other *pullOp) bool { return other == p })
}

// ahead returns the limit on the bytes that all streams together may have requested.
func (st *Streams) ahead() int {
	return st.env.Throttle.LimitBurst(min(PullAhead, st.env.Config.BackgroundBytes()/2))
}

// share returns the size of one request. Under a rate limit, streams alternate, so each may use the
// whole limit.
func (st *Streams) share() int {
	if st.env.Throttle.IsLimited() {
		return st.ahead()
	}
	return st.ahead() / max(st.pulls, 1)
}

// nextPullSlot returns when p may send its next request. Under a rate limit, the streams from one
// node are spaced by the time that one request takes. Otherwise both nodes would read, send and
// write for all streams at once, and client requests would wait behind that burst.
func (st *Streams) nextPullSlot(p *pullOp) time.Duration {
	l, now := st.env.Link(p.peer), st.env.Now.Since
	free := max(now+st.env.Throttle.Delay(now), l.PullAt)
	if p.hasSlot && free < now+stats.BurstDuration {
		return max(free, p.askAt)
	}
	slot := max(free, l.NextPullSlot)
	l.NextPullSlot = slot + min(free-now, stats.BurstDuration)
	return slot
}

// ask hashes the local objects from p.next on. workDone then sends the hashes to the peer.
func (p *pullOp) ask(e *env.Env) {
	if at := p.streams.nextPullSlot(p); at > e.Now.Since {
		p.askAt, p.hasSlot, p.progress = at, true, max(p.progress, at)
		p.alarm.Set(e, p.id, at)
		return
	}
	p.awaits, p.askAt, p.hasSlot = true, 0, false
	if len(p.next) > 0 {
		p.activate()
	}
	limit := replica.MaxHashes
	switch {
	case len(p.next) > 0:
	case p.isNew:
		limit = replica.FirstHashes
	default:
		limit = 0
	}
	p.hashing++
	e.Do(&replica.Work{Kind: replica.WorkSums, For: env.ForPull, ID: p.id, Part: p.part,
		Lower: p.next, Limit: limit})
}

// workDone continues a stream, on the sender or the receiver, with the result of a Work.
func (st *Streams) workDone(w *replica.Work) {
	switch w.Kind {
	case replica.WorkLacking:
		st.sendLacking(w)
		return
	case replica.WorkIngest:
		st.ingested(w)
		return
	}
	if w.Result.Durable || w.Result.Err != nil {
		defer w.ReleasePage()
	}
	p, ok := st.env.Ops[w.ID].(*pullOp)
	if ok && len(w.Entries) > 0 && !w.Result.Changed {
		p.hasWritten = true
	}
	if ok && w.Kind == replica.WorkSums {
		p.hashing, p.progress = p.hashing-1, max(p.progress, st.env.Now.Since)
	}
	switch {
	case !ok:
		if w.Kind == replica.WorkTake {
			st.env.PersistTree(w.Part)
		}
	case p.isStale(st.env):
		p.end(st.env, false)
	case w.Result.Err != nil:
		p.faulty = st.env.Self
		p.end(st.env, false)
	case w.Result.Later:
		p.awaits, p.askAt, p.progress = false, st.env.Now.Since+sourceRetryPause, st.env.Now.Since
		p.alarm.Set(st.env, p.id, p.askAt)
	case w.Kind == replica.WorkSums:
		st.env.Throttle.ChargeScan(st.env.Now.Since, w.Result.Read)
		size := st.share()
		// The request mainly compares the Merkle roots, or its values will be refused.
		if !p.isActive || st.env.DiskOf(st.env.Self).LacksRoom() {
			size = min(size, minPullBytes)
		}
		st.env.Send(p.peer, env.ClassRequest, &env.Message{Kind: env.MsgPull, ID: p.id,
			Part: p.part, Key: w.Lower, Upper: w.Upper, Limit: uint64(size),
			Digest: p.root(st.env), Body: w.Value})
	case w.Result.Durable:
		p.merging--
		p.size -= env.EntriesBytes(w.Entries)
		p.progress = st.env.Now.Since
		p.advance(st.env)
	}
}

// root returns the local Merkle root to compare with the sender's. A previous owner accepts no more
// writes, so it is compared with the root that this node had when the owners changed.
func (p *pullOp) root(e *env.Env) uint64 {
	if e.HasLeft(p.peer, p.part) {
		return e.Replica.FencedRoot(p.part)
	}
	return e.Replica.Root(p.part)
}

// isStale reports whether the partition has other owners than when the pull began.
func (p *pullOp) isStale(e *env.Env) bool { return p.epoch != e.Place.Stamp(p.part) }

// peerPull handles a stream request on the sender. It refuses until the partition's current epoch
// is stored, because until then it may still accept writes for the previous owners, which the
// receiver would miss.
func (st *Streams) peerPull(from ring.NodeID, m *env.Message) {
	response := env.Message{Kind: env.MsgPulled, ID: m.ID, Part: m.Part, Key: m.Key}
	switch root := st.env.Replica.Root(m.Part); {
	case st.env.Stored < st.env.Place.Stamp(m.Part):
		response.Ack = env.AckStale
	case len(m.Key) == 0 && root == m.Digest && root != replica.UnknownRoot: // equal roots
	default:
		st.env.Do(&replica.Work{Kind: replica.WorkLacking, For: env.ForPull, From: from, ID: m.ID,
			Part: m.Part, Lower: bytes.Clone(m.Key), Upper: bytes.Clone(m.Upper),
			Sums: replica.DecodeHashes(m.Body), Limit: int(min(m.Limit, uint64(st.ahead())))})
		return
	}
	st.env.Send(from, env.ClassRequest, &response)
}

// sendLacking sends a page, and reads the next one if the request's limit allows.
func (st *Streams) sendLacking(w *replica.Work) {
	m := env.Message{Kind: env.MsgPulled, ID: w.ID, Part: w.Part, Key: w.Lower, Upper: w.After,
		Ack: env.AckOf(w.Result.Err), Entries: w.Result.Entries}
	if w.Stamp != st.env.Place.Stamp(w.Part) {
		m.Ack = env.AckStale // the partition may have been deleted
	}
	if m.Ack != env.AckOK {
		m.Entries = nil
	} else if st.flagsRemote(w) {
		m.Kind, m.Body = env.MsgPulledCold, coldBits(m.Entries)
	}
	sent := env.EntriesBytes(m.Entries)
	st.env.Throttle.ChargeTransfer(st.env.Now.Since, sent)
	st.env.Throttle.ChargeScan(st.env.Now.Since, max(w.Result.Read-sent, 0))
	m.Millis = uint64(st.env.Throttle.Delay(st.env.Now.Since).Milliseconds())
	left := w.Limit - sent
	goesOn := m.Ack == env.AckOK && w.Result.More && left > 0
	if goesOn {
		m.Flags = env.FlagMore
	}
	st.env.Send(w.From, env.ClassBulk, &m)
	w.ReleasePage()
	if goesOn {
		st.env.Do(&replica.Work{Kind: replica.WorkLacking, For: env.ForPull, From: w.From, ID: w.ID,
			Part: w.Part, Lower: w.After, Upper: w.Upper, Sums: w.Sums, Limit: left})
	}
}

// pulled handles a page on the receiver.
func (st *Streams) pulled(from ring.NodeID, m *env.Message) {
	p, ok := st.env.Ops[m.ID].(*pullOp)
	switch {
	case !ok || from != p.peer || p.atEnd:
		return
	case p.isStale(st.env):
		p.end(st.env, false)
		return
	case m.Ack == env.AckStale: // the nodes have different partition epochs
		p.askAt, p.hasSlot = st.env.Now.Since+pullSoon, false
		p.alarm.Set(st.env, p.id, p.askAt)
		return
	case m.Ack != env.AckOK:
		p.faulty = from
		p.end(st.env, false)
		return
	case bytes.Compare(m.Key, p.next) < 0:
		return // a duplicate
	}
	p.progress, p.silent = st.env.Now.Since, 0
	p.came[string(m.Key)] = pageEnd{bytes.Clone(m.Upper), m.Flags&env.FlagMore != 0}
	for end, came := p.came[string(p.next)]; came && !p.atEnd; end, came = p.came[string(p.next)] {
		delete(p.came, string(p.next))
		p.next, p.awaits, p.atEnd = end.next, end.more, len(end.next) == 0
	}
	if p.atEnd {
		p.stopReceiving()
	}
	st.env.Throttle.ChargeTransfer(st.env.Now.Since, env.EntriesBytes(m.Entries))
	wait := time.Duration(min(m.Millis, maxSenderWaitMillis)) * time.Millisecond
	st.env.Link(from).PullAt = st.env.Now.Since + wait
	st.incoming.adapt(p, m)
	st.store(p, m)
	p.park(p.atEnd && p.queued > 0)
	p.advance(st.env)
}

// store starts making a page durable.
func (st *Streams) store(p *pullOp, m *env.Message) {
	size := env.EntriesBytes(m.Entries)
	data := size - len(m.Entries)*replica.MaxEntryOverhead
	st.env.NotePage(m.Entries)
	st.env.Counts.Pulled += uint64(len(m.Entries))
	st.env.Counts.PulledBytes += uint64(data)
	page := &replica.Work{Kind: replica.WorkTake, For: env.ForPull, ID: p.id, Part: p.part,
		Lower: bytes.Clone(m.Key), Upper: bytes.Clone(m.Upper), Cold: p.runs.page(m),
		Durability: lsm.Sync}
	replica.SetSource(page, p.source)
	page.KeepPage(m.Entries, data)
	if p.merging++; p.ingests && size > 0 {
		st.enqueue(p, page)
		return
	}
	// The objects that were hashed may not be durable yet, so even an empty page needs a sync.
	p.size += size
	st.env.Do(page)
}

// advance ends the stream when all pages are durable. It requests more when at most half a
// request's worth of data still awaits a sync, unless it must wait for an ingestion.
func (p *pullOp) advance(e *env.Env) {
	switch {
	case p.atEnd && p.merging == 0:
		p.end(e, true)
	case p.queued > 0 && p.streams.isQueueFull(): // tickIngest calls advance again
	case !p.atEnd && !p.awaits && p.askAt == 0 && p.size <= p.streams.share()/2:
		p.ask(e)
	}
}

func (p *pullOp) Wake(e *env.Env) {
	now := e.Now.Since
	if !p.alarm.IsDue(e) {
		return
	}
	switch {
	case p.isStale(e), !e.Reachable(p.peer), p.silent == pullTries:
		p.end(e, false)
		return
	case now >= p.progress+PullTimeout && p.merging == 0 && p.hashing == 0:
		p.silent++
		p.progress = now
		p.ask(e)
	case p.askAt > 0 && now >= p.askAt:
		p.ask(e)
	}
	next := max(p.progress, now-PullTimeout+pullSoon) + PullTimeout
	if p.askAt > 0 {
		next = min(next, p.askAt)
	}
	p.alarm.Set(e, p.id, next)
}
