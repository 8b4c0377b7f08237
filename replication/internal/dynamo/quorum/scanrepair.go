package quorum

import (
	"bytes"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// scanRepair is the read repair of a scan. A page is returned only once a quorum has each of its
// objects, tombstones included, so that no later read or scan can return an older state.
//
// The merge of the pages collects the objects that too few replicas have, in batches of one
// partition. A batch goes to every replica that is not known to have it, also to those that were
// not read. It is complete as soon as any quorum has it, so one faulty replica delays nothing. The
// batches are the writes of ordinary read repair, with several keys.
type scanRepair struct {
	id       uint64
	deadline time.Duration
	batches  []*repairBatch // in the order of the response
	bytes    int            // of their entries
	complete int            // number of leading batches that a quorum has
	queues   map[ring.NodeID]*repairQueue
	isStale  bool // a replica had another partition epoch
	// done is called once, with the first batch that has not reached a quorum, or nil.
	done func(failed *repairBatch)
}

// repairBatch is one write of a scanRepair. It is an operation of its own, because an
// acknowledgment has only the ID of its message.
type repairBatch struct {
	repair  *scanRepair
	id      uint64
	part    ring.Partition
	epoch   uint64     // partition epoch at which its objects were read
	level   ring.Level // of the quorum that must have it
	entries []replica.Entry
	bytes   int
	holders []ring.NodeID // replicas that have all of its objects
	pending []ring.NodeID // replicas that may yet acknowledge it
	offset  int           // only for a span: where the partition begins in the response
}

// repairQueue has the batches for one replica.
type repairQueue struct {
	unsent []*repairBatch
	sent   []*repairBatch // not yet acknowledged
	since  time.Duration  // of the last acknowledgment, or the start
}

const (
	// maxRepairKeys limits the keys of a batch, as replica.PageBytes limits its size.
	maxRepairKeys = 512
	// repairWindow limits the batches that one replica has not acknowledged.
	repairWindow = 128
)

// repairLevel returns the quorum that must have what a scan returns, or false if the scan promises
// nothing about later reads, as at ONE or with a sloppy quorum. A majority overlaps every larger
// quorum, so more is never needed.
func (s *scanOp) repairLevel(e *env.Env) (_ ring.Level, awaitsRepair bool) {
	owners := len(e.Place.Owners(s.op.Part))
	need, _ := s.op.Level.Need(owners)
	hasValues := s.omitFlag == 0
	awaitsRepair = need > 1 && !s.wantsSloppy && !e.Off.ReadRepair && hasValues
	if need > owners/2 {
		return ring.Quorum, awaitsRepair
	}
	return s.op.Level, awaitsRepair
}

// isMoving reports whether a quorum of a partition needs both its old and its new owners.
func isMoving(e *env.Env, part ring.Partition) bool {
	move := e.Place.Move(part)
	return move != nil && move.Moving()
}

// areQuorum reports whether some replicas of a partition meet a level.
func areQuorum(e *env.Env, part ring.Partition, level ring.Level, nodes []ring.NodeID) bool {
	holds := make([]ring.Held, 0, 4) // on the stack
	for _, id := range nodes {
		holds = append(holds, ring.Held{Node: id, Owner: id})
	}
	_, isEnough := e.Place.IsQuorum(part, level, holds)
	return isEnough
}

// nodesWhose appends the replicas whose object of the current key passes a test.
func (s *scanOp) nodesWhose(nodes []ring.NodeID, is func(*version.Object) bool) []ring.NodeID {
	for i := range s.pages {
		if p := &s.pages[i]; p.state == queryResponded && is(&p.taken) {
			nodes = append(nodes, p.node)
		}
	}
	return nodes
}

// secure returns the object that the response may have for a key, given the merge of its objects.
// If too few replicas have that merge, it is added to the repair. The result is false if the
// repair has failed before, and the replicas have no common state.
func (s *scanOp) secure(e *env.Env, key []byte, merged version.Object) (version.Object, bool) {
	// The leader of a partition repairs its linearizable keys.
	policy := e.Config.Policy(key)
	if policy != version.KeepSiblings && policy != version.LastWriterWins {
		return merged, true
	}

	level, _ := s.repairLevel(e)
	digest := merged.Digest()
	holders := s.nodesWhose(make([]ring.NodeID, 0, 4),
		func(o *version.Object) bool { return o.Digest() == digest })
	switch {
	case areQuorum(e, s.op.Part, level, holders):
		return merged, true
	case s.isLastTry:
		return s.commonState(e, policy, level)
	}

	entry := replica.Entry{Key: bytes.Clone(key), Object: merged.AppendTo(nil)}
	s.addRepair(e, level, entry, holders)
	return merged, true
}

// commonState returns the latest state of the current key that needs no repair. Suppose that most
// owners have refused a write because their disks are full. They refuse its repair too, and a
// listing that failed for this reason would keep the user from deleting data.
//
// The result consists of the objects that a quorum has or has replaced, so it cannot go back. It is
// valid if it includes all that some quorum has, because it then lacks no acknowledged write.
func (s *scanOp) commonState(e *env.Env, policy version.Policy,
	level ring.Level) (common version.Object, isValid bool) {
	includes := func(a, b *version.Object) bool {
		both := version.Merge(*a, *b, policy)
		return both.Digest() == a.Digest()
	}
	for i := range s.pages {
		candidate := &s.pages[i].taken
		ahead := s.nodesWhose(nil, func(o *version.Object) bool { return includes(o, candidate) })
		if areQuorum(e, s.op.Part, level, ahead) {
			common = version.Merge(common, *candidate, policy)
		}
	}
	behind := s.nodesWhose(nil, func(o *version.Object) bool { return includes(&common, o) })
	return common, areQuorum(e, s.op.Part, level, behind)
}

// addRepair adds an object to the last batch, or to a new one. holders are the replicas that have
// it.
func (s *scanOp) addRepair(e *env.Env, level ring.Level, entry replica.Entry,
	holders []ring.NodeID) {
	if s.repair == nil {
		s.repair = &scanRepair{deadline: s.deadline}
	}
	r, part := s.repair, s.op.Part

	size := len(entry.Key) + len(entry.Object) + replica.MaxEntryOverhead
	var b *repairBatch
	if len(r.batches) > 0 {
		b = r.batches[len(r.batches)-1]
	}
	isFull := b != nil && (len(b.entries) == maxRepairKeys || b.bytes+size > replica.PageBytes)
	if b == nil || b.part != part || isFull {
		b = &repairBatch{repair: r, part: part, epoch: e.Place.EpochOf(part), level: level,
			holders: slices.Clone(holders), offset: s.offset}
		r.batches = append(r.batches, b)
	}

	b.holders = slices.DeleteFunc(b.holders,
		func(id ring.NodeID) bool { return !slices.Contains(holders, id) })
	b.entries = append(b.entries, entry)
	b.bytes += size
	r.bytes += size
}

// start sends the batches, and calls done when all are complete or one cannot be.
func (r *scanRepair) start(e *env.Env, done func(failed *repairBatch)) {
	r.done = done
	r.id = e.NewID()
	r.queues = map[ring.NodeID]*repairQueue{}
	e.Begin(r.id, r)
	for _, b := range r.batches {
		b.id = e.NewID()
		e.Begin(b.id, b)
		b.pending = env.Pick(e.Place.Writers(b.part), func(id ring.NodeID) bool {
			return e.Reachable(id) && !slices.Contains(b.holders, id)
		})
		for _, id := range b.pending {
			if r.queues[id] == nil {
				r.queues[id] = &repairQueue{since: e.Now.Since}
			}
			r.queues[id].unsent = append(r.queues[id].unsent, b)
		}
	}

	for _, m := range e.Place.Members {
		if r.queues[m.ID] != nil {
			r.fillWindow(e, m.ID)
		}
	}
	r.Wake(e)
}

// fillWindow sends a replica its next batches, except for those that are complete already.
func (r *scanRepair) fillWindow(e *env.Env, to ring.NodeID) {
	q := r.queues[to]
	for len(q.unsent) > 0 && len(q.sent) < repairWindow {
		b := q.unsent[0]
		q.unsent = q.unsent[1:]
		if !areQuorum(e, b.part, b.level, b.holders) {
			q.sent = append(q.sent, b)
			b.send(e, to)
		}
	}
}

func (b *repairBatch) send(e *env.Env, to ring.NodeID) {
	first, others := b.entries[0], b.entries[1:]
	if to != e.Self {
		e.Counts.RepairsSent++
		e.Send(to, env.ClassRequest, &env.Message{Kind: env.MsgWrite, ID: b.id,
			Flags: env.FlagRepair, Durability: env.DurabilityOfRepair, Key: first.Key,
			Object: first.Object, Entries: others})
		return
	}

	w := &replica.Work{Kind: replica.WorkMerge, For: env.ForRepair, ID: b.id, Part: b.part,
		Key: first.Key, Object: mustDecode(first.Object), Durability: env.DurabilityOfRepair}
	for _, x := range others {
		w.Others = append(w.Others, &replica.Work{Key: x.Key, Object: mustDecode(x.Object)})
	}
	e.Do(w)
}

// WriteAcked implements writeWaiter.
func (b *repairBatch) WriteAcked(e *env.Env, from ring.NodeID, m *env.Message) {
	b.repaired(e, from, m.Ack)
}

// repaired handles the outcome of the batch on one replica.
func (b *repairBatch) repaired(e *env.Env, node ring.NodeID, ack env.Ack) {
	if !slices.Contains(b.pending, node) {
		return // a duplicate
	}
	b.pending = env.Without(b.pending, node)
	if ack == env.AckOK {
		b.holders = append(b.holders, node)
	}

	r := b.repair
	r.isStale = r.isStale || ack == env.AckStale
	q := r.queues[node]
	q.since = e.Now.Since
	q.sent = slices.DeleteFunc(q.sent, func(x *repairBatch) bool { return x == b })
	r.fillWindow(e, node)
	r.check(e)
}

// Wake is never called, because the scanRepair has the timers.
func (*repairBatch) Wake(*env.Env) {}

// Wake enforces the deadline, and gives up on the replicas that will not respond.
func (r *scanRepair) Wake(e *env.Env) {
	for _, m := range e.Place.Members {
		q := r.queues[m.ID]
		if q == nil || len(q.sent) == 0 || !e.IsResponseLost(m.ID, q.since) {
			continue
		}
		for _, b := range slices.Concat(q.sent, q.unsent) {
			b.pending = env.Without(b.pending, m.ID)
		}
		*q = repairQueue{}
	}
	e.WakeAt(r.id, min(e.Now.Since+env.CheckInterval, r.deadline))
	r.check(e)
}

// check ends the repair if all batches are complete, or if the first that is not cannot become so.
func (r *scanRepair) check(e *env.Env) {
	for ; r.complete < len(r.batches); r.complete++ {
		b := r.batches[r.complete]
		hasMoved := b.epoch != e.Place.EpochOf(b.part)
		if !hasMoved && areQuorum(e, b.part, b.level, b.holders) {
			continue
		}

		isPossible := areQuorum(e, b.part, b.level, slices.Concat(b.holders, b.pending))
		if hasMoved || !isPossible || e.Now.Since >= r.deadline {
			r.end(e, b)
		}
		return
	}
	r.end(e, nil)
}

func (r *scanRepair) end(e *env.Env, failed *repairBatch) {
	e.End(r.id)
	for _, b := range r.batches {
		e.End(b.id)
	}
	r.done(failed)
}
