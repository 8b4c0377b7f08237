package cas

import (
	"maps"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// Lead is a node as the holder of a partition, or as one that wants to be. Requests are added,
// answers of owners taken in; Sends are to be sent, and what is Done is to be answered. Call Again
// now and then: messages may be lost.
//
// In its round nobody else proposes. So what it has seen chosen there is what a key has, as long as
// most owners still have its round as their promise: they confirm that for all reads that wait.
type Lead struct {
	Holder version.Actor // the node in this life
	// Enough reports whether nodes are a majority of the owners, and while the partition moves one
	// of those after the move as well.
	Enough func(nodes []ring.NodeID) bool
	// Owners are all that are asked.
	Owners func() []ring.NodeID
	// ClockFault says why the clock of this node does not tell what has expired; nil if it does.
	ClockFault func() error
	Failure    error // why this node as an owner could not do what it was asked

	Round     uint64 // 0: it has none
	IsLeading bool   // most owners have promised it
	Sends     []Send
	Done      []*Request

	gen          uint64 // of forgotten deletions, as far as owners have told
	highestRound uint64 // the last round that anybody has told of
	count        uint32 // of records in this round
	lastID       uint64
	promised     []ring.NodeID
	keys         map[string]*activeKey // with which something is done
	cache        map[string]Record     // what others had last, as seen in this round
	cacheBytes   int                   // of known
	confirms     confirmBatch
	off          ruleSwitches
}

// ruleSwitches turn rules off, so that tests can show what each is for.
type ruleSwitches struct {
	readAlone, refuseAlone, noWriteBack, staleKnown, tryAgain, tryForgotten, gensMix bool
}

// Send is a message on its way: to one owner, or to all but some.
type Send struct {
	Message
	To  ring.NodeID // "": all
	But []ring.NodeID
}

// confirmBatch are requests whose outcome is known and counts if the round still stands. Those that
// come while a question is out wait for the next one.
type confirmBatch struct {
	id                 uint64 // of the question; 0: none is out
	justSent           bool   // it was not repeated yet
	responded          []ring.NodeID
	sent, next         []*Request
	sentKeys, nextKeys []string // the keys of these
}

const (
	maxRecordsPerRound = 1<<countBits - 1<<16 // in one round; the rest is for what is queued by then
	maxCacheBytes      = 64 << 10             // bytes of keys and values that are remembered
	maxCacheEntryBytes = 4 << 10              // of one key
)

// Begin asks for the promises of the round after all that were heard of, promised by the owner
// that this node is among them.
func (l *Lead) Begin(promised uint64) {
	l.End()
	l.highestRound = max(l.highestRound, promised) + 1
	l.Round = l.highestRound
	l.send(Send{Message: Message{Kind: Promise, Holder: l.Holder}})
}

// End gives up the round. All that was known is unknown. What was proposed and not seen chosen is
// tried again in the next round, if nothing else has come of the key by then.
func (l *Lead) End() {
	l.Round, l.IsLeading, l.promised, l.count = 0, false, nil, 0
	if !l.off.staleKnown {
		l.cache, l.cacheBytes = nil, 0
	}
	c := l.confirms
	l.confirms = confirmBatch{}
	for name, k := range l.keys {
		k.endRound(l)
		l.releaseIfIdle(name, k)
	}
	all := slices.Concat(c.sent, c.next)
	for i, name := range slices.Concat(c.sentKeys, c.nextKeys) {
		k := l.activate(name)
		k.queue = append(k.queue, all[i])
	}
}

// Add has a request done, as soon as there is a round.
func (l *Lead) Add(name []byte, r *Request, now int64) {
	k := l.activate(string(name))
	k.queue = append(k.queue, r)
	l.advance(string(name), k, now)
}

// Unsent takes out the requests that can be given to another node: no record of theirs is on its
// way.
func (l *Lead) Unsent() (requests []*Request) {
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		k := l.keys[name]
		requests = append(requests, k.queue...)
		k.queue = nil
		l.releaseIfIdle(name, k)
	}
	return requests
}

// GiveUp ends all that an earlier round has left, when this node can have no round any more: nobody
// can tell what has come of it.
func (l *Lead) GiveUp() {
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		k := l.keys[name]
		if k.unresolved != nil {
			k.failInDoubt(l)
			l.releaseIfIdle(name, k)
		}
	}
}

// Drop ends all that is done with keys that are no registers any more.
func (l *Lead) Drop(isDropped func(key string) bool, why error) {
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		if k := l.keys[name]; isDropped(name) {
			if k.unresolved != nil {
				k.failInDoubt(l)
			}
			k.queue, k.inFlight = append(k.inFlight, k.queue...), nil
			k.reject(l, name, why)
		}
	}
	maps.DeleteFunc(l.cache, func(name string, _ Record) bool { return isDropped(name) })
}

// IsAsked reports whether anybody waits for a key.
func (l *Lead) IsAsked(key []byte) bool { return l.keys[string(key)] != nil }

// IsBusy reports whether anybody waits for something.
func (l *Lead) IsBusy() bool { return len(l.keys)+len(l.confirms.sent) > 0 }

// Again repeats the questions that have been out since the last time, to those who have not
// answered, and forgets requests for which nobody waits.
func (l *Lead) Again() {
	for name, k := range l.keys {
		k.queue = slices.DeleteFunc(k.queue, func(r *Request) bool { return r.IsGone })
		l.releaseIfIdle(name, k)
	}
	if l.Round != 0 && !l.IsLeading {
		l.send(Send{Message: Message{Kind: Promise, Holder: l.Holder}, But: l.promised})
		return
	}
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		switch k := l.keys[name]; {
		case k.quorumImpossible(l):
			k.fail(l, name)
		case k.justSent:
			k.justSent = false
		default:
			k.resent = true
			k.sendRequest(l, name)
		}
	}
	if c := &l.confirms; c.justSent {
		c.justSent = false
	} else if c.id != 0 {
		l.send(Send{Message: Message{Kind: Confirm, ID: c.id}, But: c.responded})
	}
}

// Take takes in what an owner answers.
func (l *Lead) Take(from ring.NodeID, m *Message, now int64) {
	l.highestRound = max(l.highestRound, m.Last)
	if m.Round != l.Round || l.Round == 0 {
		return
	}
	switch {
	case m.Verdict == NotWhole, m.Verdict == Failed && len(m.Key) == 0:
	case m.Verdict == Later && (m.Last > l.Round || m.Kind == Promised && !l.IsLeading):
		l.End()
	case m.Verdict == Later && m.Kind == Promised: // a record has told it of the round meanwhile
	case m.Verdict == Later: // it was away when the others promised
		l.send(Send{Message: Message{Kind: Promise, Holder: l.Holder}, To: from})
	case m.Kind == Promised:
		l.handlePromised(from, m, now)
	case m.Kind == Confirmed:
		l.handleConfirmed(from, m)
	default:
		if k := l.keys[string(m.Key)]; k != nil && k.id == m.ID {
			k.handleResponse(l, from, m, now)
		}
	}
}

func (l *Lead) handlePromised(from ring.NodeID, m *Message, now int64) {
	l.promised = appendUnique(l.promised, from)
	l.gen = max(l.gen, m.Gen)
	if l.IsLeading || !l.Enough(l.promised) {
		return
	}
	l.IsLeading = true
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		l.advance(name, l.keys[name], now)
	}
}

// confirm answers a request when the round is known to stand: most owners still have it as their
// promise, so nobody else can have answered anybody by what came after.
func (l *Lead) confirm(name string, r *Request) {
	c := &l.confirms
	c.next, c.nextKeys = append(c.next, r), append(c.nextKeys, name)
	l.sendConfirm()
}

func (l *Lead) sendConfirm() {
	c := &l.confirms
	if c.id != 0 || len(c.next) == 0 {
		return
	}
	l.lastID++
	*c = confirmBatch{id: l.lastID, justSent: true, sent: c.next, sentKeys: c.nextKeys}
	l.send(Send{Message: Message{Kind: Confirm, ID: c.id}})
}

func (l *Lead) handleConfirmed(from ring.NodeID, m *Message) {
	c := &l.confirms
	if m.ID != c.id {
		return
	}
	if c.responded = appendUnique(c.responded, from); !l.Enough(c.responded) {
		return
	}
	l.Done = append(l.Done, c.sent...)
	*c = confirmBatch{next: c.next, nextKeys: c.nextKeys}
	l.sendConfirm()
}

func (l *Lead) send(s Send) {
	s.Round, s.Gen = l.Round, l.gen
	l.Sends = append(l.Sends, s)
}

func (l *Lead) activate(name string) *activeKey {
	k := l.keys[name]
	if k == nil {
		if l.keys == nil {
			l.keys = make(map[string]*activeKey)
		}
		k = &activeKey{}
		l.keys[name] = k
		if rec, ok := l.cache[name]; ok {
			k.state, k.rec = known, rec
			delete(l.cache, name)
			l.cacheBytes -= len(name) + len(rec.Value)
		}
	}
	return k
}

// releaseIfIdle remembers what a key has when nothing is done with it any more. That is bounded: the
// owners know it too.
func (l *Lead) releaseIfIdle(name string, k *activeKey) {
	isBusy := k.state == learning || k.state == accepting
	if isBusy || len(k.queue) > 0 || k.unresolved != nil || l.keys[name] != k {
		return
	}
	delete(l.keys, name)
	if k.state != known {
		return
	}
	size := len(name) + len(k.rec.Value)
	if size > maxCacheEntryBytes {
		return
	}
	if l.cacheBytes += size; l.cacheBytes > maxCacheBytes || l.cache == nil {
		l.cache, l.cacheBytes = make(map[string]Record), size
	}
	l.cache[name] = k.rec
}

// nextAt is the place of the next record.
func (l *Lead) nextAt() At { return makeAt(l.Round, l.count+1) }

// appendUnique adds a node that is not there yet.
func appendUnique(nodes []ring.NodeID, id ring.NodeID) []ring.NodeID {
	if slices.Contains(nodes, id) {
		return nodes
	}
	return append(nodes, id)
}

func (l *Lead) clockFault() error {
	if l.ClockFault == nil {
		return nil
	}
	return l.ClockFault()
}

func without(nodes, others []ring.NodeID) (left []ring.NodeID) {
	for _, id := range nodes {
		if !slices.Contains(others, id) {
			left = append(left, id)
		}
	}
	return left
}
