package register

import (
	"cmp"
	"slices"

	"kvd/replication/ring"
)

// Ballot orders the rounds of all proposals; no two rounds have the same. The zero Ballot is before
// all others.
type Ballot struct {
	Round    uint64
	Node     ring.NodeID // who proposes
	Proposal uint64      // which of the proposals of the node
}

// Compare is negative if b is before o, and 0 if they are the same.
func (b Ballot) Compare(o Ballot) int {
	return cmp.Or(cmp.Compare(b.Round, o.Round), cmp.Compare(b.Node, o.Node),
		cmp.Compare(b.Proposal, o.Proposal))
}

// Voter is a node with its disk. An emptied disk has another number, so it is another voter.
type Voter struct {
	Node ring.NodeID
	Disk uint64 // 0: whichever it has; only while a cluster is founded
}

// isOneOf reports whether v, or the node with any disk if v names none, is in a list.
func (v Voter) isOneOf(list []Voter) bool {
	return slices.ContainsFunc(list, func(o Voter) bool {
		return o.Node == v.Node && (o.Disk == v.Disk || v.Disk == 0)
	})
}

// Value is what a register holds. Values are never changed in place.
type Value struct {
	Turn   uint64   // counts the values: of two that were chosen, the later one has the higher turn
	Made   []Ballot // of the last changes, the latest first: so a proposal finds its own
	Voters []Voter
	Before []Voter // the voters before these, until the new ones are known to be chosen
	Data   []byte
}

// MaxMade bounds how many changes a value remembers.
const MaxMade = 8

// lastMade is the ballot of the last change; zero if there was none.
func (v *Value) lastMade() (b Ballot) {
	if len(v.Made) > 0 {
		b = v.Made[0]
	}
	return b
}

// remembersSince reports whether all changes are in Made that can have followed a value that was
// made by these: all there were, or all since one of them.
func (v *Value) remembersSince(made []Ballot) bool {
	return len(v.Made) < MaxMade ||
		slices.ContainsFunc(made, func(b Ballot) bool { return slices.Contains(v.Made, b) })
}

// Founding is the first value of a cluster, the same on all its nodes.
func Founding(nodes []ring.NodeID, data []byte) Value {
	v := Value{Turn: 1, Data: data}
	for _, id := range nodes {
		v.Voters = append(v.Voters, Voter{Node: id})
	}
	return v
}

// Recovery is the first value after most voters were lost. It fails with a [*FormatError] if the
// new ones could not decide.
func Recovery(turn uint64, voters []Voter, data []byte) (Value, error) {
	return Value{Turn: turn, Voters: voters, Data: data}, checkVoters(voters)
}

// isBootstrap reports whether the numbers of the disks are not known yet.
func isBootstrap(voters []Voter) bool { return len(voters) > 0 && voters[0].Disk == 0 }

// isAfterBootstrap reports whether the value follows one with the numbers of the disks, which is
// that of turn 2. Whoever has it knows that the founding is over.
func (v *Value) isAfterBootstrap() bool { return v.Turn > 2 }

// missing counts the voters that have not answered.
func missing(voters, responded []Voter) (n int) {
	for _, v := range voters {
		if !v.isOneOf(responded) {
			n++
		}
	}
	return n
}

// isQuorum reports whether those who have answered decide for a list of voters.
func isQuorum(voters, responded []Voter) bool {
	n := missing(voters, responded)
	return n == 0 || n*2 < len(voters) && !isBootstrap(voters)
}

// CanChange reports whether some voters are enough to have another value chosen.
func (v *Value) CanChange(available []Voter) bool {
	return isQuorum(v.Voters, available) && isQuorum(v.Before, available)
}

// MaxVoters bounds a list of voters.
const MaxVoters = 16

// validateVoters says what is wrong with a list of voters, "" if nothing is. A node that is there
// twice would count twice in a majority.
func validateVoters(voters []Voter) string {
	if len(voters) > MaxVoters {
		return "too many voters"
	}
	for i, v := range voters {
		switch {
		case v.Node == "":
			return "voter has no name"
		case (Voter{Node: v.Node}).isOneOf(voters[:i]):
			return "duplicate voter"
		case (v.Disk == 0) != isBootstrap(voters):
			return "voter has no disk ID"
		}
	}
	return ""
}
