package cas

import (
	"bytes"
	"maps"
	"slices"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Leader is the Paxos proposer of one partition: the state of a node that is the partition leader
// or is trying to become it. The caller passes client requests to [Leader.Add] and the responses of
// acceptors to [Leader.Take]. It then drains Sends and Done. Because messages can be lost, it must
// also call [Leader.Again] periodically.
//
// No other node proposes in the leader's round. A record that the leader has seen chosen in that
// round therefore remains current for as long as a majority has promised no later round. One
// Confirm establishes this for all waiting reads.
type Leader struct {
	Partition ring.Partition // selects the key of the commit record
	Proposer  version.Actor  // this node in its current incarnation
	Self      ring.NodeID    // the local acceptor
	// IsQuorum reports whether nodes are a quorum: a majority of the owners and, while the
	// partition moves, also a majority of the new owners.
	IsQuorum func(nodes []ring.NodeID) bool
	// Owners returns all acceptors of the partition.
	Owners func() []ring.NodeID
	// ClockFault returns an error if the time that this node passes in cannot be trusted to expire
	// values. It may be nil.
	ClockFault func() error
	// SpaceFault returns an error if no quorum has room for new data. It may be nil.
	SpaceFault func() error
	// MayReadOwnStore reports whether the local acceptor alone should be asked for a record,
	// where that is safe. It may be nil, which means never.
	MayReadOwnStore func() bool
	// CacheLimit is the memory that the cached records may take, in bytes, or 0 for no limit other
	// than the size of their keys and values. A negative limit disables the cache.
	CacheLimit int
	// AppendNote, unless it is nil, is called for each new version before it is proposed. The
	// version replaces base, and contains the writes of those requests that have IsSent set. What
	// the function appends is in Send.Notes of each Accept for that version.
	AppendNote func(dst []byte, version At, base KeyState, requests []*Request) []byte
	// Survey starts a survey of the local acceptor's records, for an eviction. The caller passes
	// the result to [Leader.Surveyed] after this function has returned.
	Survey func(*floor.Survey)
	// Chosen, unless it is nil, receives each new record of a key before any request can read it.
	// It receives the records of a transaction within one call of a method of the Leader.
	Chosen func(key string, rec *Record)
	// Failure is the cause of the next response that is passed to Take, if its verdict is Failed
	// and the caller knows why. It is reported if no quorum is possible.
	Failure error

	Round     uint64     // the current ballot; 0 if there is none
	IsLeading bool       // a quorum has promised Round
	Sends     []Send     // messages for the caller to send
	Done      []*Request // completed requests for the caller to respond to

	gen          uint64                // highest purge generation that an acceptor has reported
	highestRound uint64                // highest round that this node has seen
	sequence     uint32                // positions used in this round
	lastID       uint64                // ID of the last request to the acceptors
	promised     []ring.NodeID         // acceptors that have promised Round
	lagging      []ring.NodeID         // acceptors that lacked that promise for a request
	keys         map[string]*activeKey // keys with pending work
	spare        []*activeKey          // released keys, kept for their buffers
	cache        map[string]cachedKey  // records of idle keys; valid for this round only
	cacheBytes   int                   // size of the keys and values added to cache
	store        ownStore
	confirms     confirmBatch
	commits      committer
	removals     remover
}

// cachedKey is the current record of an idle key. It owns the memory of the value.
type cachedKey struct {
	name string // the key in Leader.cache, so that activating it allocates no new string
	rec  Record
}

// Send is an outgoing message. It is addressed to To or, if To is empty, to all owners except those
// in But.
type Send struct {
	Message
	To     ring.NodeID
	Except []ring.NodeID
	Notes  []byte // see Leader.AppendNote
	// NeedsHedge is set for a Learn of the local acceptor, and for a new Confirm, which the caller
	// may send to just a quorum. The caller should call [Leader.Hedge] if a response is late.
	NeedsHedge bool
}

// confirmBatch holds requests that change nothing and whose results are valid only if the round is
// still current. A Confirm proves this only for requests that were evaluated before it was sent, so
// later requests wait for the next Confirm.
type confirmBatch struct {
	id                 uint64 // ID of the outstanding Confirm; 0 if there is none
	justSent           bool   // sent since the last Leader.Resend, so not yet due for a resend
	isHedged           bool   // see Leader.Hedge
	responded          []ring.NodeID
	sent, next         []*Request // requests of the outstanding and of the next Confirm
	sentKeys, nextKeys []string   // the keys of those requests
}

const (
	// maxRecordsPerRound ends a round before its sequence numbers overflow. The margin is for
	// requests that are already queued.
	maxRecordsPerRound = 1<<sequenceBits - 1<<16
	maxCacheBytes      = 64 << 10 // total size of the keys and values in Leader.cache
	maxCacheEntryBytes = 4 << 10  // size of one key and its value
	cacheEntryOverhead = 160      // memory of an entry, apart from its key and value

	// A node has a Leader for each partition, so each keeps only small buffers for reuse.
	maxSpareKeys      = 4
	maxSpareEntries   = 16 // capacity of a slice
	maxSpareNoteBytes = 256
)

// Begin starts Paxos phase 1 with a round higher than any that this node has seen. promised is the
// round that the local acceptor has promised.
func (l *Leader) Begin(promised uint64) {
	l.End()
	l.highestRound = max(l.highestRound, promised) + 1
	l.Round = l.highestRound
	l.send(Send{Message: Message{Kind: Promise, Holder: l.Proposer}})
}

// End abandons the round and invalidates all cached records. Requests that wait for a Confirm are
// queued again. The writes of a proposal that was not seen chosen fail with ErrRoundEnded.
func (l *Leader) End() {
	hadRound := l.Round != 0
	l.Round = 0
	l.IsLeading = false
	l.promised = nil
	l.sequence = 0
	l.lagging = nil
	l.cache = nil
	l.cacheBytes = 0
	l.store = ownStore{}

	c := l.confirms
	l.confirms = confirmBatch{}
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		k := l.keys[name]
		k.endRound(l)
		l.releaseIfIdle(k)
	}

	l.commits.endRound(l, hadRound)
	all := slices.Concat(c.sent, c.next)
	for i, name := range slices.Concat(c.sentKeys, c.nextKeys) {
		if all[i].spansKeys {
			l.commits.arrivals = append(l.commits.arrivals, all[i])
			continue
		}
		k := l.activate([]byte(name))
		k.queue = append(k.queue, all[i])
	}
	l.removals.endRound(l)
}

// NotePromise discards the cached records if the local acceptor has promised a later round. A write
// that is proposed from an outdated record would fail with ErrRoundEnded, whereas one that
// begins with a Learn finds the new leader first, and can be forwarded. Keys that a transaction
// has locked keep their records, but only until the commit record is cleared.
func (l *Leader) NotePromise(promised uint64) {
	if promised > l.Round {
		l.cache = nil
		l.cacheBytes = 0
	}
}

// Add queues a request for the key name, or a transaction with that first key. The request runs as
// soon as this node is the leader. now is the wall clock in Unix milliseconds.
func (l *Leader) Add(name []byte, r *Request, now int64) {
	if !l.removals.add(l, name, r) {
		l.enqueue(name, r, now)
	}
	l.commits.advance(l, now)
	l.removals.advance(l, now)
}

// enqueue passes a request to its key, or to the committer, which the caller must then advance.
func (l *Leader) enqueue(name []byte, r *Request, now int64) {
	if l.IsLeading && l.failIfOtherRound(r) {
		return
	}
	if !l.commits.add(name, r) {
		if r.IsFresh {
			l.uncache(name)
		}
		k := l.activate(name)
		k.queue = append(k.queue, r)
		l.advanceKey(k, now)
	}
}

// failIfOtherRound fails a request that may not run in this round, and reports whether it has.
func (l *Leader) failIfOtherRound(r *Request) bool {
	if r.fitsRound(l) {
		return false
	}
	l.fail(r, ErrOtherRound)
	return true
}

// Position returns the last position that this round has used, and the highest known purge
// generation. Together they are a ticket.
func (l *Leader) Position() (at At, gen uint64) { return l.lastAt(), l.gen }

func (l *Leader) lastAt() At { return makeAt(l.Round, l.sequence) }

// appendVersionNote appends the note of a proposal that replaces old, unless it has the same version.
func (l *Leader) appendVersionNote(dst []byte, version At, old KeyState, requests []*Request) []byte {
	if l.AppendNote == nil || version == old.Version {
		return dst
	}
	return l.AppendNote(dst, version, old, requests)
}

func (l *Leader) stateOf(r *Record) KeyState { return KeyState{r.Version, l.gen} }

// failProposedWrites fails the writes of a proposal whose round has ended. It returns the other requests of
// the proposal, which have changed nothing.
func (l *Leader) failProposedWrites(requests []*Request) []*Request {
	return slices.DeleteFunc(requests, func(r *Request) bool {
		if r.IsSent {
			r.Err = ErrRoundEnded
			l.Done = append(l.Done, r)
		}
		return r.IsSent
	})
}

// Unsent removes and returns the queued requests, which are not part of an outstanding proposal, so
// that the caller can forward them to another node.
func (l *Leader) Unsent() (requests []*Request) {
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		k := l.keys[name]
		requests = append(requests, k.queue...)
		k.queue = nil
		l.releaseIfIdle(k)
	}
	requests = append(requests, l.commits.arrivals...)
	l.commits.arrivals = nil
	return append(requests, l.removals.takeWaiting()...)
}

// GiveUp withdraws a call of CompleteCommit. The caller uses it when this node will not start a
// round.
func (l *Leader) GiveUp() { l.commits.isRecordDue = false }

// Drop fails the pending requests, and discards the cached records, of the keys for which isDropped
// returns true. The caller uses it for keys whose bucket is no longer linearizable.
func (l *Leader) Drop(isDropped func(key string) bool, why error) {
	l.commits.drop(l, isDropped, why)
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		if k := l.keys[name]; isDropped(name) {
			k.queue = append(k.inFlight, k.queue...)
			k.inFlight = nil
			k.failQueue(l, why)
		}
	}
	maps.DeleteFunc(l.cache, func(name string, _ cachedKey) bool { return isDropped(name) })
	l.removals.advance(l, l.commits.now)
}

// IsAsked reports whether a key has pending work.
func (l *Leader) IsAsked(key []byte) bool {
	k := l.commits.locks[string(key)]
	return l.keys[string(key)] != nil || (k != nil && len(k.queue) > 0)
}

// Learner returns a request that waits for the record of a key to be learned, or nil.
func (l *Leader) Learner(key []byte) *Request {
	k := l.keys[string(key)]
	if k == nil || k.state != learning {
		return nil
	}
	waiting := k.queue
	if lock := l.commits.locks[string(key)]; lock != nil && len(waiting) == 0 {
		waiting = lock.queue
	}
	if i := slices.IndexFunc(waiting, func(r *Request) bool { return !r.IsGone }); i >= 0 {
		return waiting[i]
	}
	return nil
}

// IsBusy reports whether any key or the commit record has pending work, or any request waits for a
// Confirm or is a removal.
func (l *Leader) IsBusy() bool {
	return len(l.keys)+len(l.confirms.sent)+len(l.removals.queue) > 0 || l.commits.isBusy()
}

// Resend resends each message that has been outstanding since the previous call to the acceptors
// that have not responded. It also discards cancelled requests, and fails the keys for which no
// quorum is possible.
func (l *Leader) Resend() {
	l.removals.tick()
	for _, k := range l.keys {
		k.queue = slices.DeleteFunc(k.queue, func(r *Request) bool { return r.IsGone })
		l.releaseIfIdle(k)
	}

	l.commits.arrivals = slices.DeleteFunc(l.commits.arrivals,
		func(r *Request) bool { return r.IsGone })
	if l.Round != 0 && !l.IsLeading {
		l.send(Send{Message: Message{Kind: Promise, Holder: l.Proposer}, Except: l.promised})
		return
	}

	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		switch k := l.keys[name]; {
		case k.retryWithReserve(l):
		case k.quorumImpossible(l):
			k.failWithoutQuorum(l)
		case k.justSent:
			k.justSent = false
		default:
			k.resent = true
			k.sendRequest(l)
		}
	}

	if c := &l.confirms; c.justSent {
		c.justSent = false
	} else if c.id != 0 {
		l.resendConfirm()
	}
	l.commits.resend(l)
	l.removals.advance(l, l.commits.now)
}

// Receive processes a response from an acceptor, and retains no part of it. Responses for other
// rounds are ignored.
func (l *Leader) Receive(from ring.NodeID, m *Message, now int64) {
	defer func() { l.Failure = nil }()
	l.highestRound = max(l.highestRound, m.Last)
	if m.Round != l.Round || l.Round == 0 {
		return
	}

	switch {
	case m.Verdict == NotWhole, m.Verdict == Failed && len(m.Key) == 0:
	case m.Verdict == Later && (m.Last > l.Round || (m.Kind == Promised && !l.IsLeading)):
		l.End()
	// The acceptor has already learned of this round from a record.
	case m.Verdict == Later && m.Kind == Promised:
		l.repeatIfLagging(from)
	// The acceptor missed phase 1 and still has an earlier promise.
	case m.Verdict == Later:
		l.lagging = appendUnique(l.lagging, from)
		l.send(Send{Message: Message{Kind: Promise, Holder: l.Proposer}, To: from})
	// The promise was requested by a recovery or an earlier incarnation of this node.
	case m.Kind == Promised && m.Holder != l.Proposer:
	case m.Kind == Promised:
		l.repeatIfLagging(from)
		l.handlePromised(from, m, now)
	case m.Kind == Confirmed:
		l.handleConfirmed(from, m)
	case m.Kind == Compared:
		l.store.noteRoot(l, from, m)
		l.removals.eviction.noteCompared(l, from, m.ID)
	default:
		if m.Kind == Learned && l.removals.floors.Covers(m.Key, uint64(m.Record.At)) {
			swept := *m // the response of an acceptor that has deleted the record
			swept.Record = Record{}
			swept.IsVote = true
			m = &swept
		}

		if m.Kind == Accepted && m.Verdict == Done && from == l.Self {
			l.store.noteStored(m)
		}

		if k := l.keys[string(m.Key)]; k != nil && k.id == m.ID {
			k.handleResponse(l, from, m, now)
		} else {
			l.commits.receive(l, from, m)
		}
	}
	l.commits.advance(l, now)
	l.removals.advance(l, now)
}

func (l *Leader) handlePromised(from ring.NodeID, m *Message, now int64) {
	l.promised = appendUnique(l.promised, from)
	l.gen = max(l.gen, m.Gen)
	l.commits.isRecordReported = l.commits.isRecordReported || m.Record.At != 0
	if l.IsLeading || !l.IsQuorum(l.promised) {
		return
	}
	l.IsLeading = true
	l.commits.beginRound(l)
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		l.advanceKey(l.keys[name], now)
	}
}

// repeatIfLagging repeats the requests that an acceptor may have rejected before it promised the round.
// If another acceptor is down, they would otherwise wait for the second call of Again. An Accept
// needs no promise.
func (l *Leader) repeatIfLagging(acceptor ring.NodeID) {
	i := slices.Index(l.lagging, acceptor)
	if i < 0 {
		return
	}
	l.lagging = slices.Delete(l.lagging, i, i+1)
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		l.keys[name].repeatLearn(l, acceptor)
	}
	l.commits.record.repeatLearn(l, acceptor)
	if id := l.confirms.id; id != 0 {
		l.send(Send{Message: Message{Kind: Confirm, ID: id}, To: acceptor})
	}
}

// completeAfterConfirm completes r once a quorum has confirmed that the round is still current. This proves that
// no later leader had completed a write when r was evaluated, so the result is not stale.
func (l *Leader) completeAfterConfirm(name string, r *Request) {
	c := &l.confirms
	c.next = append(c.next, r)
	c.nextKeys = append(c.nextKeys, name)
	l.sendConfirm()
}

func (l *Leader) sendConfirm() {
	c := &l.confirms
	if c.id != 0 || len(c.next) == 0 {
		return
	}
	l.lastID++
	c.id = l.lastID
	c.justSent = true
	c.responded = c.responded[:0]
	c.sent, c.next, c.sentKeys, c.nextKeys = c.next, c.sent, c.nextKeys, c.sentKeys
	c.isHedged = false
	l.send(Send{Message: Message{Kind: Confirm, ID: c.id}, NeedsHedge: true})
}

func (l *Leader) resendConfirm() {
	l.send(Send{Message: Message{Kind: Confirm, ID: l.confirms.id}, Except: l.confirms.responded})
}

func (l *Leader) handleConfirmed(from ring.NodeID, m *Message) {
	c := &l.confirms
	if m.ID != c.id || c.id == 0 {
		return
	}
	c.responded = appendUnique(c.responded, from)
	if !l.IsQuorum(c.responded) {
		return
	}
	l.Done = append(l.Done, c.sent...)
	c.id = 0
	c.justSent = false
	c.sent = emptied(c.sent)
	c.sentKeys = emptied(c.sentKeys)
	l.sendConfirm()
}

// fail fails a request with why, or with an unknown outcome if its writes have been proposed.
func (l *Leader) fail(r *Request, why error) {
	r.Err = why
	if r.IsSent {
		r.Err = &wire.InDoubtError{Need: 1}
	}
	l.Done = append(l.Done, r)
}

func (l *Leader) send(s Send) {
	s.Round = l.Round
	s.Gen = l.gen
	s.Except = append([]ring.NodeID(nil), s.Except...) // the lists of acceptors are reused
	l.Sends = append(l.Sends, s)
}

// Drained empties Sends and Done and keeps their memory, which the caller must no longer use.
func (l *Leader) Drained() { l.Sends, l.Done = emptied(l.Sends), emptied(l.Done) }

// emptied returns an empty slice that reuses the memory of s, unless s is large.
func emptied[T any](s []T) []T {
	if cap(s) > maxSpareEntries {
		return nil
	}
	clear(s)
	return s[:0]
}

// activate returns the state of a key. It creates the state if necessary, from the cache if
// possible.
func (l *Leader) activate(name []byte) *activeKey {
	k := l.keys[string(name)]
	if k != nil {
		return k
	}

	if last := len(l.spare) - 1; last >= 0 {
		k = l.spare[last]
		l.spare = l.spare[:last]
	} else {
		k = new(activeKey)
	}

	if c, ok := l.uncache(name); ok {
		k.name = c.name
		k.state = known
		k.rec = c.rec
	} else {
		k.name = string(name)
	}

	if l.keys == nil {
		l.keys = make(map[string]*activeKey)
	}
	l.keys[k.name] = k
	return k
}

// uncache removes a key from the cache, and returns its entry.
func (l *Leader) uncache(name []byte) (c cachedKey, ok bool) {
	if c, ok = l.cache[string(name)]; ok {
		delete(l.cache, c.name)
		l.cacheBytes -= len(name) + len(c.rec.Value)
	}
	return c, ok
}

// releaseIfIdle discards the state of a key without pending work and caches its record. It does
// nothing if k has been released already. The next call of activate may reuse k for another key.
func (l *Leader) releaseIfIdle(k *activeKey) {
	isBusy := k.state == learning || k.state == accepting || k.isWantedByTxn
	if isBusy || len(k.queue) > 0 || l.keys[k.name] != k {
		return
	}

	delete(l.keys, k.name)
	if k.state == known {
		l.cacheRecord(k)
	}

	if len(l.spare) < maxSpareKeys {
		*k = activeKey{queue: emptied(k.queue), responded: k.responded[:0], votes: k.votes[:0],
			notes: k.notes[:0]}
		if cap(k.notes) > maxSpareNoteBytes {
			k.notes = nil
		}
		l.spare = append(l.spare, k)
	}
}

// cacheRecord caches the current record of k. The cache is simply cleared when it is full, because
// any record can be learned again from the acceptors.
func (l *Leader) cacheRecord(k *activeKey) {
	size := len(k.name) + len(k.rec.Value)
	if size > maxCacheEntryBytes || l.CacheLimit < 0 {
		return
	}
	l.cacheBytes += size
	isOverLimit := l.CacheLimit > 0 && l.cacheBytes+len(l.cache)*cacheEntryOverhead > l.CacheLimit
	if l.cacheBytes > maxCacheBytes || isOverLimit || l.cache == nil {
		l.cache = make(map[string]cachedKey)
		l.cacheBytes = size
	}
	rec := k.rec
	if k.borrowsValue {
		rec.Value = bytes.Clone(rec.Value)
	}
	l.cache[k.name] = cachedKey{k.name, rec}
}

// nextAt returns the position for the next record. A caller that uses it must increment l.count.
func (l *Leader) nextAt() At { return makeAt(l.Round, l.sequence+1) }

// appendUnique appends id unless nodes already contains it.
func appendUnique(nodes []ring.NodeID, id ring.NodeID) []ring.NodeID {
	if slices.Contains(nodes, id) {
		return nodes
	}
	return append(nodes, id)
}

func (l *Leader) clockFault() error {
	if l.ClockFault == nil {
		return nil
	}
	return l.ClockFault()
}
