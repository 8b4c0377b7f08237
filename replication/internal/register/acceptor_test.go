package register

import (
	"testing"

	"kvd/replication/ring"
)

// An acceptor responds only to messages that are addressed to it.
func TestVote(t *testing.T) {
	self, other := Voter{"a", 1}, Voter{"a", 2}
	initial := Record{Value: BootstrapValue([]ring.NodeID{"a"}, nil)}
	for _, c := range []struct {
		record Record
		kind   Kind
		to     Voter
		want   bool
	}{
		{Record{}, Prepare, self, true},
		{Record{}, Accept, self, true},
		{Record{}, Prepare, other, false},
		{Record{}, Accept, other, false},
		{Record{}, Prepare, Voter{"b", 1}, false},
		{Record{}, Prepare, Voter{"a", 0}, false},
		{initial, Prepare, Voter{"a", 0}, true},
		{initial, Prepare, Voter{"b", 0}, false},
		{initial, Accept, Voter{"a", 0}, false},
		{Record{}, Promised, self, false},
		{Record{}, Query, Voter{"a", 0}, true},
		{Record{}, Query, Voter{"b", 0}, false},
		{Record{Value: Value{Version: 2}}, Query, Voter{"a", 0}, true},
		{Record{Value: Value{Version: 3}}, Query, Voter{"a", 0}, false},
	} {
		m := Message{Kind: c.kind, Ballot: Ballot{1, "b", 1}, Voter: c.to}
		next, response, ok := c.record.Vote(self, &m)
		isPromise := ok && c.kind != Query
		if ok != c.want || ok && response.Voter != self || isPromise != (next.Promised == m.Ballot) {
			t.Errorf("%+v: %+v, %+v, %v", c, next, response, ok)
		}
	}
}
