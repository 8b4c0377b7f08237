package cas

import (
	"fmt"
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/wire"
)

// remover executes the evictions and flushes of a [Leader], one at a time. An eviction removes the
// unused keys of a cache bucket and spares the others, the survivors; see eviction.go. A flush,
// such as FLUSHDB, removes all keys with a prefix. Both work by raising a floor: a position in the
// partition's order of proposals (see [At]), at or below which the records of those keys count as
// deleted. Package floor describes the protocol.
//
// The floors are stored in the commit record, the one Paxos record per partition that also makes
// transactions atomic. The committer (l.commits; see committer.go) proposes it, and the remover
// asks for a proposal with requestRecord. A floor takes two commit records. The first chooses it.
// The second announces that it was chosen, because only then may replicas delete what it covers.
//
// A removal passes through the values of removalPhase in order. A flush has no survivors, and skips
// preparing. An eviction that uses tombstones instead of a floor is complete after preparing.
//
// As in the committer, events only record what has happened, and advance takes the steps.
type remover struct {
	floors floor.Set  // the last floors known to be chosen; current once a round serves requests
	queue  []*Request // the first is in progress, unless the phase is idle
	removal
}

// removal is the state of the request in progress.
type removal struct {
	phase    removalPhase
	eviction eviction
	proposed floor.Set        // the floors of the commit record in the phase raising
	blocked  []blockedRequest // requests that have arrived while draining or raising
	ticks    int              // calls of Leader.Resend while draining
	err      error            // why the removal cannot continue
}

type removalPhase uint8

const (
	idle       removalPhase = iota
	preparing               // the eviction proposes survivors or tombstones
	draining                // new requests are blocked, and earlier ones are being completed
	raising                 // a commit record with the proposed floors is outstanding
	raised                  // that record has been chosen
	announcing              // a commit record that tells the replicas so is outstanding
	announced               // nothing remains to be done
)

// blockedRequest holds the arguments of a call of Leader.Add.
type blockedRequest struct {
	name    []byte
	request *Request
}

// maxDrainTicks limits how long one key that makes no progress can block the other keys.
const maxDrainTicks = 5

var errUnsettled = fmt.Errorf("%w: earlier writes of the partition have not been completed",
	wire.ErrOverloaded)

// add queues a removal, or a request that must wait for one, and reports whether it has done so.
func (m *remover) add(l *Leader, name []byte, r *Request) bool {
	var step *wire.Step
	if r.Txn != nil {
		step = r.Txn.Step
	}

	switch {
	case r.Removal != nil:
		m.queue = append(m.queue, r)
		l.commits.isDirty = true // restarts the recovery of the commit record if that has failed
	case m.phase == draining && step != nil && !step.Locks():
		return false // the removal waits for the intents, which these steps end
	case m.phase == draining && step != nil && !step.MayWait:
		l.fail(r, wire.ErrLocked) // one of those intents may in turn wait for its locks
	case m.phase == draining || m.phase == raising:
		m.blocked = append(m.blocked, blockedRequest{name, r})
	default:
		return false
	}
	return true
}

// advance takes all steps that are possible. Each of them may end the round.
func (m *remover) advance(l *Leader, now int64) {
	for len(m.queue) > 0 && l.IsLeading && !l.commits.isRecovering {
		if hasProgressed := m.step(l, now); !hasProgressed {
			return
		}
		l.commits.advance(l, now)
	}
}

// step takes the next step of the first removal, and reports whether it has made progress.
func (m *remover) step(l *Leader, now int64) bool {
	r := m.queue[0]
	isWithdrawn := r.IsCanceled && m.phase < raising // a proposed floor cannot be withdrawn

	switch {
	case m.phase == raising && m.err != nil:
		// A minority may have stored the floor, and the next leader may still find it. This leader
		// cannot tell whether the keys are removed, so it must not serve them.
		l.End()
	case m.phase == announced || m.err != nil || isWithdrawn:
		m.finish(l, now)
	case m.phase == idle:
		m.begin(l, r.Removal)
	case m.phase == preparing:
		return m.prepare(l, now)
	case m.phase == draining:
		return m.drain(l, r)
	case m.phase == raised:
		if invariants.Enabled {
			invariants.Assert(len(l.cache) == 0, "no cached record outlives a new floor")
		}
		m.phase = announcing
		l.commits.requestRecord()
		m.unblock(l, now)
	default:
		return false
	}

	return true
}

// begin selects the first phase of a removal.
func (m *remover) begin(l *Leader, r *floor.Removal) {
	mayRaise := !r.NeedsTombstones && m.floors.CanRaise(r.Scope)
	switch {
	case r.IsFlush && !mayRaise:
		m.err = floor.ErrUnsupported
	case r.IsFlush:
		m.phase = draining
	case m.floors.Includes(r.Floor):
		m.phase = announced // an earlier floor has removed these records already
	case mayRaise && l.store.isAbandoned:
		// The leader has lost track of which proposals have failed. Only the floor of a later round
		// covers all of them.
		l.End()
	default:
		m.phase = preparing
		m.eviction = eviction{request: r, usesFloor: mayRaise}
	}
}

// prepare advances the eviction, and reports whether it has made progress.
func (m *remover) prepare(l *Leader, now int64) bool {
	switch e := &m.eviction; {
	case e.err != nil:
		m.err = e.err
	case !e.isDone:
		return e.step(l, now)
	case e.usesFloor:
		m.phase = draining
	default:
		m.phase = announced
	}
	return true
}

// drain proposes the floor as soon as nothing else is in progress, and reports whether it has made
// progress.
func (m *remover) drain(l *Leader, r *Request) bool {
	// In two cases, a commit record without the new floor must come first:
	//
	//   - None has been chosen in this round. The first record of a partition must have no floor,
	//     just as it must have no writes; see committer.step.
	//   - Transactions still hold keys that only another record can release (isClearable). The
	//     committer would stay busy until then.
	c := &l.commits
	needsRecord := !c.isRecordChosen || c.isClearable()
	switch {
	case c.isRecordDue || c.record.isOutstanding():
		return false
	case needsRecord:
		c.requestRecord()
		return true
	case c.isBusy() || len(l.keys) > 0:
		return false
	}

	// A flush covers every position that has been used. An eviction uses the floor of its survey,
	// the listing of the records from which it has chosen the survivors.
	next := floor.Floor{Scope: r.Removal.Scope, At: uint64(l.lastAt())}
	next.Removed = next.At // a flush spares nothing, so it may remove a record at any of them
	if !next.IsFlush {
		if l.store.hasFailedIn(&next.Scope) {
			// A failed proposal may be on a minority and above the floor, from where it could bring
			// a value back. This eviction therefore fails. The next one proposes that key again,
			// which supersedes the failed proposal.
			m.err = errUnsettled
			return true
		}
		next = m.eviction.survey.Floor
	}

	m.phase = raising
	m.proposed = m.floors.With(next)
	r.IsProposed = true
	c.requestRecord()
	return true
}

// commitValue returns the value of a commit record with the given encoded writes.
func (m *remover) commitValue(writes []byte) []byte {
	floors := &m.floors
	if m.phase == raising {
		floors = &m.proposed
	}
	if len(floors.Floors) == 0 {
		return writes
	}
	return append(floors.AppendTo(nil), writes...)
}

// adopt puts floors into effect whose commit record has been chosen.
func (m *remover) adopt(floors floor.Set) {
	m.floors = floors
	m.floors.IsChosen = true
}

// committed is called when a commit record has been chosen.
func (m *remover) committed(l *Leader) {
	switch m.phase {
	case raising:
		m.phase = raised
		m.adopt(m.proposed)
		l.clearCache() // the floor may cover cached records
	case announcing:
		m.phase = announced
	}
}

// commitFailed is called when a commit record has found no quorum.
func (m *remover) commitFailed(why error) {
	if m.phase >= draining {
		m.err = why
	}
}

// finish completes the first request. Once its floor is chosen, it has succeeded.
func (m *remover) finish(l *Leader, now int64) {
	r := m.queue[0]
	m.queue = slices.Delete(m.queue, 0, 1)
	if m.phase >= raised {
		l.Done = append(l.Done, r)
	} else {
		l.fail(r, m.err)
	}
	m.reset(l, now)
}

// reset returns to the phase idle.
func (m *remover) reset(l *Leader, now int64) {
	m.eviction.cancel()
	m.removal = removal{blocked: m.blocked}
	m.unblock(l, now)
}

// unblock queues the requests that the removal has blocked.
func (m *remover) unblock(l *Leader, now int64) {
	blocked := m.blocked
	m.blocked = nil
	for _, b := range blocked {
		l.enqueue(b.name, b.request, now)
		l.commits.advance(l, now)
	}
}

// endRound leaves the first request queued for the next round, unless its floor has been proposed.
func (m *remover) endRound(l *Leader) {
	if m.phase >= raising {
		m.finish(l, l.commits.now)
	} else {
		m.reset(l, l.commits.now)
	}
}

// takeWaiting removes and returns the removals that have not begun.
func (m *remover) takeWaiting() (waiting []*Request) {
	if m.phase == idle {
		waiting = m.queue
		m.queue = nil
	}
	return waiting
}

// tick is the remover's part of [Leader.Resend].
func (m *remover) tick() {
	switch m.phase {
	case idle:
		m.queue = slices.DeleteFunc(m.queue, func(r *Request) bool { return r.IsCanceled })
	case preparing:
		m.eviction.compareID = 0 // the Compare may have been lost, so allow another
	case draining:
		m.ticks++
		if m.ticks > maxDrainTicks {
			m.err = errUnsettled
		}
	}
	m.blocked = slices.DeleteFunc(m.blocked,
		func(b blockedRequest) bool { return b.request.IsCanceled })
}
