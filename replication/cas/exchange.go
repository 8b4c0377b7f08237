package cas

import "kvd/replication/ring"

// exchange is a Learn or an Accept that the committer has sent, together with its responses. It
// counts them like an activeKey, but has no requests and is not in Leader.keys. Its methods return
// a result instead, on which the committer acts.
type exchange struct{ activeKey }

type exchangeResult uint8

const (
	undecided exchangeResult = iota // the call has not ended an exchange
	learned                         // a quorum has responded to the Learn; rec is the latest record
	chosen                          // a quorum has accepted next
	failed                          // no quorum is possible
)

// proposeNew proposes rec at a new position, in place of any outstanding proposal. A record without
// a version gets that position as its version.
func (x *exchange) proposeNew(l *Leader, rec Record) {
	rec.At = l.nextAt()
	l.sequence++
	if rec.Version == 0 {
		rec.Version = rec.At
	}
	x.propose(l, rec, nil)
}

// receive counts a response.
func (x *exchange) receive(l *Leader, from ring.NodeID, m *Message) exchangeResult {
	if m.ID != x.id || !x.isOutstanding() {
		return undecided // a late response to an exchange that has ended or was replaced
	}

	switch {
	case m.Verdict != Done:
		if hasFailed := x.handleRejection(l, from, m); hasFailed {
			x.state = unknown
			return failed
		}
	case m.Kind == Learned && x.state == learning:
		x.handleLearned(l, from, m)
		if l.IsQuorum(x.responded) {
			x.state = known
			return learned
		}
	case m.Kind == Accepted && x.state == accepting:
		x.responded = appendUnique(x.responded, from)
		if l.IsQuorum(x.responded) {
			x.state = known
			return chosen
		}
	}
	return undecided
}

// resend is the part of [Leader.Resend] for one exchange.
func (x *exchange) resend(l *Leader) exchangeResult {
	if !x.isOutstanding() {
		return undecided
	}
	if hasFailed := x.resendIfDue(l); hasFailed {
		x.state = unknown
		return failed
	}
	return undecided
}
