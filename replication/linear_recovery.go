package replication

import (
	"bytes"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// An acceptor must not vote until it has recovered every record that it may have accepted; see
// cas.Cover. Recovery runs after a disk is lost or restored from a copy, and once for each
// partition when a cluster gets its first linearizable bucket.

// acceptorRecoveryOp recovers this node's acceptor for one partition.
type acceptorRecoveryOp struct {
	id          uint64
	part        ring.Partition
	stamp       uint64
	cover       cas.Cover
	heard       uint64        // highest round that another owner has reported
	gen         uint64        // highest purge generation of any source
	hasReceived bool          // records have been received under gen
	from        []ring.NodeID // sources that remain
	pull        *recordsOp    // the transfer from from[0]
	hasSources  bool          // the sources have been chosen
	isWhole     bool          // a source is valid only while it can vote
	isBusy      bool          // a WorkDropRecords or WorkComplete is in progress
	alarm       alarm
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

func (c *Core) nextAcceptorRecovery() time.Duration {
	if c.level() < ring.Linearizable || !c.ready || c.cfg.Disk == 0 {
		return never
	}
	return c.acceptors.next
}

// tickAcceptorRecovery starts recoveries for the partitions in which this node should vote but
// cannot.
func (c *Core) tickAcceptorRecovery() {
	v := &c.acceptors
	if c.now.Since < c.nextAcceptorRecovery() {
		return
	}
	if len(v.todo) == 0 || v.epoch != c.place.Epoch {
		v.epoch, v.todo = c.place.Epoch, nil
		for part := range ring.Partition(ring.Partitions) {
			if c.place.Writes(c.self, part) && !c.replica.CanVote(part) {
				v.todo = append(v.todo, part)
			}
		}
	}
	v.next = c.now.Since + recoveryScanInterval
	for len(v.todo) > 0 {
		if len(v.ops) >= maxRecoveries {
			v.next = c.now.Since + recoveryBatchPause
			return
		}
		part := v.todo[0]
		v.todo = v.todo[1:]
		if v.ops[part] == nil && !c.replica.CanVote(part) {
			c.recoverAcceptor(part)
		}
	}
}

func (c *Core) recoverAcceptor(part ring.Partition) {
	o := &acceptorRecoveryOp{id: c.newID(), part: part}
	c.acceptors.ops[part] = o
	c.begin(o.id, o)
	o.begin(c)
}

// owners returns the replica set of which a majority has every chosen record.
func (o *acceptorRecoveryOp) owners(c *Core) []ring.NodeID {
	if move := c.place.Move(o.part); move != nil {
		return move.From
	}
	return c.place.Owners(o.part)
}

// begin asks the other acceptors to close a round, so that no leader can use it any more.
func (o *acceptorRecoveryOp) begin(c *Core) {
	if o.pull != nil {
		c.end(o.pull.id)
	}
	o.stamp, o.hasSources, o.from, o.pull = c.place.Stamp(o.part), false, nil, nil
	round := max(o.heard, c.replica.PromisedRound(o.part), 1)
	o.cover = cas.Cover{Round: round}
	o.ask(c)
}

func (o *acceptorRecoveryOp) ask(c *Core) {
	m := cas.Message{Kind: cas.Promise, Round: o.cover.Round, Holder: cas.Closed}
	body := m.AppendTo(nil)
	for _, id := range c.place.Writers(o.part) {
		if id != c.self && c.reachable(id) && !o.cover.Has(id) {
			c.send(id, ClassRequest, &peerMessage{kind: peerCas, part: o.part, body: body})
		}
	}
	o.alarm.set(c, o.id, c.now.Since+recoveryRetry)
	o.check(c)
}

// closed handles an acceptor's response to that request.
func (o *acceptorRecoveryOp) closed(c *Core, from ring.NodeID, m *cas.Message) {
	o.heard = max(o.heard, m.Last)
	switch {
	case m.Round != o.cover.Round || m.Kind != cas.Promised || o.hasSources:
	case m.Verdict == cas.Done:
		o.cover.HasClosed(from, m.IsVote)
		o.check(c)
	case m.Verdict == cas.Later: // two recoveries may share a round, but not with a leader
		o.heard++
		o.alarm.set(c, o.id, c.now.Since+time.Duration(c.cfg.Rand.Int64N(int64(recoveryRetry/10))))
		o.cover.Round = 0
	}
}

// check starts the transfers as soon as enough acceptors have responded to choose the sources.
func (o *acceptorRecoveryOp) check(c *Core) {
	from, keepsOwn, ok := o.cover.Sources(c.self, o.owners(c), c.isLost)
	if !ok || o.hasSources {
		return
	}
	o.hasSources, o.hasReceived, o.isWhole = true, false, !keepsOwn
	o.from = without(from, c.self)
	if !keepsOwn {
		o.isBusy = true
		c.do(&Work{Kind: WorkDropRecords, For: forAcceptorRecovery, ID: o.id, Part: o.part})
		return
	}
	o.next(c)
}

// next fetches the records of the next source, or completes the recovery if none remains.
func (o *acceptorRecoveryOp) next(c *Core) {
	if len(o.from) == 0 {
		o.isBusy = true
		c.do(&Work{Kind: WorkComplete, For: forAcceptorRecovery, ID: o.id, Part: o.part,
			Durability: lsm.Sync,
			Copies:     &replica.RecordTransfer{Round: o.cover.Round}})
		return
	}
	o.pull = c.pullRecords(o.from[0], o.part, o.gen, func(c *Core, p *recordsOp, hasAll bool) {
		o.pull = nil
		switch {
		case o.stamp != c.place.Stamp(o.part):
			o.end(c) // the next scan restarts it
		case !hasAll || o.hasReceived && p.gen > o.gen: // tombstones were purged meanwhile
			o.gen, o.heard = max(o.gen, p.gen), max(o.heard, o.cover.Round)
			o.begin(c)
		default:
			o.gen, o.hasReceived, o.from = max(o.gen, p.gen), true, o.from[1:]
			o.next(c)
		}
	})
	o.pull.onlyWhole = o.isWhole // it may have lost its disk since it closed the round
}

// acceptorRecoveryWork continues a recovery with the result of a Work.
func (c *Core) acceptorRecoveryWork(w *Work) {
	switch op := c.ops[w.ID].(type) {
	case *recordsOp:
		op.taken(c, w)
	case *acceptorRecoveryOp:
		switch {
		case w.Result.Err != nil:
			op.end(c) // the next scan restarts it
		case w.Kind == WorkDropRecords:
			op.isBusy = false
			op.next(c)
		case w.Result.Durable:
			c.replica.EnableVoting(w)
			op.end(c)
		}
	}
}

func (o *acceptorRecoveryOp) end(c *Core) {
	c.end(o.id)
	if c.acceptors.ops[o.part] == o {
		delete(c.acceptors.ops, o.part)
	}
}

func (o *acceptorRecoveryOp) wake(c *Core) {
	if !o.alarm.rings(c) {
		return
	}
	switch {
	case o.isBusy || o.hasSources && o.stamp == c.place.Stamp(o.part):
		// The Work or the transfer continues by itself. A restart now would delete the records that
		// the acceptor is about to vote with.
		o.alarm.set(c, o.id, c.now.Since+recoveryRetry)
	case !c.place.Writes(c.self, o.part) || c.replica.CanVote(o.part):
		o.end(c)
	case o.cover.Round == 0 || o.stamp != c.place.Stamp(o.part):
		o.begin(c)
	default:
		o.ask(c)
	}
}

// recordsOp fetches all Paxos records of a partition from another owner.
type recordsOp struct {
	id    uint64
	peer  ring.NodeID
	part  ring.Partition
	stamp uint64
	next  []byte // first key of the next page
	gen   uint64 // purge generation; must be the same in all pages
	known uint64 // purge generation sent to the peer
	// onlyWhole makes the transfer fail unless the peer can vote.
	onlyWhole bool
	pages     int
	busy      bool // a page is being written
	tries     int
	due       time.Duration // of the next request; earlier wake-ups belong to earlier pages
	last      bool
	ended     func(c *Core, p *recordsOp, hasAll bool)
}

const recordsTimeout = 500 * time.Millisecond

// pullRecords starts a recordsOp. ended is called once.
func (c *Core) pullRecords(peer ring.NodeID, part ring.Partition, gen uint64,
	ended func(*Core, *recordsOp, bool)) *recordsOp {
	p := &recordsOp{id: c.newID(), peer: peer, part: part, stamp: c.place.Stamp(part), known: gen,
		ended: ended}
	c.begin(p.id, p)
	p.ask(c)
	return p
}

func (p *recordsOp) ask(c *Core) {
	c.send(p.peer, ClassRequest, &peerMessage{kind: peerRecords, id: p.id, part: p.part,
		key: p.next, digest: p.known})
	p.askIn(c, recordsTimeout)
}

func (p *recordsOp) askIn(c *Core, d time.Duration) {
	p.due = c.now.Since + d
	c.wakeAt(p.id, p.due)
}

// isStale reports whether the partition's owners have changed since the transfer began. The pages
// may then be incomplete, or belong to a partition that this node has deleted.
func (p *recordsOp) isStale(c *Core) bool { return p.stamp != c.place.Stamp(p.part) }

// wake repeats the request for a page that has not arrived.
func (p *recordsOp) wake(c *Core) {
	switch {
	case c.now.Since < p.due:
	case p.isStale(c) || p.tries >= pullTries || !c.reachable(p.peer):
		p.end(c, false)
	case p.busy:
		p.askIn(c, recordsTimeout)
	default:
		p.tries++
		p.ask(c)
	}
}

func (p *recordsOp) end(c *Core, hasAll bool) {
	c.end(p.id)
	c.persistTree(p.part)
	p.ended(c, p, hasAll)
}

// recordsMessage handles a request for a page of records, or such a page.
func (c *Core) recordsMessage(from ring.NodeID, m *peerMessage) {
	if m.flags&flagReply == 0 {
		if c.stored < c.place.Stamp(m.part) {
			return // writes for the previous owners are still possible; the peer retries
		}
		c.do(&Work{Kind: WorkRecords, For: forRecords, From: from, ID: m.id, Part: m.part,
			Lower: bytes.Clone(m.key), Copies: &replica.RecordTransfer{Gen: m.digest}})
		return
	}
	p, ok := c.ops[m.id].(*recordsOp)
	if !ok || p.peer != from || p.busy || !bytes.Equal(m.key, p.next) {
		return
	}
	pledge, err := cas.DecodePledge(m.body)
	if err != nil || p.isStale(c) || p.pages > 0 && pledge.Gen != p.gen ||
		p.onlyWhole && !pledge.Whole {
		p.end(c, false)
		return
	}
	p.gen, p.pages, p.tries, p.busy = pledge.Gen, p.pages+1, 0, true
	c.throttle.ChargeTransfer(c.now.Since, entriesBytes(m.entries))
	p.next, p.last = bytes.Clone(m.upper), m.flags&flagMore == 0
	c.do(&Work{Kind: WorkTakeRecords, For: forAcceptorRecovery, ID: p.id, Part: p.part,
		Entries: keepObjects(m.entries), Copies: &replica.RecordTransfer{Promise: pledge},
		Durability: lsm.Sync})
}

// keepObjects copies entries out of a message.
func keepObjects(entries []replica.Entry) []replica.Entry {
	mem, all := replica.Arena{}, slices.Clone(entries)
	for i := range all {
		all[i].Key, all[i].Object = mem.Copy(all[i].Key), mem.Copy(all[i].Object)
	}
	return all
}

// taken continues the transfer once a page is durable.
func (p *recordsOp) taken(c *Core, w *Work) {
	switch {
	case w.Result.Err != nil || p.isStale(c):
		p.end(c, false)
	case !w.Result.Durable:
	case p.last:
		p.end(c, true)
	// Rebalancing is throttled; recovering an acceptor is not.
	case p.onlyWhole && c.throttle.Delay(c.now.Since) > 0:
		p.busy = false
		p.askIn(c, c.throttle.Delay(c.now.Since))
	default:
		p.busy = false
		p.ask(c)
	}
}

// hasRecords sends a page of records to the owner that requested it.
func (c *Core) hasRecords(w *Work) {
	if w.Result.Err != nil || w.Stamp != c.place.Stamp(w.Part) {
		return
	}
	m := peerMessage{kind: peerRecords, id: w.ID, flags: flagReply, part: w.Part, key: w.Lower,
		upper: w.After, body: w.Copies.Promise.AppendTo(nil), entries: w.Result.Entries}
	if w.Result.More {
		m.flags |= flagMore
	}
	c.throttle.ChargeTransfer(c.now.Since, entriesBytes(m.entries))
	c.send(w.From, ClassBulk, &m)
}

// Anti-entropy sends a Paxos record that another owner lacks, or has an older version of, together
// with the purge generation at the time when the record was read.

func (c *Core) sendCopy(to ring.NodeID, e replica.Entry, gen uint64) {
	c.send(to, ClassBulk, &peerMessage{kind: peerCopies, part: e.Part, digest: gen,
		entries: []replica.Entry{e}})
}

func (c *Core) copiesMessage(from ring.NodeID, m *peerMessage) {
	c.do(&Work{Kind: WorkTakeCopies, For: forCopies, From: from, Part: m.part,
		Entries: keepObjects(m.entries),
		Copies:  &replica.RecordTransfer{Promise: cas.Pledge{Gen: m.digest}}})
}

// pullAll is pull for a partition that is moving to this node: it also fetches the Paxos records.
// From a previous owner it takes only ordinary objects, because that node may have records that
// have been purged since.
func (c *Core) pullAll(from ring.NodeID, part ring.Partition, ended func(*Core, bool)) *pullOp {
	return c.pull(from, part, func(c *Core, hasAll bool) {
		move := c.place.Move(part)
		if !hasAll || c.level() < ring.Linearizable || move == nil || !move.Moving() {
			ended(c, hasAll)
			return
		}
		p := c.pullRecords(from, part, 0, func(c *Core, _ *recordsOp, hasAll bool) {
			ended(c, hasAll && c.replica.CanVote(part))
		})
		p.onlyWhole = true
	})
}
