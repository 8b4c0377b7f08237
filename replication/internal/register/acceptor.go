package register

import "kvd/replication/internal/invariants"

// Record is the durable state of a Paxos acceptor (a voter) for one register. The zero Record has
// promised and accepted nothing.
type Record struct {
	Promised Ballot // lower ballots are rejected
	Accepted Ballot // ballot in which Value was accepted
	Value    Value
}

// Vote processes a request as the acceptor self, and returns the new record and the response. ok is
// false if the acceptor must not respond.
//
// Unless the response is [Refused] or [Open], next must be durable before the response is sent, or
// a crash could revoke a promise or a vote that the proposer has counted. This also holds for a
// duplicate request that changes nothing, because the first write may not have been synced yet.
func (r Record) Vote(self Voter, m *Message) (next Record, resp Message, ok bool) {
	if invariants.Enabled {
		defer r.assertVote(&next, &resp)
	}
	if !r.isAddressee(self, m) {
		return r, Message{}, false
	}

	resp = Message{Key: m.Key, Ballot: m.Ballot, Voter: self}
	switch {
	case m.Kind == Query:
		resp.Kind = Open // as far as this acceptor knows, bootstrap has not finished
	case m.Ballot.compare(r.Promised) < 0:
		resp.Kind = Refused
		resp.Last = r.Promised
	case m.Kind == Prepare:
		resp.Kind = Promised
		resp.Last = r.Accepted
		resp.Value = r.Value
		r.Promised = m.Ballot
	default: // Accept
		resp.Kind = Accepted
		r = Record{Promised: m.Ballot, Accepted: m.Ballot, Value: m.Value}
	}

	return r, resp, true
}

// isAddressee reports whether the acceptor self may respond to m. A request must name both its node
// and its disk, so that an erased disk cannot vote in place of the disk whose promises it has lost.
//
// During bootstrap the disk IDs are unknown. A Prepare without a disk ID is valid for any disk that
// holds a value, which excludes a disk that was erased later. An acceptor that knows that bootstrap
// has finished does not respond to Query.
func (r Record) isAddressee(self Voter, m *Message) bool {
	switch {
	case m.Kind == Query:
		return m.Voter.Node == self.Node && !r.Value.isAfterBootstrap()
	case m.Kind == Prepare && m.Voter.Disk == 0:
		return m.Voter.Node == self.Node && len(r.Value.Voters) > 0
	}
	return (m.Kind == Prepare || m.Kind == Accept) && m.Voter == self
}
