package settled

import (
	"math/bits"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// collection asks a majority of the owners for the stamps of some keys, and reads their objects.
// Each key goes to its client as soon as it is decided, so none waits for the disk read of another.
type collection struct {
	reader    *Reader
	id        uint64
	items     []item
	undecided int

	peers    []peer
	requests []request
	ready    []replica.Probe // for the next Work

	place         *ring.Placement // at the beginning; positions of owners refer to it
	caches        ring.CacheBuckets
	hedgeAt       time.Duration // env.Never after the hedge
	giveUpAt      time.Duration // on the peers
	began, latest time.Duration // latest leaves half of the time to the ordinary reads
	probedAt      time.Duration // when the local replica got its last probes

	// first is the initial memory of the slices above. It suffices for one key.
	first struct {
		peers    [2]peer
		requests [1]request
		entries  [1]requestEntry
		body     [requestHeadBytes + entryBytes]byte
		ready    [1]replica.Probe
		work     replica.ProbeWork
	}
	hasProbed bool    // first.work is in use
	finding   finding // the one that is being passed to a client
}

// item is one key of a collection.
type item struct {
	// The client sets these fields.
	key      []byte
	client   client
	deadline time.Duration
	index    int32
	purpose  purpose

	maySettle         bool
	leaf              replica.Leaf
	queried, reported ownerSet
	missing           int8 // reports of peers
	isLocal           bool // the local replica has reported, and provides the object
	hasObject         bool // a peer has provided it, or has said why it cannot
	isDecided         bool
	outcome           replica.ProbeOutcome
	copier            uint8 // the position of the owner with the highest Copied
	lastRequest       int16 // the request that has completed the majority
	replica.Report          // the stamp of all who have reported, and their highest Copied
	object            []byte
	generation        uint64
}

// purpose is what a client needs of a key.
type purpose uint8

const (
	forRead     purpose = iota
	forSnapshot         // the object and, if possible, finding.instant
	forStamp            // no object
)

// ownerSet has a bit for each position in ring.Placement.Owners.
type ownerSet uint16

var _ ownerSet = 1 << (ring.MaxReplicas - 1)

// peer is an owner of some of the keys.
type peer struct {
	id   ring.NodeID
	cost time.Duration // env.Never if it does not respond
	open int           // the request that is being filled, or -1
}

// request is one MsgStamps.
type request struct {
	to           ring.NodeID
	body         []byte
	entries      []requestEntry
	isTwice      bool // see flagTwice
	wantsObjects bool
	sent         time.Duration
	hasResponse  bool
}

// requestEntry is the state of one entry of a request.
type requestEntry struct {
	item        int32
	owner       uint8
	wantsObject bool
	isReported  bool
}

const (
	// minHedgeDelay keeps the timers of reads from waking a busy node all the time.
	minHedgeDelay = 10 * time.Millisecond
	// maxWait limits the wait for peers that respond. It is long, because ordinary reads would add
	// to their load.
	maxWait = time.Second
	// checkInterval is the time between checks whether the peers still respond.
	checkInterval = 50 * time.Millisecond
	// sourceMargin is how much slower than the best an earlier owner may be, and still provide the
	// object. Each key is then mostly in the block cache of one node.
	sourceMargin = 2 * time.Millisecond
	// copierPenalty is for an owner that may have only copies; see Backoff.noteCopy.
	copierPenalty = 5 * time.Millisecond
)

func (c *collection) begin(e *env.Env) {
	c.id = e.NewID()
	c.undecided = len(c.items)
	c.peers, c.requests = c.first.peers[:0], c.first.requests[:0]
	if len(c.items) == 1 {
		c.ready = c.first.ready[:0]
	}
	c.place = e.Place
	c.caches = c.reader.Caches()
	c.began, c.probedAt, c.latest = e.Now.Since, e.Now.Since, env.Never
	isEnabled := ring.HasNewFeatures(e.Level()) && !e.Off.Settled && !e.IsReverted()
	isSlow := e.IsSuspect(e.Self)
	for i := range c.items {
		it := &c.items[i]
		it.leaf, it.maySettle = c.reader.leafOf(it.key)
		e.Replica.PrefetchLeaf(it.leaf)
	}
	for i := range c.items {
		it := &c.items[i]
		c.latest = min(c.latest, c.began+(it.deadline-c.began)/2)
		switch {
		case !isEnabled || !c.plan(e, int32(i), isSlow):
			c.decide(e, it, &finding{})
		case it.missing == 0:
			c.agreed(e, int32(i))
		}
	}

	if c.undecided > 0 {
		e.Begin(c.id, c)
		c.giveUpAt = min(c.began+maxWait+e.Slack(), c.latest)
		c.hedgeAt = e.Now.Since + c.send(e)
		e.WakeAt(c.id, min(c.hedgeAt, c.giveUpAt))
		c.probe(e, false)
	}
}

// plan takes the local stamp of an item, and chooses the peers that complete a majority. It reports
// false if the key is unlikely to be settled. A node that is slow leaves its own replica out.
func (c *collection) plan(e *env.Env, i int32, isSlow bool) bool {
	r, it := c.reader, &c.items[i]
	part := it.leaf.Part
	isSkipped := it.purpose == forRead && r.Backoff.skips(it.leaf, e.Now.Since)
	if !it.maySettle || isSkipped || !mayCollect(e, part) {
		return false
	}

	owners := e.Place.Owners(part)
	it.missing = int8(len(owners)/2 + 1)
	if self := slices.Index(owners, e.Self); self >= 0 {
		it.queried = 1 << self
		it.isLocal = !isSlow && r.counts(part)
	}
	if it.isLocal {
		if it.Report = e.Replica.Report(it.leaf, e.Place.EpochOf(part)); it.Stamp == 0 {
			return false
		}
		it.reported = it.queried
		it.copier = uint8(bits.TrailingZeros16(uint16(it.queried)))
		it.missing--
	}
	return c.queryPeers(e, i, int(it.missing))
}

// queryPeers adds an item to the requests of the n best owners that have not been queried yet. If
// there are fewer, it does nothing and reports false.
func (c *collection) queryPeers(e *env.Env, i int32, n int) bool {
	it := &c.items[i]
	type candidate struct {
		owner, peer int
		cost        time.Duration
	}
	all := make([]candidate, 0, ring.MaxReplicas) // on the stack
	for owner, id := range c.place.Owners(it.leaf.Part) {
		if it.queried&(1<<owner) != 0 {
			continue
		}
		p := c.peerOf(e, id)
		cost := c.peers[p].cost
		if cost == env.Never {
			continue
		}
		if c.reader.Backoff.avoids(it.leaf.Part, id) {
			cost += copierPenalty
		}
		all = append(all, candidate{owner, p, cost})
	}
	if len(all) < n {
		return false
	}

	wantsObject := it.purpose != forStamp && !it.isLocal && !it.hasObject
	for range n {
		best := 0
		for j := range all {
			margin := time.Duration(0)
			if wantsObject {
				margin = sourceMargin
			}
			// Among equals, all keys choose the same peer, so that they share a message.
			cost, least := all[j].cost+margin, all[best].cost
			if cost < least || (cost == least && all[j].peer < all[best].peer) {
				best = j
			}
		}
		it.queried |= 1 << all[best].owner
		c.addEntry(&c.peers[all[best].peer], requestEntry{item: i, owner: uint8(all[best].owner),
			wantsObject: wantsObject})
		all = slices.Delete(all, best, best+1)
		wantsObject = false
	}
	return true
}

// peerOf returns the index of a node in c.peers.
func (c *collection) peerOf(e *env.Env, id ring.NodeID) int {
	for i := range c.peers {
		if c.peers[i].id == id {
			return i
		}
	}
	c.peers = append(c.peers, peer{id: id, cost: e.StampCost(id), open: -1})
	return len(c.peers) - 1
}

func (c *collection) addEntry(p *peer, entry requestEntry) {
	if p.open < 0 {
		p.open = len(c.requests)
		left := len(c.items) - int(entry.item)
		entries, body := c.first.entries[:0], c.first.body[:0]
		if left > 1 || p.open > 0 {
			entries = make([]requestEntry, 0, left)
			body = make([]byte, 0, requestHeadBytes+left*entryBytes)
		}
		c.requests = append(c.requests,
			request{to: p.id, entries: entries, body: appendRequestHead(body, p.open)})
	}
	a, it := &c.requests[p.open], &c.items[entry.item]
	a.entries = append(a.entries, entry)
	a.isTwice = a.isTwice || (it.purpose == forSnapshot && it.isLocal)
	var key []byte
	if entry.wantsObject {
		key = it.key
		a.wantsObjects = true
	}
	a.body = appendEntry(a.body, it.leaf, key)
}

// send sends the requests that have been filled, and returns how long their responses may take.
func (c *collection) send(e *env.Env) (hedgeDelay time.Duration) {
	hedgeDelay = minHedgeDelay
	for _, p := range c.peers {
		if p.open < 0 {
			continue
		}
		a := &c.requests[p.open]
		m := env.Message{Kind: env.MsgStamps, ID: c.id, Body: a.body}
		if a.isTwice {
			m.Flags = flagTwice
		}
		e.Send(a.to, env.ClassRequest, &m)
		e.Probe(a.to) // a response is due, so watch for the peer's silence
		a.body = nil
		a.sent = e.Now.Since
		hedgeDelay = max(hedgeDelay, 2*e.Link(a.to).Confirms.HedgeDelay())
	}
	c.peers = c.peers[:0]
	return hedgeDelay
}

// reported counts what a peer says about one entry of a request.
func (c *collection) reported(e *env.Env, number int, r *report) {
	entry := &c.requests[number].entries[r.entry]
	it := &c.items[entry.item]
	if entry.isReported || it.isDecided || (it.missing <= 0 && !it.lacksObject()) {
		return
	}
	entry.isReported = true
	if r.Stamp == 0 || (it.Stamp != 0 && it.Stamp != r.Stamp) {
		c.miss(e, it, &finding{})
		return
	}

	if r.Copied > it.Copied {
		it.copier = entry.owner
	}
	it.Report = replica.Report{Stamp: r.Stamp, Copied: max(it.Copied, r.Copied)}
	it.reported |= 1 << entry.owner
	it.missing--
	it.lastRequest = int16(number)
	if entry.wantsObject && !it.hasObject {
		it.hasObject = true
		it.outcome, it.object, it.generation = r.outcome, r.object, r.generation
	}
	if it.missing <= 0 && !it.lacksObject() {
		c.agreed(e, entry.item)
	}
}

// lacksObject reports whether a peer has yet to provide the object.
func (it *item) lacksObject() bool { return it.purpose != forStamp && !it.isLocal && !it.hasObject }

// agreed continues with an item on whose stamp a majority agrees.
func (c *collection) agreed(e *env.Env, i int32) {
	switch it := &c.items[i]; {
	case it.purpose == forStamp:
		c.decide(e, it, &finding{stamp: it.Stamp})
	case it.isLocal:
		if c.ready == nil {
			c.ready = make([]replica.Probe, 0, min(c.undecided, len(c.items)-int(i)))
		}
		c.ready = append(c.ready, replica.Probe{Key: it.key, Leaf: it.leaf, Stamp: it.Stamp,
			Epoch: c.place.EpochOf(it.leaf.Part), Index: i})
	default:
		c.judge(e, it)
	}
}

// probe reads the objects of the items that are ready from the local replica.
func (c *collection) probe(e *env.Env, fromDisk bool) {
	if len(c.ready) == 0 {
		return
	}
	if !fromDisk {
		c.probedAt = e.Now.Since
	}
	var memory *replica.ProbeWork
	if !c.hasProbed {
		memory, c.hasProbed = &c.first.work, true
	}
	startProbes(e, c.ready, fromDisk, memory, func(w *replica.Work) {
		w.For = env.ForProbe
		w.ID = c.id
		replica.SetDeadline(w, c.latest)
	})
	c.ready = nil
}

// startProbes submits probes as Work, which address completes. The first uses memory, unless that
// is nil.
func startProbes(e *env.Env, probes []replica.Probe, fromDisk bool, memory *replica.ProbeWork,
	address func(*replica.Work)) {
	size := max(len(probes), 1)
	if fromDisk {
		size = replica.MaxDiskProbes
	}
	for chunk := range slices.Chunk(probes, size) {
		if memory == nil {
			memory = new(replica.ProbeWork)
		}
		w := memory.Init(chunk, fromDisk)
		memory = nil
		address(w)
		e.Do(w)
	}
}

// sortProbes passes the probes of a Work that are complete to done, and returns the others.
func sortProbes(w *replica.Work, done func(p *replica.Probe)) (left, uncached []replica.Probe) {
	probes := replica.ProbesOf(w)
	for i := range probes {
		switch p := &probes[i]; {
		case w.Result.Err != nil:
			p.Outcome = replica.ProbeChanged
			done(p)
		case p.Outcome == replica.ProbeLeft:
			left = append(left, *p)
		case p.Outcome == replica.ProbeUncached:
			uncached = append(uncached, *p)
		default:
			done(p)
		}
	}
	return left, uncached
}

// probed handles the result of the local replica.
func (r *Reader) probed(w *replica.Work) {
	e := r.env
	c, ok := e.Ops[w.ID].(*collection)
	if !ok {
		return
	}

	left, uncached := sortProbes(w, func(p *replica.Probe) {
		if it := &c.items[p.Index]; !it.isDecided {
			it.outcome, it.object, it.generation = p.Outcome, p.Object, p.Generation
			c.judge(e, it)
		}
	})
	c.ready = left
	c.probe(e, false)
	c.ready = uncached
	c.probe(e, true)
}

// judge decides an item whose stamp is agreed, and whose object has been looked for.
func (c *collection) judge(e *env.Env, it *item) {
	if it.outcome == replica.ProbeChanged {
		c.miss(e, it, &finding{})
		return
	}

	f := &c.finding
	*f = finding{stamp: it.Stamp, isLarge: it.outcome == replica.ProbeLarge,
		isRecord: it.leaf.IsRecord, generation: it.generation, now: e.Clocks.ExpiryTime(),
		part: it.leaf.Part, owners: c.place.Owners(it.leaf.Part), reported: it.reported}
	if it.outcome != replica.ProbeRead || !f.decode(&c.reader.arena, it.object) {
		c.miss(e, it, f)
		return
	}
	if f.isRecord && f.record.At != 0 && f.record.At.Round() <= it.Copied { // it may be a copy
		copier := f.owners[it.copier]
		c.reader.Backoff.noteCopy(it.leaf, copier, copier == e.Self)
		c.decide(e, it, f)
		return
	}
	if end := int64(f.record.Expires); end != 0 && (end <= f.now || e.Clocks.Fault() != nil) {
		c.decide(e, it, f)
		return
	}

	f.isSettled = true
	if peers := bits.OnesCount16(uint16(it.reported)) - 1; it.isLocal && peers <= 1 {
		f.instant = c.id<<16 | uint64(it.lastRequest) | 1<<15
	}
	if len(c.caches) > 0 {
		if _, f.isCached = c.caches.Of(it.key); f.isCached && f.record.Exists() {
			c.reader.touch(it.key, it.leaf.Part)
		}
	}
	c.reader.Backoff.note(it.leaf, true)
	c.decide(e, it, f)
}

// decode sets the object and the record of f, and reports whether they are well formed.
func (f *finding) decode(arena *version.Arena, encoded []byte) bool {
	if len(encoded) == 0 {
		return true
	}
	arena.Reset()
	var err error
	f.object, err = arena.DecodeObject(encoded)
	ok := err == nil
	if ok && f.isRecord {
		f.record, ok = cas.RecordOf(f.object)
	}
	return ok
}

// miss decides an item whose attempt has been in vain.
func (c *collection) miss(e *env.Env, it *item, f *finding) {
	c.reader.Backoff.note(it.leaf, false)
	c.decide(e, it, f)
}

func (c *collection) decide(e *env.Env, it *item, f *finding) {
	switch {
	case it.purpose == forStamp:
	case f.isSettled:
		e.Counts.Settled++
	default:
		e.Counts.Unsettled++
	}
	it.isDecided = true
	it.object = nil
	if c.undecided--; c.undecided == 0 {
		e.End(c.id)
	}
	it.client.collected(e, it.index, f)
}

// Wake asks further owners in place of those that are late, and gives up on the keys that cannot
// get a majority.
func (c *collection) Wake(e *env.Env) {
	now := e.Now.Since
	if now >= c.hedgeAt && now < c.giveUpAt {
		c.hedgeAt = env.Never
		c.hedge(e)
	}

	// An item is hopeful if enough of the peers that have yet to report still respond.
	expected := make([]int8, len(c.items))
	for _, a := range c.requests {
		if !e.IsResponsive(a.to) {
			continue
		}
		for _, entry := range a.entries {
			if !entry.isReported {
				expected[entry.item]++
			}
		}
	}
	isDiskLate := now >= min(c.probedAt+c.diskTimeout(e), c.latest)
	for i := range c.items {
		it := &c.items[i]
		if it.isLocal && it.missing <= 0 { // it waits for the local replica
			if !it.isDecided && now >= c.probedAt+slowProbe {
				c.reader.Backoff.pause(now)
			}
			if !it.isDecided && isDiskLate {
				c.miss(e, it, &finding{})
			}
			continue
		}
		isHopeless := expected[i] < it.missing || (it.lacksObject() && expected[i] == 0)
		if !it.isDecided && (now >= c.giveUpAt || isHopeless) {
			c.decide(e, it, &finding{})
		}
	}
	if c.undecided > 0 {
		e.WakeAt(c.id, now+checkInterval)
	}
}

// diskTimeout returns how long to wait for the local replica. If it is much slower than those of
// the peers, ordinary reads are faster, and their latencies reveal that this node is slow. If all
// are overloaded, those would only add to the load.
func (c *collection) diskTimeout(e *env.Env) time.Duration {
	const margin = 4
	fastest := env.Never / margin
	for _, m := range c.place.Members {
		if l := e.Links[m.ID]; l != nil && l.Up {
			fastest = min(fastest, l.Mean())
		}
	}
	return min(max(margin*fastest, checkInterval), c.latest-c.began)
}

func (c *collection) hedge(e *env.Env) {
	now := e.Now.Since
	for _, a := range c.requests {
		if !a.hasResponse { // later collections should prefer another peer
			e.Link(a.to).Confirms.NoteResponse(now, now-a.sent)
		}
	}

	requests := len(c.requests)
	for i := range c.items {
		it := &c.items[i]
		if !it.isDecided && (it.missing > 0 || it.lacksObject()) {
			c.queryPeers(e, int32(i), 1)
		}
	}
	if len(c.requests) > requests {
		e.Counts.Hedged++
	}
	c.send(e)
}
