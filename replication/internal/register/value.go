package register

import (
	"cmp"
	"slices"

	"kvd/replication/ring"
)

// Ballot is a Paxos ballot. Ballots are totally ordered, and each round of each proposal has a
// different one. The zero Ballot is lower than all others.
type Ballot struct {
	Round    uint64
	Node     ring.NodeID // the proposer
	Proposal uint64      // distinguishes the proposals of Node
}

// compare returns -1, 0 or +1 if b is lower than, equal to or higher than o.
func (b Ballot) compare(o Ballot) int {
	return cmp.Or(cmp.Compare(b.Round, o.Round), cmp.Compare(b.Node, o.Node),
		cmp.Compare(b.Proposal, o.Proposal))
}

// Voter identifies a Paxos acceptor by its node and its disk. An erased disk gets a new ID and is a
// different voter, because it has lost the promises of the old disk.
type Voter struct {
	Node ring.NodeID
	Disk uint64 // 0 matches any disk, and is valid only during bootstrap
}

// isOneOf reports whether list contains v. If v has no disk ID, any disk of its node matches.
func (v Voter) isOneOf(list []Voter) bool {
	return slices.ContainsFunc(list, func(o Voter) bool {
		return o.Node == v.Node && (o.Disk == v.Disk || v.Disk == 0)
	})
}

// Value is the content of a register: the caller's Data, and the voters that must accept the next
// change. Values are immutable.
type Value struct {
	Version uint64   // of two chosen values, the later one has the higher version
	Made    []Ballot // ballots of the latest changes, newest first; prevents applying one twice
	Voters  []Voter
	Before  []Voter // the previous voters, until the change to Voters is known to be chosen
	Data    []byte
}

// maxMade is the maximum length of Value.Made.
const maxMade = 8

// lastMade returns the ballot of the last change, or the zero Ballot if there was none.
func (v *Value) lastMade() (b Ballot) {
	if len(v.Made) > 0 {
		b = v.Made[0]
	}
	return b
}

// remembersSince reports whether v.Made lists every change since an earlier value, whose Made is
// the argument. That holds if v.Made has never been truncated, or if the two lists still overlap.
func (v *Value) remembersSince(earlier []Ballot) bool {
	return len(v.Made) < maxMade ||
		slices.ContainsFunc(earlier, func(b Ballot) bool { return slices.Contains(v.Made, b) })
}

// BootstrapValue returns the bootstrap value of a cluster, which must be the same on all its nodes.
func BootstrapValue(nodes []ring.NodeID, data []byte) Value {
	v := Value{Version: 1, Data: data}
	for _, id := range nodes {
		v.Voters = append(v.Voters, Voter{Node: id})
	}
	return v
}

// Recovery returns the first value of a new register, after a majority of the voters was lost. It
// returns a *formatError if voters is not a valid list of voters with disk IDs.
func Recovery(turn uint64, voters []Voter, data []byte) (Value, error) {
	return Value{Version: turn, Voters: voters, Data: data}, checkVoters(voters)
}

// isBootstrap reports whether voters is a bootstrap list, which has no disk IDs yet.
func isBootstrap(voters []Voter) bool { return len(voters) > 0 && voters[0].Disk == 0 }

// isAfterBootstrap reports whether v proves that bootstrap has finished. Version 1 is the bootstrap
// value and version 2 adds the disk IDs, so any later value has a predecessor that contains them.
func (v *Value) isAfterBootstrap() bool { return v.Version > 2 }

// missing returns the number of voters that have not responded.
func missing(voters, responded []Voter) (n int) {
	for _, v := range voters {
		if !v.isOneOf(responded) {
			n++
		}
	}
	return n
}

// isQuorum reports whether responded contains a majority of voters, or all of them if voters is a
// bootstrap list. An empty list is always satisfied.
func isQuorum(voters, responded []Voter) bool {
	n := missing(voters, responded)
	return n == 0 || (n*2 < len(voters) && !isBootstrap(voters))
}

// CanChange reports whether the available voters are a quorum that can choose a successor of v.
func (v *Value) CanChange(available []Voter) bool {
	return isQuorum(v.Voters, available) && isQuorum(v.Before, available)
}

// maxVoters is the maximum length of a list of voters.
const maxVoters = 16

// validateVoters returns the reason why a list of voters is invalid, or "" if it is valid. A node
// must not appear twice, because it would count twice toward a majority.
func validateVoters(voters []Voter) string {
	if len(voters) > maxVoters {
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
