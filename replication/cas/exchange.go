package cas

import "kvd/replication/ring"

// exchange is a Learn or an Accept that the committer has sent. It counts responses like an
// activeKey, but has no requests and is not in Leader.keys.
type exchange struct{ activeKey }

type exchangeResult uint8

const (
	undecided exchangeResult = iota
	learned                  // a quorum has responded to the Learn; rec is the latest record
	chosen                   // a quorum has accepted next
	failed                   // no quorum is possible
)

func (b *exchange) isOutstanding() bool { return b.state == learning || b.state == accepting }

// proposeNew proposes rec at a new position, in place of any outstanding proposal. A record without
// a version gets that position as its version.
func (b *exchange) proposeNew(l *Leader, rec Record) {
	rec.At = l.nextAt()
	l.sequence++
	if rec.Version == 0 {
		rec.Version = rec.At
	}
	b.propose(l, rec, nil)
}

// receive counts a response.
func (b *exchange) receive(l *Leader, from ring.NodeID, m *Message) exchangeResult {
	switch {
	case m.ID != b.id || !b.isOutstanding():
	case m.Verdict != Done:
		if b.handleRejection(l, from, m) {
			b.state = unknown
			return failed
		}
	case m.Kind == Learned && b.state == learning:
		b.handleLearned(l, from, m)
		if l.IsQuorum(b.responded) {
			b.state = known
			return learned
		}
	case m.Kind == Accepted && b.state == accepting:
		b.responded = appendUnique(b.responded, from)
		if l.IsQuorum(b.responded) {
			b.state = known
			return chosen
		}
	}

	return undecided
}

// resend is the part of [Leader.Again] for one ballot.
func (b *exchange) resend(l *Leader) exchangeResult {
	switch {
	case !b.isOutstanding(), b.retryWithReserve(l):
	case b.quorumImpossible(l):
		b.state = unknown
		return failed
	case b.justSent:
		b.justSent = false
	default:
		b.resent = true
		b.sendRequest(l)
	}
	return undecided
}
