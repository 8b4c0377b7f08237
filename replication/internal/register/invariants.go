package register

import (
	"bytes"
	"slices"

	"kvd/replication/internal/invariants"
)

// assertVote checks the step of an acceptor from r to next, in which it has made the response resp.
func (r Record) assertVote(next *Record, resp *Message) {
	invariants.Assert(next.Promised.compare(r.Promised) >= 0, "a voter's promise never decreases")

	wasCorrupt := r.Accepted.compare(r.Promised) > 0
	invariants.Assert(wasCorrupt || next.Accepted.compare(next.Promised) <= 0,
		"the accepted ballot is at most the promised one")

	isSameVote := next.Accepted == r.Accepted && isSameValue(&next.Value, &r.Value)
	switch resp.Kind {
	case Promised:
		invariants.Assert(next.Promised == resp.Ballot, "a voter stores the promise that it gives")
		isReported := resp.Last == r.Accepted && isSameValue(&resp.Value, &r.Value)
		invariants.Assert(isSameVote && isReported, "a promise reports the last vote, and keeps it")
	case Accepted:
		invariants.Assert(next.Accepted == resp.Ballot, "a voter stores the vote that it casts")
	default:
		invariants.Assert(isSameVote && next.Promised == r.Promised,
			"a response that is sent without a sync changes nothing")
	}
}

// checkInvariants checks the state of a proposal between two calls.
func (p *Proposal) checkInvariants() {
	invariants.Assert(!p.isDone || (p.isDecided && len(p.known.Before) == 0),
		"a proposal ends only when its change is decided and no change of voters is unfinished")
	invariants.Assert(!p.isDecided || p.chosenAt != Ballot{},
		"a change is decided only by a chosen value, even if it is rejected")
	invariants.Assert(p.expected == Promised || p.newVoters == nil,
		"nothing is proposed while the new voters lack a quorum")
}

// assertNewRound checks that a round follows the given one. Only a corrupt ballot can exhaust the
// rounds, which then wrap around.
func (p *Proposal) assertNewRound(previous uint64) {
	invariants.Assert(p.ballot.Round > previous || p.ballot.Round == 0,
		"the ballots of a proposal increase")
}

// assertProposable checks that p.next may follow p.found, given the promises of this round.
func (p *Proposal) assertProposable() {
	found, next := &p.found, &p.next
	invariants.Assert(hasMajorities(found, p.responded),
		"a value is proposed only with promises from a majority of the voters of the found value")
	invariants.Assert(next.Version == found.Version+1 || isSameValue(next, found),
		"a new value has the next version")

	if !slices.Equal(next.Made, found.Made) {
		isOwn := func(b Ballot) bool {
			return b.Node == p.ballot.Node && b.Proposal == p.ballot.Proposal
		}
		invariants.Assert(!slices.ContainsFunc(found.Made, isOwn),
			"a change is applied at most once")
	}

	wasSeenChosen := p.chosenAt != Ballot{} && p.chosenAt == p.foundAt
	switch {
	case isBootstrap(found.Voters):
		invariants.Assert(countResponses(found.Voters, p.responded) == len(found.Voters),
			"bootstrap needs the promises of all nodes")
	case !slices.Equal(next.Voters, found.Voters):
		invariants.Assert(wasSeenChosen, "the voters change only on a value that was seen chosen")
		invariants.Assert(slices.Equal(next.Before, found.Voters),
			"a change of voters keeps the previous ones")
		invariants.Assert(hasMajorities(next, p.responded),
			"a majority of the new voters has promised before they are proposed")
	case !slices.Equal(next.Before, found.Before):
		invariants.Assert(wasSeenChosen,
			"the previous voters are dropped only from a value that was seen chosen")
	}
}

// assertChosen checks the votes for p.next.
func (p *Proposal) assertChosen() {
	invariants.Assert(hasMajorities(&p.found, p.responded) && hasMajorities(&p.next, p.responded),
		"a value is chosen only by majorities of its own voters and those of its predecessor")
}

// hasMajorities and countResponses restate the rule of quorums, so that a mistake in isQuorum or
// quorumLists cannot hide itself.
func hasMajorities(v *Value, responded []Voter) bool {
	hasMajority := func(voters []Voter) bool {
		return len(voters) == 0 || countResponses(voters, responded) > len(voters)/2
	}
	return hasMajority(v.Voters) && hasMajority(v.Before)
}

func countResponses(voters, responded []Voter) (n int) {
	for _, v := range voters {
		if v.isOneOf(responded) {
			n++
		}
	}
	return n
}

func isSameValue(a, b *Value) bool {
	return a.Version == b.Version && bytes.Equal(a.Data, b.Data) && slices.Equal(a.Made, b.Made) &&
		slices.Equal(a.Voters, b.Voters) && slices.Equal(a.Before, b.Before)
}
