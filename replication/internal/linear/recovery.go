package linear

import (
	"bytes"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/internal/env"
	"kvd/replication/internal/feed"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// An acceptor must not vote until it has recovered every record that it may have accepted; see
// cas.Cover. Recovery runs after a disk is lost or restored from a copy, and once for each
// partition when a cluster gets its first linearizable bucket.
//
// An owner that closes a round also reports whether it has ever used the partition. If no source
// has, there is nothing to fetch, so a new cluster recovers each batch of maxRecoveries partitions
// in one round trip.

// acceptorRecoveryOp recovers this node's acceptor for one partition.
type acceptorRecoveryOp struct {
	mode        *Mode
	id          uint64
	part        ring.Partition
	epoch       uint64
	cover       cas.Cover
	heard       uint64        // highest round that another owner has reported
	gen         uint64        // highest purge generation of any source
	hasReceived bool          // records have been received under gen
	unused      []ring.NodeID // owners that have closed the round with env.FlagUnused
	from        []ring.NodeID // sources that remain
	pull        *recordsOp    // the transfer from from[0]
	hasSources  bool          // the sources have been chosen
	isWhole     bool          // a source is valid only while it can vote
	isBusy      bool          // a WorkDropRecords or WorkComplete is in progress
	alarm       env.Alarm
}

// acceptorRecovery tracks the partitions in which this node cannot vote yet.
type acceptorRecovery struct {
	ops    map[ring.Partition]*acceptorRecoveryOp
	todo   []ring.Partition
	epoch  uint64           // topology epoch for which todo was made
	next   time.Duration    // when the next recoveries start
	gained []ring.Partition // partitions assigned to this node in this incarnation
}

const (
	maxRecoveries        = 64 // concurrent recoveries
	recoveryBatchPause   = 5 * time.Millisecond
	recoveryScanInterval = time.Second // between scans for remaining partitions
	recoveryRetry        = 200 * time.Millisecond
)

func (lm *Mode) nextAcceptorRecovery() time.Duration {
	if lm.env.Level() < ring.Linearizable || !lm.env.Ready || lm.env.Config.Disk == 0 {
		return env.Never
	}
	return lm.acceptors.next
}

// tickAcceptorRecovery starts recoveries for the partitions in which this node should vote but
// cannot.
func (lm *Mode) tickAcceptorRecovery() {
	v := &lm.acceptors
	if lm.env.Now.Since < lm.nextAcceptorRecovery() {
		return
	}
	if len(v.todo) == 0 || v.epoch != lm.env.Place.Epoch {
		v.epoch, v.todo = lm.env.Place.Epoch, nil
		for part := range ring.Partition(ring.Partitions) {
			if lm.env.Place.Writes(lm.env.Self, part) && !lm.env.Replica.CanVote(part) {
				v.todo = append(v.todo, part)
			}
		}
	}
	v.next = lm.env.Now.Since + recoveryScanInterval
	for len(v.todo) > 0 {
		if len(v.ops) >= min(maxRecoveries, lm.env.MaxTransfers()) {
			v.next = lm.env.Now.Since + recoveryBatchPause
			return
		}
		part := v.todo[0]
		v.todo = v.todo[1:]
		if v.ops[part] == nil && !lm.env.Replica.CanVote(part) {
			lm.recoverAcceptor(part)
		}
	}
}

func (lm *Mode) recoverAcceptor(part ring.Partition) {
	o := &acceptorRecoveryOp{mode: lm, id: lm.env.NewID(), part: part}
	lm.acceptors.ops[part] = o
	lm.env.Begin(o.id, o)
	o.begin(lm.env)
}

// owners returns the replica set of which a majority has every chosen record.
func (o *acceptorRecoveryOp) owners(e *env.Env) []ring.NodeID {
	if move := e.Place.Move(o.part); move != nil {
		return move.From
	}
	return e.Place.Owners(o.part)
}

// begin asks the other acceptors to close a round, so that no leader can use it any more.
func (o *acceptorRecoveryOp) begin(e *env.Env) {
	if o.pull != nil {
		e.End(o.pull.id)
	}
	o.epoch, o.hasSources, o.from, o.pull = e.Place.Stamp(o.part), false, nil, nil
	round := max(o.heard, e.Replica.PromisedRound(o.part), 1)
	o.cover = cas.Cover{Round: round}
	o.unused = nil
	o.ask(e)
}

func (o *acceptorRecoveryOp) ask(e *env.Env) {
	m := cas.Message{Kind: cas.Promise, Round: o.cover.Round, Holder: cas.Closed, ID: o.id}
	body := m.AppendTo(nil)
	for _, id := range e.Place.Writers(o.part) {
		if id != e.Self && e.Reachable(id) && !o.cover.Has(id) {
			e.Send(id, env.ClassRequest, &env.Message{Kind: env.MsgPaxos, Part: o.part, Body: body})
		}
	}
	o.alarm.Set(e, o.id, e.Now.Since+recoveryRetry)
	o.check(e)
}

// Promised handles a response to a Promise in the control shard. It ignores a malformed one, which
// the data shard of the partition counts.
func (lm *Mode) Promised(from ring.NodeID, m *env.Message) {
	about, err := cas.DecodeMessage(m.Body)
	if o := lm.acceptors.ops[m.Part]; o != nil && err == nil && len(about.Key) == 0 {
		// A response to an earlier recovery may predate records that this acceptor has voted for.
		isUnused := m.Flags&env.FlagUnused != 0 && about.ID == o.id
		o.closed(lm.env, from, &about, isUnused)
	}
}

// closed handles an acceptor's response to the request of ask.
func (o *acceptorRecoveryOp) closed(e *env.Env, from ring.NodeID, m *cas.Message, isUnused bool) {
	o.heard = max(o.heard, m.Last)
	switch {
	case m.Round != o.cover.Round || m.Kind != cas.Promised || o.hasSources:
	case m.Verdict == cas.Done && m.Holder == cas.Closed: // otherwise a leader has requested it
		o.cover.HasClosed(from, m.IsVote)
		o.unused = env.Without(o.unused, from)
		if isUnused {
			o.unused = append(o.unused, from)
		}
		o.check(e)
	case m.Verdict == cas.Later: // two recoveries may share a round, but not with a leader
		o.heard++
		pause := time.Duration(e.Config.Rand.Int64N(int64(recoveryRetry / 10)))
		o.alarm.Set(e, o.id, e.Now.Since+pause)
		o.cover.Round = 0
	}
}

// check starts the transfers as soon as enough acceptors have responded to choose the sources.
func (o *acceptorRecoveryOp) check(e *env.Env) {
	from, keepsOwn, ok := o.cover.Sources(e.Self, o.owners(e), e.IsLost)
	if !ok || o.hasSources {
		return
	}
	o.hasSources, o.hasReceived, o.isWhole = true, false, !keepsOwn
	o.from = env.Without(from, e.Self)
	mayHaveRecords := func(id ring.NodeID) bool { return !slices.Contains(o.unused, id) }
	if o.gen == 0 && !slices.ContainsFunc(o.from, mayHaveRecords) {
		o.from = nil
	}
	if !keepsOwn {
		o.isBusy = true
		e.Do(&replica.Work{Kind: replica.WorkDropRecords, For: env.ForAcceptorRecovery, ID: o.id,
			Part: o.part})
		return
	}
	o.next(e)
}

// next fetches the records of the next source, or completes the recovery if none remains.
func (o *acceptorRecoveryOp) next(e *env.Env) {
	if len(o.from) == 0 {
		o.isBusy = true
		e.Do(&replica.Work{Kind: replica.WorkComplete, For: env.ForAcceptorRecovery, ID: o.id,
			Part: o.part, Durability: lsm.Sync,
			Copies: &replica.RecordTransfer{Round: o.cover.Round}})
		return
	}
	o.pull = o.mode.pullRecords(o.from[0], o.part, o.gen, func(p *recordsOp, hasAll bool) {
		o.pull = nil
		switch {
		case o.epoch != e.Place.Stamp(o.part):
			o.end(e) // the next scan restarts it
		case !hasAll || o.hasReceived && p.gen > o.gen: // tombstones were purged meanwhile
			o.gen, o.heard = max(o.gen, p.gen), max(o.heard, o.cover.Round)
			o.begin(e)
		default:
			o.gen, o.hasReceived, o.from = max(o.gen, p.gen), true, o.from[1:]
			o.next(e)
		}
	})
	o.pull.onlyWhole = o.isWhole // it may have lost its disk since it closed the round
}

// acceptorRecoveryWork continues a recovery with the result of a Work.
func (lm *Mode) acceptorRecoveryWork(w *replica.Work) {
	switch op := lm.env.Ops[w.ID].(type) {
	case *recordsOp:
		op.taken(lm.env, w)
	case *acceptorRecoveryOp:
		switch {
		case w.Result.Err != nil:
			op.end(lm.env) // the next scan restarts it
		case w.Kind == replica.WorkDropRecords:
			op.isBusy = false
			op.next(lm.env)
		case !w.Result.Durable:
		case lm.env.Replica.EnableVoting(w):
			op.end(lm.env)
		default: // repeating the Work waits for the partition's lock, and stores the promise again
			lm.env.Do(&replica.Work{Kind: w.Kind, For: w.For, ID: w.ID, Part: w.Part,
				Copies: w.Copies})
		}
	}
}

func (o *acceptorRecoveryOp) end(e *env.Env) {
	e.End(o.id)
	if o.mode.acceptors.ops[o.part] == o {
		delete(o.mode.acceptors.ops, o.part)
	}
}

func (o *acceptorRecoveryOp) Wake(e *env.Env) {
	if !o.alarm.IsDue(e) {
		return
	}
	switch {
	case o.isBusy || o.hasSources && o.epoch == e.Place.Stamp(o.part):
		// The Work or the transfer continues by itself. A restart now would delete the records that
		// the acceptor is about to vote with.
		o.alarm.Set(e, o.id, e.Now.Since+recoveryRetry)
	case !e.Place.Writes(e.Self, o.part) || e.Replica.CanVote(o.part):
		o.end(e)
	case o.cover.Round == 0 || o.epoch != e.Place.Stamp(o.part):
		o.begin(e)
	default:
		o.ask(e)
	}
}

// recordsOp fetches all Paxos records of a partition from another owner.
type recordsOp struct {
	id     uint64
	peer   ring.NodeID
	source feed.Source // see replica.SetSource
	part   ring.Partition
	epoch  uint64
	next   []byte // first key of the next page
	gen    uint64 // purge generation; must be the same in all pages, unless isRepair
	known  uint64 // purge generation sent to the peer
	// onlyWhole makes the transfer fail unless the peer can vote.
	onlyWhole bool
	// isRepair is set if the local acceptor votes already; see RepairRecords.
	isRepair bool
	pages    int
	busy     bool // a page is being written
	tries    int
	due      time.Duration // of the next request; earlier wake-ups belong to earlier pages
	last     bool
	ended    func(p *recordsOp, hasAll bool)
}

const (
	recordsTimeout = 500 * time.Millisecond
	recordsTries   = 3 // timeouts after which the transfer fails
)

// pullRecords starts a recordsOp. ended is called once.
func (lm *Mode) pullRecords(peer ring.NodeID, part ring.Partition, gen uint64,
	ended func(*recordsOp, bool)) *recordsOp {
	p := &recordsOp{id: lm.env.NewID(), peer: peer, part: part, epoch: lm.env.Place.Stamp(part),
		source: lm.env.SourceOf(peer), known: gen, ended: ended}
	lm.env.Begin(p.id, p)
	p.ask(lm.env)
	return p
}

func (p *recordsOp) ask(e *env.Env) {
	e.Send(p.peer, env.ClassRequest, &env.Message{Kind: env.MsgRecords, ID: p.id, Part: p.part,
		Key: p.next, Digest: p.known})
	p.askIn(e, recordsTimeout)
}

func (p *recordsOp) askIn(e *env.Env, d time.Duration) {
	p.due = e.Now.Since + d
	e.WakeAt(p.id, p.due)
}

// isStale reports whether the partition's owners have changed since the transfer began. The pages
// may then be incomplete, or belong to a partition that this node has deleted.
func (p *recordsOp) isStale(e *env.Env) bool { return p.epoch != e.Place.Stamp(p.part) }

// Wake repeats the request for a page that has not arrived.
func (p *recordsOp) Wake(e *env.Env) {
	switch {
	case e.Now.Since < p.due:
	case p.isStale(e) || p.tries >= recordsTries || !e.Reachable(p.peer):
		p.end(e, false)
	case p.busy:
		p.askIn(e, recordsTimeout)
	default:
		p.tries++
		p.ask(e)
	}
}

func (p *recordsOp) end(e *env.Env, hasAll bool) {
	e.End(p.id)
	e.PersistTree(p.part)
	p.ended(p, hasAll)
}

// hasStoredOwners reports whether the current owners of a partition are durable on this node. Until
// then it may still accept writes for the previous owners, after a restart.
func (lm *Mode) hasStoredOwners(part ring.Partition) bool {
	return lm.env.Stored >= lm.env.Place.Stamp(part)
}

// recordsMessage handles a request for a page of records, or such a page.
func (lm *Mode) recordsMessage(from ring.NodeID, m *env.Message) {
	if m.Flags&env.FlagReply == 0 {
		if !lm.hasStoredOwners(m.Part) {
			return // the peer retries
		}
		lm.env.Do(&replica.Work{Kind: replica.WorkRecords, For: env.ForRecords, From: from,
			ID: m.ID, Part: m.Part, Lower: bytes.Clone(m.Key),
			Copies: &replica.RecordTransfer{Gen: m.Digest}})
		return
	}
	p, ok := lm.env.Ops[m.ID].(*recordsOp)
	if !ok || p.peer != from || p.busy || !bytes.Equal(m.Key, p.next) {
		return
	}
	promise, err := cas.DecodePledge(m.Body)
	mixesGenerations := !p.isRepair && p.pages > 0 && promise.Gen != p.gen
	if err != nil || p.isStale(lm.env) || mixesGenerations || p.onlyWhole && !promise.Whole {
		p.end(lm.env, false)
		return
	}
	if p.isRepair && !promise.Whole { // the peer has no valid records to offer
		p.end(lm.env, true)
		return
	}
	p.gen, p.pages, p.tries, p.busy = promise.Gen, p.pages+1, 0, true
	lm.env.NotePage(m.Entries)
	lm.env.Throttle.ChargeTransfer(lm.env.Now.Since, env.EntriesBytes(m.Entries))
	p.next, p.last = bytes.Clone(m.Upper), m.Flags&env.FlagMore == 0
	w := &replica.Work{Kind: replica.WorkTakeRecords, For: env.ForAcceptorRecovery, ID: p.id,
		Part: p.part, Entries: keepObjects(m.Entries),
		Copies: &replica.RecordTransfer{Promise: promise}, Durability: lsm.Sync}
	if p.isRepair {
		w.Kind = replica.WorkTakeCopies
		w.Lower = bytes.Clone(m.Key)
	} else {
		replica.SetSource(w, p.source)
	}
	lm.env.Do(w)
}

// keepObjects copies entries out of a message.
func keepObjects(entries []replica.Entry) []replica.Entry {
	mem, all := replica.Arena{}, slices.Clone(entries)
	for i := range all {
		all[i].Key, all[i].Object = mem.Copy(all[i].Key), mem.Copy(all[i].Object)
	}
	return all
}

// taken continues the transfer once a page is durable. Like anti-entropy, a repair does not wait
// for a sync.
func (p *recordsOp) taken(e *env.Env, w *replica.Work) {
	switch {
	case w.Result.Err != nil || p.isStale(e):
		p.end(e, false)
	case !w.Result.Durable && !p.isRepair:
	case w.Result.Gen > 0: // the peer must read the page again in the local purge generation
		p.known = w.Result.Gen
		p.next = w.Lower
		p.busy = false
		p.ask(e)
	case p.last:
		p.end(e, true)
	// Rebalancing and repair are throttled; recovering an acceptor is not.
	case (p.onlyWhole || p.isRepair) && e.Throttle.Delay(e.Now.Since) > 0:
		p.busy = false
		p.askIn(e, e.Throttle.Delay(e.Now.Since))
	default:
		p.busy = false
		p.ask(e)
	}
}

// sendRecords sends a page of records to the owner that requested it.
func (lm *Mode) sendRecords(w *replica.Work) {
	if w.Result.Err != nil || w.Stamp != lm.env.Place.Stamp(w.Part) {
		return
	}
	m := env.Message{Kind: env.MsgRecords, ID: w.ID, Flags: env.FlagReply, Part: w.Part,
		Key: w.Lower, Upper: w.After, Body: w.Copies.Promise.AppendTo(nil),
		Entries: w.Result.Entries}
	if w.Result.More {
		m.Flags |= env.FlagMore
	}
	lm.env.Throttle.ChargeTransfer(lm.env.Now.Since, env.EntriesBytes(m.Entries))
	lm.env.Send(w.From, env.ClassBulk, &m)
}

func (lm *Mode) copiesMessage(from ring.NodeID, m *env.Message) {
	lm.env.Do(&replica.Work{Kind: replica.WorkTakeCopies, For: env.ForCopies, From: from,
		Part: m.Part, Entries: keepObjects(m.Entries),
		Copies: &replica.RecordTransfer{Promise: cas.Pledge{Gen: m.Digest}}})
}

// copiesTaken acknowledges repaired records, or rejects them by sending the local purge generation.
func (lm *Mode) copiesTaken(w *replica.Work) {
	if w.Result.Err == nil {
		lm.env.Counts.RepairsReceived += uint64(len(w.Entries))
	}
	if len(w.Entries) > 0 {
		lm.env.Send(w.From, env.ClassRequest,
			&env.Message{Kind: env.MsgWriteAck, Ack: env.AckOf(w.Result.Err)})
	}
	if w.Result.Gen > 0 {
		lm.env.Send(w.From, env.ClassBulk, &env.Message{Kind: env.MsgCopies, Part: w.Part,
			Digest: w.Result.Gen})
	}
}

// TransferRecords fetches the Paxos records of a partition that is moving to this node. ended is
// called once.
func (lm *Mode) TransferRecords(from ring.NodeID, part ring.Partition, ended func(hasAll bool)) {
	p := lm.pullRecords(from, part, 0, func(_ *recordsOp, hasAll bool) {
		ended(hasAll && lm.env.Replica.CanVote(part))
	})
	p.onlyWhole = true
}

// RepairRecords fetches the Paxos records of a partition in which this node votes. They are applied
// like those that anti-entropy sends; see cas.Pledge.Copy. ended is called once.
func (lm *Mode) RepairRecords(from ring.NodeID, part ring.Partition, ended func(hasAll bool)) {
	p := lm.pullRecords(from, part, 0, func(_ *recordsOp, hasAll bool) { ended(hasAll) })
	p.isRepair = true
}

// GainedPartitions returns the partitions that were assigned to this node in this incarnation.
func (lm *Mode) GainedPartitions() []ring.Partition { return slices.Clone(lm.acceptors.gained) }
