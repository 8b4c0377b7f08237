package register

import (
	"errors"
	"slices"
	"time"

	"kvd/replication/ring"
)

// ErrInDoubt says that a change may have been made, or may yet be, and that it is not known.
var ErrInDoubt = errors.New("outcome unknown: the topology change may or may not have been applied")

// ErrNoMajority means that too few voters responded. The change was not made, and never will be.
// The CLI, including released versions, matches the last four words of the message.
var ErrNoMajority = errors.New("nothing was changed: too few voters answer") // wire value

// Proposal is a change of a register on its way. In each round it first asks voters to promise that
// they accept nothing of an earlier ballot, and learns what they have accepted last. Then it asks
// them to accept what the change makes of that. A change of voters takes up to four rounds.
//
// Send what Next and Answer return. Call Next again after each Pause, until IsDone or a deadline:
// messages may be lost, and two proposals may be in each other's way.
type Proposal struct {
	key    string
	change Change
	ballot Ballot // of this round
	known  Value  // the last that is known to be chosen

	// Of this round.
	expected  Kind    // Promised or Accepted
	found     Value   // the last that was accepted, by those who have promised
	foundAt   Ballot  // when
	next      Value   // what is proposed, once enough have promised
	responded []Voter // who has done what is expected
	contacted []Voter // to do it
	// newVoters are to vote after the change, and too few of them have promised. A register whose
	// voters were chosen while most of them were down would be lost with their disks.
	newVoters []Voter

	highestRound uint64 // round that was heard of
	tries        int
	isRetry      bool   // this round follows from a refusal
	chosenAt     Ballot // of the last value that this proposal saw chosen
	outcome
	off ruleSwitches
}

// ruleSwitches turn rules off, so that tests can show what each is for.
type ruleSwitches struct{ found, all, confirm, before, made bool }

// NewProposal makes a proposal with a number that no other of the node has or had. known is the
// last value that the node knows to be chosen, or the one that the cluster is founded with.
func NewProposal(key string, node ring.NodeID, number uint64, known Value, c Change) *Proposal {
	return &Proposal{key: key, change: c, known: known, highestRound: known.lastMade().Round,
		ballot: Ballot{Node: node, Proposal: number}}
}

// Next begins a round and returns its first messages.
func (p *Proposal) Next() []Message {
	if p.isDone {
		return nil
	}
	p.tries++
	p.isRetry = false
	return p.startRound()
}

func (p *Proposal) startRound() []Message {
	p.highestRound = max(p.highestRound, p.ballot.Round) + 1
	p.ballot.Round = p.highestRound
	p.found, p.foundAt, p.newVoters = p.known, Ballot{}, nil
	return p.startPhase(Promised)
}

// Pause is how long to wait after Next before it is called again: 50 to 200 ms, and twice as long
// each time up to 1.6 s. chance, from 0 to 1, keeps two proposals out of each other's way.
func (p *Proposal) Pause(jitter float64) time.Duration {
	const minPause, maxPause = 50 * time.Millisecond, 200 * time.Millisecond
	return (minPause + time.Duration(jitter*float64(maxPause-minPause))) << min(max(p.tries, 1)-1, 3)
}

// Answer takes in what a voter answers and returns the messages that follow from it.
func (p *Proposal) Answer(m *Message) []Message {
	if m.Kind == Refused {
		p.highestRound = max(p.highestRound, m.Last.Round)
		if !p.isDone && m.Ballot == p.ballot && p.expected == Promised && !p.isRetry {
			// Others have come further during the pause. To wait for another one would not help:
			// they would have again.
			p.isRetry = true
			return p.startRound()
		}
	}
	if p.isDone || m.Ballot != p.ballot || m.Kind != p.expected {
		return nil // late, or it comes once more
	}
	if !m.Voter.isOneOf(p.responded) {
		p.responded = append(p.responded, m.Voter)
	}
	if m.Kind == Promised && m.Last.Compare(p.foundAt) > 0 {
		p.found, p.foundAt = m.Value, m.Last
	}
	switch {
	case !p.hasQuorum():
		return p.pendingRequests() // what was found may name others
	case m.Kind == Promised:
		p.newVoters = nil
		if p.next = p.choose(); p.newVoters != nil {
			return p.pendingRequests()
		}
		return p.startPhase(Accepted)
	}
	p.handleChosen()
	return p.Next() // nothing if that was all
}

// quorumLists are the voters of whom a majority has to answer: for a promise those of the value that was
// known and of the one that was found, to accept those of the value before and after the change.
// Who knows only what the cluster was founded with need not have all of these once the founding is
// over: one of them may have lost its disk since, and would be missing for ever.
func (p *Proposal) quorumLists() (all [][]Voter) {
	if !p.off.found {
		all = append(all, p.found.Voters, p.found.Before)
	}
	if p.expected == Promised {
		all = append(all, p.newVoters)
		if isBootstrap(p.known.Voters) && p.found.isAfterBootstrap() {
			return all
		}
		return append(all, p.known.Voters, p.known.Before)
	}
	return append(all, p.next.Voters, p.next.Before)
}

// hasQuorum reports whether a majority of each list has answered, and all of one that a cluster is
// founded with.
func (p *Proposal) hasQuorum() bool {
	for _, list := range p.quorumLists() {
		n := missing(list, p.responded)
		if n > 0 && (n*2 >= len(list) || isBootstrap(list) && !p.off.all) {
			return false
		}
	}
	return true
}

func (p *Proposal) startPhase(k Kind) []Message {
	p.expected, p.responded, p.contacted = k, nil, nil
	return p.pendingRequests()
}

// pendingRequests returns messages to all voters that were not asked yet.
func (p *Proposal) pendingRequests() (out []Message) {
	m := Message{Kind: Prepare, Key: p.key, Ballot: p.ballot}
	if p.expected == Accepted {
		m.Kind, m.Value = Accept, p.next
	}
	for _, v := range slices.Concat(p.quorumLists()...) {
		if v.isOneOf(p.contacted) || m.Kind == Accept && v.Disk == 0 {
			continue // next has the number of that disk
		}
		p.contacted = append(p.contacted, v)
		m.Voter = v
		out = append(out, m)
	}
	return out
}
