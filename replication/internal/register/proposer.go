package register

import (
	"errors"
	"slices"
	"time"

	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
)

// ErrInDoubt means that the outcome is unknown: the change may have been applied, or may still be.
var ErrInDoubt = errors.New("outcome unknown: the topology change may or may not have been applied")

// Proposal is the Paxos proposer for one change of a register. In each round, phase 1 is the
// Prepare and phase 2 the Accept, which applies the change to the reported value with the highest
// ballot. A change of voters takes up to four rounds.
//
// The caller sends the messages that [Proposal.Next] and [Proposal.Receive] return. Messages can be
// lost and proposers can preempt each other, so the caller calls Next again after each
// [Proposal.Pause], until [Proposal.IsDone] returns true or its deadline passes.
type Proposal struct {
	key    string
	change Change
	ballot Ballot // ballot of the current round
	known  Value  // the last value known to be chosen

	// State of the current round.
	expected  Kind    // Promised in phase 1, Accepted in phase 2
	found     Value   // value with the highest ballot among the promises; initially known
	foundAt   Ballot  // ballot in which found was accepted
	next      Value   // value proposed in phase 2
	responded []Voter // acceptors that have responded in this phase
	contacted []Voter // acceptors that were sent the request of this phase
	// newVoters holds the voters after the change while less than a quorum of them has promised.
	// The change waits for that quorum: if it installed voters whose disks are lost, the register
	// could never change again.
	newVoters []Voter

	highestRound uint64 // highest round seen so far
	attempts     int    // calls of Next since a value was last chosen, for the backoff
	isRetry      bool   // this round is an immediate retry after a refusal
	chosenAt     Ballot // ballot of the last value that this proposal saw chosen
	outcome
}

// NewProposal returns a proposal of the change c. number must differ from that of every other
// proposal of the node, past or present, which makes its ballots unique. known is the last value
// that the node knows to be chosen, or the bootstrap value.
func NewProposal(key string, node ring.NodeID, number uint64, known Value, c Change) *Proposal {
	return &Proposal{key: key, change: c, known: known, highestRound: known.lastMade().Round,
		ballot: Ballot{Node: node, Proposal: number}}
}

// Next starts a new round and returns its Prepare messages, or nil if the proposal is done.
func (p *Proposal) Next() []Message {
	if p.isDone {
		return nil
	}
	p.attempts++
	p.isRetry = false
	return p.startRound()
}

func (p *Proposal) startRound() []Message {
	if invariants.Enabled {
		defer p.assertNewRound(p.ballot.Round)
	}
	p.highestRound = max(p.highestRound, p.ballot.Round) + 1
	p.ballot.Round = p.highestRound
	p.found = p.known
	p.foundAt = Ballot{}
	p.newVoters = nil
	return p.startPhase(Promised)
}

// Pause returns how long to wait before the next call of Next: initially 50 to 200 ms, doubling
// with each attempt up to a maximum of 1.6 s. jitter is a random number from 0 to 1, which keeps
// competing proposers from preempting each other indefinitely.
func (p *Proposal) Pause(jitter float64) time.Duration {
	const minPause, maxPause = 50 * time.Millisecond, 200 * time.Millisecond
	pause := minPause + time.Duration(jitter*float64(maxPause-minPause))
	return pause << min(max(p.attempts, 1)-1, 3)
}

// Receive processes a response from an acceptor and returns the messages to send next.
func (p *Proposal) Receive(m *Message) []Message {
	if invariants.Enabled {
		defer p.checkInvariants()
	}

	if m.Kind == Refused {
		p.highestRound = max(p.highestRound, m.Last.Round)
		isCurrentPrepare := m.Ballot == p.ballot && p.expected == Promised
		if isCurrentPrepare && !p.isDone && !p.isRetry {
			// Other proposers have raised the ballot during the pause. Retry once immediately,
			// because they would raise it again during another pause.
			p.isRetry = true
			return p.startRound()
		}
	}

	if p.isDone || m.Ballot != p.ballot || m.Kind != p.expected {
		return nil // stale response
	}

	if !m.Voter.isOneOf(p.responded) {
		p.responded = append(p.responded, m.Voter)
	}
	if m.Kind == Promised && m.Last.compare(p.foundAt) > 0 {
		p.found = m.Value
		p.foundAt = m.Last
	}

	if !p.hasQuorum() {
		return p.pendingRequests() // the found value may name additional voters
	}
	if m.Kind == Accepted {
		p.handleChosen()
		return p.Next() // nil if the proposal is done
	}

	// Phase 1 has its quorum, unless the change turns out to name new voters that must promise too.
	// In that case choose (choose.go) sets p.newVoters.
	p.newVoters = nil
	p.next = p.choose()
	if p.newVoters != nil {
		return p.pendingRequests()
	}
	if invariants.Enabled {
		p.assertProposable()
	}
	return p.startPhase(Accepted)
}

// quorumLists returns the voter lists that must each supply a majority in the current phase. A
// Value has two lists: its Voters and, while a change of voters is unfinished, the previous ones in
// Before. Phase 1 needs the lists of the known and the found value, and phase 2 those of the found
// and the proposed value. This joint quorum intersects the quorums of proposers on either side of a
// change of voters.
//
// The bootstrap list is the initial list of voters, which has no disk IDs yet and requires all of
// its voters. It is omitted once the found value shows that bootstrap has finished. One of those
// voters may have lost its disk since, and would block the proposal forever.
func (p *Proposal) quorumLists() (all [][]Voter) {
	all = append(all, p.found.Voters, p.found.Before)
	if p.expected == Promised {
		all = append(all, p.newVoters)
		if isBootstrap(p.known.Voters) && p.found.isAfterBootstrap() {
			return all
		}
		return append(all, p.known.Voters, p.known.Before)
	}
	return append(all, p.next.Voters, p.next.Before)
}

// hasQuorum reports whether a majority of each list has responded. A bootstrap list requires
// responses from all of its voters.
func (p *Proposal) hasQuorum() bool {
	for _, list := range p.quorumLists() {
		if !isQuorum(list, p.responded) {
			return false
		}
	}
	return true
}

// startPhase starts phase 1 if expected is Promised, or phase 2 if it is Accepted, and returns the
// requests of that phase.
func (p *Proposal) startPhase(expected Kind) []Message {
	p.expected = expected
	p.responded = nil
	p.contacted = nil
	return p.pendingRequests()
}

// pendingRequests returns the request of the current phase for each voter that has not been sent
// it, and marks those voters as contacted.
func (p *Proposal) pendingRequests() (out []Message) {
	m := Message{Kind: Prepare, Key: p.key, Ballot: p.ballot}
	if p.expected == Accepted {
		m.Kind = Accept
		m.Value = p.next
	}

	for _, v := range slices.Concat(p.quorumLists()...) {
		if v.isOneOf(p.contacted) || (m.Kind == Accept && v.Disk == 0) {
			continue // a voter without a disk ID appears in p.next with its disk ID
		}
		p.contacted = append(p.contacted, v)
		m.Voter = v
		out = append(out, m)
	}
	return out
}
