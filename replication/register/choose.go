package register

import (
	"bytes"
	"slices"
)

// Change makes the next value of the last one, or refuses with an error. Only Voters and Data of
// the result count. It may be called several times, and must give the same for the same value.
type Change func(Value) (Value, error)

// Read is the change that changes nothing.
func Read(v Value) (Value, error) { return v, nil }

// outcome is what has become of a change.
type outcome struct {
	isProposed bool     // voters were asked to accept it
	base       []Ballot // Made of the value that it would have followed
	isReady    bool     // it is made or refused once the value of this round is chosen
	isDecided  bool     // it is made or refused
	isDone     bool     // and Before is empty
	err        error    // why it is refused
}

// choose makes the value to propose of the one that was found.
func (p *Proposal) choose() Value {
	v, isChosen := p.found, p.foundAt == p.chosenAt && p.chosenAt != Ballot{}
	p.isReady = false
	switch {
	case isBootstrap(v.Voters):
		v.Turn, v.Voters = v.Turn+1, withDisks(v.Voters, p.responded)
		return v
	case len(v.Before) > 0 && (isChosen || p.off.confirm):
		v.Turn, v.Before = v.Turn+1, nil
		return v
	case p.isDecided:
		return v
	}
	return p.apply(v, isChosen)
}

// apply makes the change, unless that has happened: when a try comes to a few voters only, another
// proposal may find it there and have it chosen.
func (p *Proposal) apply(v Value, isChosen bool) Value {
	isMade := slices.ContainsFunc(v.Made, func(b Ballot) bool {
		return b.Node == p.ballot.Node && b.Proposal == p.ballot.Proposal
	})
	switch {
	case isMade && !p.off.made:
		p.isReady, p.err = true, nil
		return v
	case p.isProposed && !v.remembersSince(p.base):
		p.isReady, p.err = true, ErrInDoubt
		return v
	}
	next, err := p.change(v)
	if err == nil {
		err = checkVoters(next.Voters)
	}
	isSame := slices.Equal(next.Voters, v.Voters)
	if err == nil && !isSame && !isChosen {
		return v // voters change only on a value that was seen chosen
	}
	if err == nil && !isSame && !isQuorum(next.Voters, p.responded) {
		p.newVoters = next.Voters
		return v
	}
	p.isReady, p.err = true, err
	if err != nil || isSame && bytes.Equal(next.Data, v.Data) {
		return v // also a refusal counts only once what it is about is chosen
	}
	p.isProposed, p.base = true, v.Made
	next.Turn, next.Before = v.Turn+1, v.Before
	next.Made = append([]Ballot{p.ballot}, v.Made[:min(len(v.Made), MaxMade-1)]...)
	if !isSame && !p.off.before {
		next.Before = v.Voters
	}
	return next
}

// handleChosen takes in that the value of this round is chosen.
func (p *Proposal) handleChosen() {
	p.known, p.chosenAt, p.tries = p.next, p.ballot, 0
	p.isDecided = p.isDecided || p.isReady
	p.isDone = p.isDecided && len(p.known.Before) == 0
}

// IsDone reports whether there is a result.
func (p *Proposal) IsDone() bool { return p.isDone }

// Result is the last value that is known to be chosen, and the error of the change if it refused.
// A proposal that is given up before it is done fails with ErrInDoubt or ErrNoMajority, unless its
// change is made and only Before is not empty yet: the next proposal sees to that.
func (p *Proposal) Result() (Value, error) {
	switch {
	case p.isDecided:
		return p.known, p.err
	case p.isProposed:
		return p.known, ErrInDoubt
	}
	return p.known, ErrNoMajority
}

func checkVoters(voters []Voter) error {
	fault := validateVoters(voters)
	if fault == "" && (len(voters) == 0 || isBootstrap(voters)) {
		fault = "no voters, or voters without disk IDs"
	}
	if fault != "" {
		return &FormatError{"value", fault}
	}
	return nil
}

// withDisks names the voters of a cluster that is founded by the disks that have promised.
func withDisks(voters, promised []Voter) (all []Voter) {
	for _, v := range voters {
		for _, p := range promised {
			if p.Node == v.Node {
				v.Disk = p.Disk
			}
		}
		if v.Disk != 0 {
			all = append(all, v)
		}
	}
	return all
}
