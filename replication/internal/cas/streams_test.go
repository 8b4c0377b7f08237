package cas

import "kvd/replication/ring"

// This file models the streams of moves and of acceptor recovery. A stream delivers the records in pages, which
// are read at different times and in any order, and omits those that the receiver had when it asked. Each page is
// stored at once. A recovery that is interrupted keeps its pages, unless the purge generation has risen.

const allKeys set = 1<<(keys+1) - 1

// streams is the state of a node's incoming streams. It is lost in a crash.
type streams struct {
	id       uint32
	received [nodes]set // the keys that each source has delivered

	// Only for a recovery.
	hasSources bool
	sources    set
	gen        uint64
	isClean    bool // every local record came from a voting acceptor, in the generation gen
}

func (s *streams) restart() { *s = streams{id: s.id + 1, gen: s.gen, isClean: s.isClean} }

func (s *streams) noteGen(gen uint64) {
	if gen > s.gen {
		s.gen, s.isClean = gen, false
	}
}

func (w *world) onRecoveryRequest(n *node, m *msg, reply msg) {
	l := &n.live
	reply.kind, reply.about.Round = mRecovered, m.about.Round
	if !w.r.lostUnfenced && l.promise(m.about.Round, Closed) != Done {
		reply.about.Last = l.Promised
		w.send(reply)
		return
	}
	reply.state = &part{AcceptorState: l.AcceptorState}
	w.hold(n, reply, false)
}

// closedBy chooses the sources of a recovery, once enough owners have closed its round.
func (w *world) closedBy(i int8, m *msg) {
	n := &w.ns[i]
	l, c, s := &n.live, n.recovery, &n.streams
	if c == nil || m.about.Round != c.Round || s.hasSources {
		return
	}
	if m.state == nil { // the source has promised a later round
		n.lead.highestRound = max(n.lead.highestRound, m.about.Last)
		n.recovery = nil
		return
	}
	s.noteGen(m.state.Gen)
	c.HasClosed(names[m.from], m.state.Whole)
	from := w.conf(l.epoch).from // every chosen record was on a majority of these
	sources, keepsOwn, ok := c.Sources(names[i], list(from), func(ring.NodeID) bool { return false })
	if w.r.lostWithItself && isMajority(setOf(c.voting)|1<<i, from) {
		sources, ok = c.voting, true
	}
	switch {
	case !ok:
		return
	case keepsOwn || w.r.restoredKeeps:
	case !s.isClean:
		l.recs = [keys + 1]Record{}
	case l.root() != 0:
		w.stats.resumed++
	}
	s.hasSources, s.sources, s.isClean = true, setOf(sources), !keepsOwn
	w.continueRecovery(i)
}

// continueRecovery requests a page from the next source, or completes the recovery.
func (w *world) continueRecovery(i int8) {
	n := &w.ns[i]
	for j := range int8(nodes) {
		if n.streams.sources>>j&1 != 0 && n.streams.received[j] != allKeys {
			w.pull(i, j)
			return
		}
	}
	copied := n.live.Copied
	n.live.Complete(n.recovery.Round)
	if w.r.copiesVote {
		n.live.Copied = copied
	}
	n.recovery = nil
	n.streams = streams{id: n.streams.id + 1}
	w.sync(n)
}

func (w *world) pull(i, from int8) {
	n := &w.ns[i]
	page := allKeys &^ n.streams.received[from]
	if !w.exact && w.rng.IntN(2) == 0 {
		page &= set(w.rng.Uint32())
	}
	w.send(msg{kind: mPull, from: i, to: from, epoch: n.live.epoch, id: n.streams.id, gen: n.streams.gen,
		page: page, state: &part{recs: n.live.recs}})
}

func (w *world) sendPage(n *node, m *msg, reply msg) {
	l := &n.live
	l.Gen = max(l.Gen, m.gen)
	reply.kind, reply.page, reply.state = mPage, m.page, &part{AcceptorState: l.AcceptorState}
	for k, r := range l.recs {
		if m.page>>k&1 != 0 && r.At != m.state.recs[k].At {
			reply.state.recs[k] = r
		}
	}
	w.send(reply)
}

func (w *world) receivePage(i int8, m *msg) {
	n := &w.ns[i]
	l, s, source := &n.live, &n.streams, m.state.AcceptorState
	isMove := l.Whole
	if m.id != s.id || isMove && !source.Whole {
		return
	}
	if !isMove && (source.Gen > s.gen || s.isClean && !source.Whole) {
		s.noteGen(source.Gen)
		s.restart()
		n.recovery = nil
		return
	}
	last := At(0)
	for k, r := range m.state.recs {
		if r.At > l.recs[k].At {
			l.recs[k] = r
			last = max(last, r.At)
		}
	}
	if w.r.copiesVote {
		last = 0
	}
	if isMove && w.r.recoveryWithoutPromise {
		source.Promised = 0
	}
	l.MergeFrom(source, last)
	s.received[m.from] |= m.page
	switch {
	case !isMove:
		w.continueRecovery(i)
	case s.received[m.from] != allKeys:
		w.pull(i, m.from)
	default:
		l.covered |= 1 << m.from
		w.sync(n)
	}
}
