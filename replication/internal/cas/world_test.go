package cas

import (
	"math/bits"
	"math/rand/v2"
	"strconv"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A world simulates one partition with two keys on five nodes. One to five of the nodes are owners,
// and any node may try to lead. Schedules include competing leaders, lost, delayed and duplicated
// messages, network partitions, crashes that lose unsynced state, disks that are lost or restored
// from a copy, moves between any two sets of owners, repair, tombstone purges and retries. The
// history of each key must be linearizable, and its versions must increase. txnworld_test.go adds
// transactions.

const (
	nodes = 5
	keys  = 2
)

var (
	names    = [nodes]ring.NodeID{"0", "1", "2", "3", "4"}
	keyNames = [keys][]byte{[]byte("a"), []byte("b")}
)

type set = uint8

func setOf(ids []ring.NodeID) (s set) {
	for _, id := range ids {
		s |= 1 << (id[0] - '0')
	}
	return s
}

// part is a node's state of the partition.
type part struct {
	AcceptorState
	epoch   uint8
	covered set              // during a move: the nodes whose records were streamed
	recs    [keys + 1]Record // the last is the commit record
}

// root stands for the Merkle root. Records with the same position are equal.
func (p *part) root() (hash uint64) {
	for k := range p.recs {
		hash = hash*0x9e3779b97f4a7c15 + uint64(p.recs[k].At)
	}
	return hash
}

type msgKind uint8

const (
	mRegister msgKind = iota
	mWant
	mPush
	mRecover
	mRecovered
	mPull
	mPage
	mCheck
	mChecked
	mForget
)

type msg struct {
	kind     msgKind
	from, to int8
	epoch    uint8
	about    Message
	key      int8
	gen      uint64
	id       uint32
	rec      Record
	state    *part
	page     set // the keys of an mPull or mPage
}

type node struct {
	up          bool
	incarnation uint8
	live, disk  part
	old         part // a copy of the disk
	copied      bool
	held        []msg // responses that wait for the next sync
	lead        Leader
	recovery    *AcceptorRecovery // non-nil while the acceptor recovers
	streams     streams
	checked     set
	checkKey    int8
	checkRec    Record
	checkGen    uint64
	checkID     uint32
	survey      *floor.Survey // that the Leader waits for
}

type opKind uint8

const (
	oRead opKind = iota
	oPut
	oCas
	oAdd
	oDel
	oTxn
)

type op struct {
	kind        opKind
	key         int8
	x, y        int
	node        int8
	incarnation uint8
	begin, end  int
	done, over  bool
	given       bool // passed to the Leader of its node
	ok          bool
	res         int
	ver         uint64
	r           *Request
	txn         *txnOp       // if kind is oTxn
	removal     *floor.Floor // the operation is an eviction or a flush, and txn is its effect
}

// rules holds the switches with which the world breaks a protocol rule. Tests set one at a time. The
// rules that the Leader implements have no switch: seeded bugs in cmd/kvprove/museum break them.
type rules struct {
	name string

	promiseUnsynced, acceptUnsynced, learnUnsynced              bool
	leaderIsNode                                                bool
	lateAccept                                                  bool
	copiesVote                                                  bool
	lostVotes, lostUnfenced, lostWithItself                     bool
	restoredVotes, restoredKeeps                                bool
	acceptOldOnly                                               bool
	skipsRecovery, recoveryCountsItself, recoveryWithoutPromise bool
	epochsIgnored, keepRound                                    bool
	forgetAtMajority, acceptNoGen, pushNoGen                    bool
	mergeRefused                                                bool

	transacts    bool // not a rule: the schedules have transactions, expiry and full disks
	purgesCommit bool

	readsOwnStore   bool // not a rule: leaders compare roots, and their caches are mostly empty
	peerCopyTrusted bool

	removes                          bool // not a rule: the schedules have evictions and flushes
	sweepsUnchosen, survivorsIgnored bool
}

// hasSwitch reports whether an entry in a table of rules sets a switch.
func (r rules) hasSwitch() bool { return r != rules{name: r.name} }

type conf struct{ from, to set }

type world struct {
	r               rules
	rng             *rand.Rand
	ns              [nodes]node
	confs           []conf
	pool            []msg
	ops             []*op
	now             int
	value           int
	last            [keys]int
	calm            bool
	stats           *stats
	odds            [6]int     // weight of each kind of fault
	slow            [nodes]int // a disk syncs with probability 1/slow
	mix             [5]int     // weight of each kind of operation
	from            set        // nodes that receive client requests
	stormy, restart int
	hot             bool
	side            set     // nodes that are cut off from the others
	late            msgKind // messages are delayed if they have this kind,
	lateAbout       Kind    // this Paxos kind,
	lateTo          set     // and one of these recipients
	exact           bool    // a scene: no random decisions
	full, ahead     set     // disks that refuse records; nodes by whose clocks values have expired
	lateKey         []byte  // if set, only messages for this key are delayed
	lazy, frozen    set     // disks that do not sync; nodes whose operations are paused
}

type stats struct{ ops, done, takeovers, moves, losses, forgotten, crashes, copies, localReads, resumed, swept int }

func isMajority(s, of set) bool { return of == 0 || bits.OnesCount8(s&of) > bits.OnesCount8(of)/2 }

// intersectsMajorities reports whether s intersects every majority of the set of.
func intersectsMajorities(s, of set) bool {
	n := bits.OnesCount8(of)
	return bits.OnesCount8(s&of) >= n-n/2
}

func (w *world) conf(epoch uint8) conf { return w.confs[epoch] }
func (w *world) enough(s set, epoch uint8) bool {
	c := w.conf(epoch)
	return isMajority(s, c.from) && (w.r.acceptOldOnly || isMajority(s, c.to))
}
func (w *world) all(epoch uint8) set { c := w.conf(epoch); return c.from | c.to }

func list(s set) (ids []ring.NodeID) {
	for i := range nodes {
		if s>>i&1 != 0 {
			ids = append(ids, names[i])
		}
	}
	return ids
}

func (w *world) send(m msg) {
	if len(w.pool) < 160 {
		w.pool = append(w.pool, m)
	}
}

func (w *world) hold(n *node, m msg, now bool) {
	if now {
		w.send(m)
		return
	}
	n.held = append(n.held, m)
}

func (w *world) sync(n *node) {
	n.disk = n.live
	for _, m := range n.held {
		w.send(m)
	}
	n.held = n.held[:0]
}

func (w *world) applyEpoch(i int8, epoch uint8) {
	n := &w.ns[i]
	for n.live.epoch < epoch {
		before := w.all(n.live.epoch)&(1<<i) != 0
		n.live.epoch++
		n.live.covered = 0
		in := w.all(n.live.epoch)&(1<<i) != 0
		if !in || !before {
			n.live = part{epoch: n.live.epoch, AcceptorState: AcceptorState{Whole: true}}
		}
		n.recovery = nil
		n.streams = streams{id: n.streams.id + 1}
	}
	if !w.r.keepRound {
		n.lead.End()
		w.flush(i)
	}
	w.sync(n)
}

// newLead gives a node the Leader of a new incarnation.
func (w *world) newLead(i int8) {
	n := &w.ns[i]
	actor := version.MakeActor(uint32(i)+1, uint32(n.incarnation)+1)
	if w.r.leaderIsNode {
		actor = version.MakeActor(uint32(i)+1, 1)
	}
	n.lead = Leader{Proposer: actor, IsQuorum: func(ids []ring.NodeID) bool {
		return w.enough(setOf(ids), n.live.epoch)
	}, Owners: func() []ring.NodeID { return list(w.all(n.live.epoch)) }}
	n.lead.Self = names[i]
	n.lead.Survey = func(s *floor.Survey) { n.survey = s }
	if w.r.readsOwnStore {
		n.lead.MayReadOwnStore = func() bool { return w.exact || w.rng.IntN(8) != 0 }
	}
}

// flush sends the outgoing messages of a node's Leader and records its completed requests.
func (w *world) flush(i int8) {
	l := &w.ns[i].lead
	sends, done := l.Sends, l.Done
	l.Sends, l.Done = nil, nil
	for _, s := range sends {
		to := w.all(w.ns[i].live.epoch) &^ setOf(s.Except)
		if s.To != "" {
			to = setOf([]ring.NodeID{s.To})
		}
		if s.Kind == Learn && s.NeedsHedge {
			w.stats.localReads++
		}
		w.toSome(i, msg{about: s.Message}, to)
	}
	for _, r := range done {
		w.finish(r)
	}
}

func (w *world) toSome(i int8, m msg, to set) {
	m.from, m.epoch = i, w.ns[i].live.epoch
	for t := range int8(nodes) {
		if to&(1<<t) != 0 {
			m.to = t
			w.send(m)
		}
	}
}

func (w *world) finish(r *Request) {
	o, isOfClient := r.Of.(*op)
	if !isOfClient || o.r != r || o.over {
		return // the request was forwarded
	}
	if o.removal != nil {
		w.finishRemoval(o)
		return
	}
	if o.txn != nil {
		w.finishTxn(o)
		return
	}
	_, unmet := r.Err.(*wire.ConditionError)
	o.over = true
	if r.Err != nil && !unmet {
		return // outcome unknown
	}
	o.done, o.end, o.ok, o.ver = true, w.now, !unmet, r.Outcome.Version
	switch {
	case r.Outcome.HasValue:
		o.res, _ = strconv.Atoi(string(r.Outcome.Value))
	case o.kind == oPut || o.kind == oCas && o.ok:
		o.res = o.y
	}
	w.last[o.key] = o.res
}

// applyRepair applies a record that repair has copied from another node.
func (w *world) applyRepair(n *node, k int, r Record, gen uint64) {
	l := &n.live
	if w.r.mergeRefused && r.At.Round() < l.Promised {
		return
	}
	if w.r.pushNoGen {
		gen = 1 << 40
	}
	copied := l.Copied
	if l.Copy(&r, gen, l.recs[k].At) {
		l.recs[k] = r
		w.stats.copies++
	}
	if w.r.copiesVote {
		l.Copied = copied
	}
}

func (w *world) deliver(m msg) {
	n := &w.ns[m.to]
	if !n.up {
		return
	}
	if m.epoch > n.live.epoch {
		w.applyEpoch(m.to, m.epoch)
	}
	if m.epoch < n.live.epoch && !w.r.epochsIgnored {
		return
	}
	l := &n.live
	reply := msg{from: m.to, to: m.from, epoch: l.epoch, id: m.id, key: m.key}
	if w.r.epochsIgnored {
		reply.epoch = m.epoch
	}
	switch isResponse := m.kind == mRegister && m.about.Kind.IsResponse(); {
	case w.all(l.epoch)&(1<<m.to) == 0:
	case isResponse:
		wasLeading := n.lead.IsLeading
		n.lead.Receive(names[m.from], &m.about, w.clock(m.to))
		if n.lead.IsLeading && !wasLeading {
			w.stats.takeovers++
		}
		w.flush(m.to)
	case m.kind == mRegister:
		w.handleRequest(n, &m, reply)
	case m.kind == mRecover:
		w.onRecoveryRequest(n, &m, reply)
	case m.kind == mRecovered:
		w.closedBy(m.to, &m)
	case m.kind == mPull:
		w.sendPage(n, &m, reply)
	case m.kind == mPage:
		w.receivePage(m.to, &m)
	case !l.Whole:
	case m.kind == mWant:
		l.Gen = max(l.Gen, m.gen)
		reply.kind, reply.rec, reply.gen = mPush, l.recs[m.key], l.Gen
		w.send(reply)
	case m.kind == mPush:
		w.applyRepair(n, int(m.key), m.rec, m.gen)
	case m.kind == mCheck:
		reply.kind, reply.rec, reply.gen = mChecked, l.recs[m.key], l.Gen
		w.hold(n, reply, false)
	case m.kind == mChecked:
		w.checked(m.to, &m)
	case m.kind == mForget:
		l.Gen = max(l.Gen, m.gen)
		if l.recs[m.key].At == m.rec.At {
			l.recs[m.key] = Record{}
			w.stats.forgotten++
		}
	}
}

// handleRequest makes an acceptor respond to a leader's request.
func (w *world) handleRequest(n *node, m *msg, reply msg) {
	l, k := &n.live, keys
	if len(m.about.Key) == 1 {
		k = int(m.about.Key[0] - 'a')
	}
	if a := &m.about; a.Kind == Accept && w.full>>m.to&1 != 0 {
		reply.about = Message{Kind: Accepted, Verdict: Failed, Round: a.Round, ID: a.ID, Key: a.Key}
		w.send(reply)
		return
	}
	promised := l.Promised
	if m.about.Kind == Accept && w.r.acceptNoGen {
		m.about.Gen = 1 << 40
	}
	if m.about.Kind == Accept && w.r.lateAccept {
		l.Promised = min(l.Promised, m.about.Round)
	}
	response, next, isBinding := l.Respond(&m.about, l.recs[k])
	l.Promised, l.recs[k] = max(l.Promised, promised), next
	response.Root = l.root()
	if w.r.peerCopyTrusted {
		response.Copied = 0
	}
	if m.about.Kind.ReportsVotes() && response.Verdict == Done {
		// The record was stored before the promise, so it is durable once the promise is.
		isBinding = n.disk.Promised != m.about.Round && !w.r.learnUnsynced
	}
	unsynced := m.about.Kind == Promise && w.r.promiseUnsynced || m.about.Kind == Accept && w.r.acceptUnsynced
	reply.about = response
	w.hold(n, reply, !isBinding || unsynced)
}

func (w *world) checked(i int8, m *msg) {
	n := &w.ns[i]
	if m.id != n.checkID || m.rec.At == 0 || !m.rec.Deleted {
		return
	}
	if n.checked == 0 {
		n.checkRec = m.rec
	}
	if m.rec.At != n.checkRec.At {
		return
	}
	n.checked |= 1 << m.from
	n.checkGen = max(n.checkGen, m.gen)
	c := w.conf(n.live.epoch)
	if c.to != 0 || m.epoch != n.live.epoch {
		return
	}
	if n.checked == c.from || w.r.forgetAtMajority && isMajority(n.checked, c.from) {
		w.toSome(i, msg{kind: mForget, key: n.checkKey, rec: n.checkRec, gen: n.checkGen + 1}, c.from)
		n.checkID++
	}
}

// advance passes an operation to a leader, or makes the operation's node try to become the leader.
func (w *world) advance(o *op) {
	n := &w.ns[o.node]
	switch {
	case o.over:
		return
	case !n.up || n.incarnation != o.incarnation:
		o.over = true
		return
	case w.all(n.live.epoch)&(1<<o.node) == 0 || !n.live.Whole:
		if o.r.IsProposed {
			o.over = true // outcome unknown
			return
		}
		o.r.IsCanceled = true
		o.node, o.given = int8(w.rng.IntN(nodes)), false
		o.incarnation, o.r = w.ns[o.node].incarnation, w.request(o)
		return
	}
	l := &n.lead
	if l.Round == 0 && !o.r.IsProposed {
		for j := range w.ns { // forward it to a leader
			isThere := w.ns[j].up && w.side>>j&1 == w.side>>o.node&1
			if !w.exact && isThere && w.ns[j].lead.IsLeading && w.rng.IntN(4) != 0 {
				o.r.IsCanceled = true
				o.node, o.incarnation, o.given, o.r = int8(j), w.ns[j].incarnation, false, w.request(o)
				return
			}
		}
	}
	if !o.given {
		o.given = true
		if w.r.readsOwnStore && (w.exact || w.rng.IntN(8) != 0) {
			l.cache = nil
		}
		l.Add(keyNames[o.key], o.r, w.clock(o.node))
	} else if w.exact || w.rng.IntN(3) == 0 {
		l.Resend()
	} else if w.r.readsOwnStore && w.rng.IntN(4) == 0 {
		l.Hedge(l.lastID)
	} else if w.r.readsOwnStore && w.rng.IntN(16) == 0 {
		l.store.forgetChosen(l)
	}
	if l.Round == 0 || !l.IsLeading && !w.exact && w.rng.IntN(12) == 0 {
		l.Begin(n.live.Promised)
	}
	w.flush(o.node)
}

// request returns the Request for an operation.
func (w *world) request(o *op) *Request {
	if o.removal != nil {
		return &Request{Removal: &floor.Removal{Floor: *o.removal}, Of: o}
	}
	if o.txn != nil {
		return o.txnRequest()
	}
	r := &Request{IsRead: o.kind == oRead, Of: o, Expires: expiryOf(o.y)}
	r.Write.Value = strconv.AppendInt(nil, int64(o.y), 10)
	switch o.kind {
	case oCas:
		r.Write.If, r.Write.Have = wire.IfValue, strconv.AppendInt(nil, int64(o.x), 10)
		if o.x == 0 {
			r.Write.If = wire.IfAbsent
		}
	case oAdd:
		r.Write.Do, r.Write.By = wire.DoAdd, 1
	case oDel:
		r.Write.Do = wire.DoDelete
	}
	return r
}
