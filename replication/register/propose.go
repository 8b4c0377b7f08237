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
	expected Kind    // Promised or Accepted
	found    Value   // the last that was accepted, by those who have promised
	foundAt  Ballot  // when
	next     Value   // what is proposed, once enough have promised
	answered []Voter // who has done what is expected
	asked    []Voter // to do it
	// newcomers are to vote after the change, and too few of them have promised. A register whose
	// voters were chosen while most of them were down would be lost with their disks.
	newcomers []Voter

	highest uint64 // round that was heard of
	tries   int
	isLate  bool   // this round follows from a refusal
	sure    Ballot // of the last value that this proposal saw chosen
	outcome
	off switches
}

// switches turn rules off, so that tests can show what each is for.
type switches struct{ found, all, confirm, before, made bool }

// NewProposal makes a proposal with a number that no other of the node has or had. known is the
// last value that the node knows to be chosen, or the one that the cluster is founded with.
func NewProposal(key string, node ring.NodeID, number uint64, known Value, c Change) *Proposal {
	return &Proposal{key: key, change: c, known: known, highest: known.lastMade().Round,
		ballot: Ballot{Node: node, Proposal: number}}
}

// Next begins a round and returns its first messages.
func (p *Proposal) Next() []Message {
	if p.isDone {
		return nil
	}
	p.tries++
	p.isLate = false
	return p.begin()
}

func (p *Proposal) begin() []Message {
	p.highest = max(p.highest, p.ballot.Round) + 1
	p.ballot.Round = p.highest
	p.found, p.foundAt, p.newcomers = p.known, Ballot{}, nil
	return p.expect(Promised)
}

// Pause is how long to wait after Next before it is called again: 50 to 200 ms, and twice as long
// each time up to 1.6 s. chance, from 0 to 1, keeps two proposals out of each other's way.
func (p *Proposal) Pause(chance float64) time.Duration {
	const least, most = 50 * time.Millisecond, 200 * time.Millisecond
	return (least + time.Duration(chance*float64(most-least))) << min(max(p.tries, 1)-1, 3)
}

// Answer takes in what a voter answers and returns the messages that follow from it.
func (p *Proposal) Answer(m *Message) []Message {
	if m.Kind == Refused {
		p.highest = max(p.highest, m.Last.Round)
		if !p.isDone && m.Ballot == p.ballot && p.expected == Promised && !p.isLate {
			// Others have come further during the pause. To wait for another one would not help:
			// they would have again.
			p.isLate = true
			return p.begin()
		}
	}
	if p.isDone || m.Ballot != p.ballot || m.Kind != p.expected {
		return nil // late, or it comes once more
	}
	if !m.Voter.isOneOf(p.answered) {
		p.answered = append(p.answered, m.Voter)
	}
	if m.Kind == Promised && m.Last.Compare(p.foundAt) > 0 {
		p.found, p.foundAt = m.Value, m.Last
	}
	switch {
	case !p.haveEnough():
		return p.ask() // what was found may name others
	case m.Kind == Promised:
		p.newcomers = nil
		if p.next = p.choose(); p.newcomers != nil {
			return p.ask()
		}
		return p.expect(Accepted)
	}
	p.chosen()
	return p.Next() // nothing if that was all
}

// lists are the voters of whom a majority has to answer: for a promise those of the value that was
// known and of the one that was found, to accept those of the value before and after the change.
// Who knows only what the cluster was founded with need not have all of these once the founding is
// over: one of them may have lost its disk since, and would be missing for ever.
func (p *Proposal) lists() (all [][]Voter) {
	if !p.off.found {
		all = append(all, p.found.Voters, p.found.Before)
	}
	if p.expected == Promised {
		all = append(all, p.newcomers)
		if isFounding(p.known.Voters) && p.found.isAfterFounding() {
			return all
		}
		return append(all, p.known.Voters, p.known.Before)
	}
	return append(all, p.next.Voters, p.next.Before)
}

// haveEnough reports whether a majority of each list has answered, and all of one that a cluster is
// founded with.
func (p *Proposal) haveEnough() bool {
	for _, list := range p.lists() {
		n := missing(list, p.answered)
		if n > 0 && (n*2 >= len(list) || isFounding(list) && !p.off.all) {
			return false
		}
	}
	return true
}

func (p *Proposal) expect(k Kind) []Message {
	p.expected, p.answered, p.asked = k, nil, nil
	return p.ask()
}

// ask returns messages to all voters that were not asked yet.
func (p *Proposal) ask() (out []Message) {
	m := Message{Kind: Prepare, Key: p.key, Ballot: p.ballot}
	if p.expected == Accepted {
		m.Kind, m.Value = Accept, p.next
	}
	for _, v := range slices.Concat(p.lists()...) {
		if v.isOneOf(p.asked) || m.Kind == Accept && v.Disk == 0 {
			continue // next has the number of that disk
		}
		p.asked = append(p.asked, v)
		m.Voter = v
		out = append(out, m)
	}
	return out
}
