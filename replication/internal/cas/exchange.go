package cas

import "kvd/replication/ring"

// exchange is one Learn or Accept, together with its responses. It serves the committer
// (committer.go), the part of a Leader that executes transactions on several keys.
//
// It reuses activeKey (leaderkey.go), which runs Paxos for a single key, to send the message and to
// count the responses. That type supplies the fields used here, and the states unknown, learning,
// known and accepting. Unlike an ordinary activeKey, an exchange has no client requests and is not
// in Leader.keys. Its methods return an exchangeResult instead, on which the committer acts.
type exchange struct{ activeKey }

// exchangeResult says whether a call has ended an exchange, and how.
type exchangeResult uint8

const (
	undecided exchangeResult = iota // the call has not ended an exchange
	learned                         // a quorum has responded; x.rec is the latest record
	chosen                          // a quorum has accepted the proposed record, x.next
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
	x.propose(l, rec, nil) // nil: no client requests wait for it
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
