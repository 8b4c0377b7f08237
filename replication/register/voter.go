package register

// Record is what a voter keeps of a register. The zero Record has promised and accepted nothing.
type Record struct {
	Promised Ballot // nothing of an earlier ballot is accepted
	Accepted Ballot // of Value
	Value    Value
}

// Vote is the answer of a voter to a message, if it is to give one, and its record afterwards. That
// has to be durable before the answer is sent, also when the message came before and changes
// nothing, unless the answer is [Refused] or [Open].
func (r Record) Vote(self Voter, m *Message) (next Record, resp Message, ok bool) {
	if !r.isAddressee(self, m) {
		return r, Message{}, false
	}
	resp = Message{Key: m.Key, Ballot: m.Ballot, Voter: self}
	switch {
	case m.Kind == Ask:
		resp.Kind = Open
	case m.Ballot.Compare(r.Promised) < 0:
		resp.Kind, resp.Last = Refused, r.Promised
	case m.Kind == Prepare:
		resp.Kind, resp.Last, resp.Value = Promised, r.Accepted, r.Value
		r.Promised = m.Ballot
	default:
		resp.Kind = Accepted
		r = Record{Promised: m.Ballot, Accepted: m.Ballot, Value: m.Value}
	}
	return r, resp, true
}

// isAddressee reports whether a message is for this node and this disk. Any disk will do while a
// cluster is founded, if the node takes part in that: a disk that was emptied later does not. Who
// has accepted a value of after the founding is silent when asked for that.
func (r Record) isAddressee(self Voter, m *Message) bool {
	switch {
	case m.Kind == Ask:
		return m.Voter.Node == self.Node && !r.Value.isAfterBootstrap()
	case m.Kind == Prepare && m.Voter.Disk == 0:
		return m.Voter.Node == self.Node && len(r.Value.Voters) > 0
	}
	return (m.Kind == Prepare || m.Kind == Accept) && m.Voter == self
}
