package cas

import (
	"maps"
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Leader is the Paxos proposer of one partition: the state of a node that is the partition leader
// or is trying to become it. The package documentation defines the terms that are used here.
//
// A node becomes the leader once for all keys of the partition, in the round that [Leader.Begin]
// picks. The latest record that it then learns of a key may be left over from a proposal that
// reached only a minority. Unless the responses prove that it was chosen, the leader must propose
// it again.
//
// No other node proposes in the leader's round. A record that the leader has seen chosen in that
// round therefore remains current for as long as a majority has promised no later round. This is
// why the leader may cache records, and why one Confirm serves all waiting reads. When an acceptor
// reports a later round, [Leader.End] discards all that the leader knows.
//
// The steps for one key are in leaderkey.go, the Confirm in confirm.go, the cache in cache.go, and
// the Compare in ownstore.go.
//
// Transactions on several keys go to committer.go instead. Removals of many keys at once go to
// remover.go: the evictions of a cache bucket, and flushes, which here means commands such as
// FLUSHDB that delete all keys with a prefix.
//
// A Leader is a state machine without I/O. The caller passes client requests to [Leader.Add] and
// the responses of acceptors to [Leader.Receive]. It then sends the messages in Sends, responds to
// the requests in Done, and calls [Leader.Drained]. It calls Begin whenever the Leader has work but
// no round. Because messages can be lost, it must also call [Leader.Resend] periodically.
type Leader struct {
	// The caller sets these fields.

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
	// where that is safe; see ownstore.go. It may be nil, which means never.
	MayReadOwnStore func() bool
	// CacheLimit limits the memory of the cached records in bytes, including the overhead of each
	// entry. Their keys and values never exceed maxCacheBytes, which is the only limit if
	// CacheLimit is 0. A negative CacheLimit disables the cache.
	CacheLimit int
	// AppendNote, unless it is nil, lets the caller attach a note to each new version of a key
	// before it is proposed. A note lists the ID and the response of each write in that version. It
	// travels with each Accept, in Send.Notes, and the nodes keep it in memory, apart from the
	// record. If this leader fails, its successor can thus tell a client whether a write took
	// effect; see package attempt. The function appends the note to dst. Its other parameters are:
	//
	//   - version, the position at which the new record is first proposed.
	//   - base, the state that the record replaces: its version and the purge generation. A key
	//     without a record always has the version 0, so only the generation tells a key that is
	//     still absent from one that has been written, deleted and purged since.
	//   - requests, among which the writes of the record have [Request.IsProposed] set.
	AppendNote func(dst []byte, version At, base KeyState, requests []*Request) []byte
	// Survey is a callback with which an eviction asks the caller to list the local acceptor's
	// records. It only starts that work. The caller passes the result to [Leader.Surveyed] after
	// the callback has returned.
	Survey func(*floor.Survey)
	// Chosen, unless it is nil, receives each new record of a key before any request can read it.
	// The caller uses it to capture the writes to a set of keys as they take effect (package
	// capture). It receives all records of a transaction before the Leader returns to its caller,
	// so the caller never sees only some of them.
	Chosen func(key string, rec *Record)
	// Failure is an optional argument of the next call of Receive, which resets it. A response with
	// the verdict Failed does not say why the acceptor has failed, so a caller that knows the cause
	// sets Failure first. If no quorum is possible, the requests fail with that error.
	Failure error

	// The caller reads these fields.

	Round     uint64     // the current round (Paxos ballot); 0 if there is none
	IsLeading bool       // a quorum has promised Round
	Sends     []Send     // messages for the caller to send
	Done      []*Request // completed requests for the caller to respond to
	// Committed has the transactions whose home is this partition, and that have committed. The
	// caller must get their intents applied, and then call [Leader.Forget].
	Committed []Mark
	// Doubts has the intents that have waited too long. The caller must send a Settle to the home
	// of each, and then call [Leader.Settled].
	Doubts []*Intent

	gen          uint64                // highest purge generation that an acceptor has reported
	highestRound uint64                // highest round that this node has seen
	sequence     uint32                // sequence number of the last position used in this round
	lastID       uint64                // Message.ID of the last request to the acceptors
	promised     []ring.NodeID         // acceptors that have promised Round
	lagging      []ring.NodeID         // acceptors that rejected a request for lack of that promise
	keys         map[string]*activeKey // keys with pending work
	spare        []*activeKey          // released keys, kept for their buffers
	cache        map[string]cachedKey  // records of idle keys; valid for this round only
	cacheBytes   int                   // size of the keys and values added to cache
	store        ownStore              // which keys can be learned from the local acceptor alone
	confirms     confirmBatch          // requests that wait for a Confirm
	commits      committer             // transactions on several keys
	removals     remover               // evictions and flushes, which remove many keys at once
}

// Send is an outgoing message. It is addressed to To or, if To is empty, to all owners that are not
// in Except.
type Send struct {
	Message
	To     ring.NodeID
	Except []ring.NodeID
	Notes  []byte // see Leader.AppendNote
	// NeedsHedge is set for a message that need not reach all acceptors at first: a Learn of the
	// local acceptor, and a new Confirm, which the caller may send to just a quorum. If a response
	// is late, the caller should call [Leader.Hedge], which sends the message to the others.
	NeedsHedge bool
}

const (
	// maxRecordsPerRound ends a round before its sequence numbers overflow. The margin is for
	// requests that are already queued.
	maxRecordsPerRound = 1<<sequenceBits - 1<<16

	// A node has a Leader for each partition, so each keeps only small buffers for reuse.
	maxSpareKeys      = 4
	maxSpareEntries   = 16 // capacity of a slice
	maxSpareNoteBytes = 256
)

// Begin starts Paxos phase 1 with a new round. The argument is the local acceptor's promise.
func (l *Leader) Begin(promised uint64) {
	if invariants.Enabled {
		defer l.assertNewRound(max(l.Round, promised))
	}
	l.End()
	l.highestRound = max(l.highestRound, promised) + 1
	l.Round = l.highestRound
	l.send(Send{Message: Message{Kind: Promise, Leader: l.Proposer}})
}

// End abandons the round. Another leader may change any key from then on, so End discards all
// records that this one knows. The writes of a proposal that was not seen chosen fail with
// ErrRoundEnded. Requests that have changed nothing wait for the next round.
func (l *Leader) End() {
	hadRound := l.Round != 0
	l.Round = 0
	l.IsLeading = false
	l.promised = nil
	l.sequence = 0
	l.lagging = nil
	l.clearCache()
	l.store = ownStore{}
	unconfirmed := l.confirms
	l.confirms = confirmBatch{}

	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		k := l.keys[name]
		k.endRound(l)
		l.releaseIfIdle(k)
	}
	l.commits.endRound(l, hadRound)
	l.requeue(&unconfirmed)
	l.removals.endRound(l)
	if invariants.Enabled {
		l.assertEnded()
	}
}

// Add queues a request for the key name, or a transaction with that first key. The request runs as
// soon as this node is the leader. now is the wall clock in Unix milliseconds.
func (l *Leader) Add(name []byte, r *Request, now int64) {
	if invariants.Enabled {
		defer l.assertStep(len(l.Done), nil)
	}
	isQueued := l.removals.add(l, name, r)
	if !isQueued {
		l.enqueue(name, r, now)
	}
	l.advance(now)
}

// advance takes the steps that an event has made possible.
func (l *Leader) advance(now int64) {
	l.commits.advance(l, now)
	l.removals.advance(l, now)
	if l.store.needsNewRound {
		l.End()
	}
}

// enqueue passes a request to the committer if it is a transaction on several keys, or if such a
// transaction has locked its key. The caller must then advance the committer. Any other request
// goes to the queue of its key.
func (l *Leader) enqueue(name []byte, r *Request, now int64) {
	// A request may carry a ticket, with which its sender restricts it to one round, so that a
	// delayed copy cannot run in a later one; see Request.Ticket.
	if l.IsLeading && !r.fitsRound(l) {
		l.fail(r, ErrOtherRound)
		return
	}
	if isQueued := l.commits.add(name, r); isQueued {
		return
	}

	// The cache holds the latest record that this leader has seen chosen, which is what an ordinary
	// read returns. Acceptors may also store a later proposal that has failed with an unknown
	// outcome, and repair can spread it without the leader's knowledge. A fresh read, such as that
	// of a watcher of the change feed, must see such a record too (see Request.IsFresh). It
	// therefore bypasses the cache, and the record is learned again.
	if r.IsFresh {
		l.uncache(name)
	}
	k := l.activate(name)
	k.queue = append(k.queue, r)
	l.advanceKey(k, now)
}

// Receive processes a response from an acceptor, and retains no part of it. Four fields of the
// response (message.go) determine what happens:
//
//   - Kind says only which request it belongs to. The response to a Promise has the kind Promised
//     even if the acceptor has refused, and likewise for Learned, Accepted and the others.
//   - Verdict says whether the acceptor has granted the request (Done), or why it has not.
//   - Round repeats the round of the request.
//   - Last is the round that the acceptor has promised, which may be another one.
//
// The response to a request of another round only raises highestRound, for the next Begin.
func (l *Leader) Receive(from ring.NodeID, m *Message, now int64) {
	defer func() { l.Failure = nil }()
	l.highestRound = max(l.highestRound, m.Last)
	if m.Round != l.Round || l.Round == 0 {
		return
	}
	if invariants.Enabled {
		defer l.assertStep(len(l.Done), m)
	}

	switch {
	case m.Verdict == NotWhole:
		// The acceptor has lost its disk, and does not vote until it has copied all records from
		// the others; see AcceptorRecovery.
	case m.Verdict == Failed && len(m.Key) == 0:
		// Failures are counted only for the Learn or Accept of a key. For any other message, a
		// failure is the same as a lost response.
	case m.Verdict == Later:
		// The acceptor has rejected the request, of whatever kind, because its promise does not
		// match. The verdict Later covers every such mismatch, not only a later round.
		l.handleOtherPromise(from, m)
	case m.Verdict != Done && m.Kind != Learned && m.Kind != Accepted:
		// The response is malformed, but is a rejection all the same, and must not be counted.
	case m.Kind == Promised && m.Leader != l.Proposer:
		// This Leader is not the only sender of Promises on its node. An earlier incarnation may
		// have sent one, and the local acceptor sends one to close a round when it recovers (see
		// AcceptorRecovery). If that was for a round with the same number, the response arrives
		// here. It says nothing about this Leader's own request, so it is ignored.
	case m.Kind == Promised:
		// The acceptor has granted this Leader's Promise.
		l.repeatIfLagging(from)
		l.handlePromised(from, m, now)
	case m.Kind == Confirmed:
		l.handleConfirmed(from, m)
	case m.Kind == Compared:
		// The response has the Merkle root of the acceptor's records. Both the reads of the local
		// acceptor and an eviction wait for proof that the local records equal those of a quorum.
		l.store.noteRoot(l, from, m)
		l.removals.eviction.noteCompared(l, from, m.ID)
	default:
		l.handleKeyResponse(from, m, now)
	}

	l.advance(now)
}

// handlePromised counts a promise. With the one that completes a quorum, this node becomes the
// leader and starts the requests that have been waiting.
func (l *Leader) handlePromised(from ring.NodeID, m *Message, now int64) {
	l.promised = appendUnique(l.promised, from)
	l.gen = max(l.gen, m.Gen)
	// A promise says whether the acceptor has a commit record, the trace of a transaction that an
	// earlier leader may have left unfinished. If so, the committer deals with it first.
	if hasCommitRecord := m.Record.At != 0; hasCommitRecord {
		l.commits.isRecordReported = true
	}
	if l.IsLeading || !l.IsQuorum(l.promised) {
		return
	}

	l.IsLeading = true
	l.commits.beginRound(l)
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		l.advanceKey(l.keys[name], now)
	}
}

// handleOtherPromise processes the rejection of one of this Leader's requests by an acceptor whose
// promise does not match it (the verdict Later). The reaction depends on how m.Last, the round that
// the acceptor has promised, relates to l.Round. An acceptor rejects (see acceptor.go):
//
//   - any request, if it has promised a later round;
//   - a Promise, if it has the same round, but not as a promise to this node;
//   - a Learn, a Confirm or a Compare, if it has promised only an earlier round.
//
// Once a later round is ruled out, the kind of the response thus tells the other two apart.
func (l *Leader) handleOtherPromise(from ring.NodeID, m *Message) {
	switch {
	case m.Last > l.Round:
		// A later round: another proposer has superseded this one.
		l.End()
	case m.Kind == Promised && !l.IsLeading:
		// The same round, while this node still collects promises: another proposer has picked that
		// round too, and was first at this acceptor.
		l.End()
	case m.Kind == Promised:
		// The same round, but this node already leads. For example, the acceptor has adopted the
		// round from an Accept that overtook the Promise. The rejection is harmless: a quorum has
		// promised the round to this node, so no other node can lead in it. Learns and Confirms
		// check only the number of the round, so the acceptor will serve them.
		l.repeatIfLagging(from)
	default:
		// An earlier round: the acceptor has missed the Promise, so send it again.
		l.lagging = appendUnique(l.lagging, from)
		l.send(Send{Message: Message{Kind: Promise, Leader: l.Proposer}, To: from})
	}
}

// repeatIfLagging is called when an acceptor has promised the round. If it has rejected a request
// for lack of that promise, it receives the outstanding Learns and the Confirm again. Otherwise,
// with another acceptor down, they would find no quorum until Resend repeats them, which it does
// only after they have been outstanding for a whole interval between two calls. Accepts are not
// repeated, because they are not rejected for that reason: in Paxos, an acceptor may accept any
// round that is not below its promise.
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

// handleKeyResponse passes the response to a Learn or an Accept to the sender of that request,
// which is an active key or the committer.
func (l *Leader) handleKeyResponse(from ring.NodeID, m *Message, now int64) {
	// An eviction or a flush removes records by raising a floor, a position up to which records
	// count as deleted (package floor). Acceptors delete them only later, and may still report one.
	// Such a response is replaced by the one that the acceptor would give after the deletion.
	if m.Kind == Learned && l.removals.floors.Covers(m.Key, uint64(m.Record.At)) {
		absent := *m
		absent.Record = Record{}
		// IsVote says that the record is not a mere copy from repair, so that the response counts
		// toward the proof that it was chosen. Acceptors always set it if they have no record.
		absent.IsVote = true
		m = &absent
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

// Resend repeats each message that was already outstanding at the previous call, and sends it to
// the acceptors that have not responded. Until a quorum has promised the round, it repeats the
// Promise instead, however recent that is. It also discards cancelled requests, and fails the
// requests of the keys for which no quorum is possible.
func (l *Leader) Resend() {
	if invariants.Enabled {
		defer l.assertStep(len(l.Done), nil)
	}

	l.removals.tick()
	for _, k := range l.keys {
		k.queue = slices.DeleteFunc(k.queue, isCancelled)
		l.releaseIfIdle(k)
	}
	l.commits.arrivals = slices.DeleteFunc(l.commits.arrivals, isCancelled)

	if isInPhase1 := l.Round != 0 && !l.IsLeading; isInPhase1 {
		l.send(Send{Message: Message{Kind: Promise, Leader: l.Proposer}, Except: l.promised})
		return
	}

	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		k := l.keys[name]
		if hasFailed := k.resendIfDue(l); hasFailed {
			k.failWithoutQuorum(l)
		}
	}

	if c := &l.confirms; c.justSent {
		c.justSent = false
	} else if c.id != 0 {
		l.resendConfirm()
	}
	l.commits.resend(l)

	// Resend and Drop are not given the time. commits.now is that of the latest event.
	l.advance(l.commits.now)
}

func isCancelled(r *Request) bool { return r.IsCanceled }

// Drained empties the lists for the caller, which must no longer use their memory.
func (l *Leader) Drained() {
	l.Sends = emptied(l.Sends)
	l.Done = emptied(l.Done)
	l.Committed = emptied(l.Committed)
	l.Doubts = emptied(l.Doubts)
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

// IsBusy reports whether any key or the commit record has pending work, or any request waits for a
// Confirm or is a removal.
func (l *Leader) IsBusy() bool {
	return len(l.keys)+len(l.confirms.sent)+len(l.removals.queue) > 0 || l.commits.isBusy()
}

// HasWork reports whether a key has pending work.
func (l *Leader) HasWork(key []byte) bool {
	lock := l.commits.locks[string(key)]
	return l.keys[string(key)] != nil ||
		(lock != nil && (len(lock.queue) > 0 || lock.intent != nil))
}

// Learner returns a request that waits for the record of a key to be learned, or nil. The records
// in the acceptors' responses take memory, and the caller reserves it on behalf of this request.
func (l *Leader) Learner(key []byte) *Request {
	k := l.keys[string(key)]
	if k == nil || k.state != learning {
		return nil
	}

	waiting := k.queue
	if lock := l.commits.locks[string(key)]; lock != nil && len(waiting) == 0 {
		waiting = lock.queue // the record is being learned for a transaction
	}
	if i := slices.IndexFunc(waiting, func(r *Request) bool { return !r.IsCanceled }); i >= 0 {
		return waiting[i]
	}
	return nil
}

// Position returns the last position that this round has used, and the highest known purge
// generation. Together they are a ticket, with which a sender restricts a later request to this
// round; see [Request.Ticket].
func (l *Leader) Position() (at At, gen uint64) { return l.lastAt(), l.gen }

func (l *Leader) lastAt() At { return makeAt(l.Round, l.sequence) }

// nextAt returns the position for the next record. A caller that uses it must increment l.sequence.
func (l *Leader) nextAt() At { return makeAt(l.Round, l.sequence+1) }

// appendVersionNote appends the note for a proposal that replaces the state old with a new version;
// see Leader.AppendNote. A record that is only proposed again keeps its version, and needs no note.
func (l *Leader) appendVersionNote(
	dst []byte, version At, old KeyState, requests []*Request,
) []byte {
	if l.AppendNote == nil || version == old.Version {
		return dst
	}
	return l.AppendNote(dst, version, old, requests)
}

// stateOf returns the state of a key whose current record is r, as the base of a note.
func (l *Leader) stateOf(r *Record) KeyState { return KeyState{r.Version, l.gen} }

// fail completes a request with the given error. If its writes have been proposed, they may still
// be chosen, so it reports an unknown outcome (wire.InDoubtError) instead.
func (l *Leader) fail(r *Request, why error) {
	r.Err = why
	if r.IsProposed {
		// No count of acknowledgments is reported. While Got is 0, the text of the error omits both
		// numbers, so Need is only a placeholder.
		r.Err = &wire.InDoubtError{Need: 1}
	}
	l.Done = append(l.Done, r)
}

// failIfOtherRound fails a request whose ticket does not let it run in this round, and reports
// whether it has done so.
func (l *Leader) failIfOtherRound(r *Request) bool {
	if r.fitsRound(l) {
		return false
	}
	l.fail(r, ErrOtherRound)
	return true
}

// failProposedWrites fails the writes among the requests of a proposal whose round has ended. It
// returns the other requests, which have changed nothing and can be evaluated again.
//
// The writes may still be chosen, so their outcome is unknown, as in fail. ErrRoundEnded is a
// wire.InDoubtError too, but one that the caller can recognize, in order to ask the next leader for
// the outcome.
func (l *Leader) failProposedWrites(requests []*Request) []*Request {
	return slices.DeleteFunc(requests, func(r *Request) bool {
		if r.IsProposed {
			r.Err = ErrRoundEnded
			l.Done = append(l.Done, r)
		}
		return r.IsProposed
	})
}

// send queues a message, and adds the round and the purge generation to it.
func (l *Leader) send(s Send) {
	if invariants.Enabled {
		invariants.Assert(l.IsLeading || s.Kind == Promise,
			"a node sends nothing but Promises until a quorum has promised")
	}
	s.Round = l.Round
	s.Gen = l.gen
	s.Except = append([]ring.NodeID(nil), s.Except...) // a copy, because the lists are reused
	l.Sends = append(l.Sends, s)
}

func (l *Leader) clockFault() error {
	if l.ClockFault == nil {
		return nil
	}
	return l.ClockFault()
}

// emptied returns an empty slice that reuses the memory of s, unless s is large.
func emptied[T any](s []T) []T {
	if cap(s) > maxSpareEntries {
		return nil
	}
	clear(s)
	return s[:0]
}

// appendUnique appends id unless nodes already contains it.
func appendUnique(nodes []ring.NodeID, id ring.NodeID) []ring.NodeID {
	if slices.Contains(nodes, id) {
		return nodes
	}
	return append(nodes, id)
}
