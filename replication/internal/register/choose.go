package register

import (
	"bytes"
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
)

// Change computes the next value from the current one, or rejects the change with an error. Only
// Voters and Data of the result are used. A Change must be deterministic, because a proposal may
// call it in several rounds.
type Change func(Value) (Value, error)

// Read is the identity Change. Proposing it performs a linearizable read.
func Read(v Value) (Value, error) { return v, nil }

// This file decides what a [Proposal] proposes in phase 2 of each round. The found value is the one
// with the highest ballot among the promises of phase 1. While the voters change, Value.Before
// holds the old ones, and a later round clears it; see the package comment.

// outcome tracks the progress of a proposal's change across rounds. A change is decided once its
// result is final: a quorum has accepted either a value that includes the change, or the value on
// which it was rejected or had no effect. ErrInDoubt is a final result too. Not every round decides
// the change: a round may instead finish bootstrap, get the found value chosen, or clear Before.
//
// For a successful change, the flags are set in this order: isDeciding and isProposed when the new
// value is proposed, isDecided when it is chosen, and isDone when no change of voters remains to be
// finished. Only isDeciding is reset for each round.
type outcome struct {
	isProposed bool     // an Accept with the change was sent, so the change may be chosen
	base       []Ballot // Value.Made of the value to which the change was last applied
	isDeciding bool     // choosing the value of this round decides the change
	isDecided  bool     // the change has been applied or rejected
	isDone     bool     // isDecided, and Before is empty in the chosen value
	err        error    // why the change was rejected, or ErrInDoubt
}

// choose returns the value to propose in phase 2, given the value found in phase 1. Finishing
// bootstrap and finishing a change of voters take precedence over the caller's change. If Before
// were cleared on a value that is not chosen, the new voters could decide alone while a majority of
// the old voters is still unaware of them.
func (p *Proposal) choose() Value {
	v := p.found
	isChosen := p.foundAt == p.chosenAt && p.chosenAt != Ballot{}
	p.isDeciding = false

	switch {
	case isBootstrap(v.Voters):
		v.Version++
		v.Voters = withDisks(v.Voters, p.responded)
		return v
	case len(v.Before) > 0 && isChosen:
		v.Version++
		v.Before = nil
		return v
	case p.isDecided:
		return v // only Before remains to be cleared, for which v must be seen chosen first
	}

	return p.apply(v, isChosen)
}

// apply applies the change to v, at most once across all rounds. An earlier attempt that reached
// only a minority may have been found and completed by another proposer, in which case its ballot
// is in v.Made, the list of the latest changes. If v.Made no longer reaches back far enough to
// tell, the outcome is ErrInDoubt. isChosen reports whether this proposal has seen v chosen.
//
// apply returns the value to propose. If it sets p.newVoters, phase 1 must continue instead.
func (p *Proposal) apply(v Value, isChosen bool) Value {
	isMade := slices.ContainsFunc(v.Made, func(b Ballot) bool {
		return b.Node == p.ballot.Node && b.Proposal == p.ballot.Proposal
	})
	switch {
	case isMade:
		p.isDeciding = true
		p.err = nil
		return v
	case p.isProposed && !v.remembersSince(p.base):
		// An earlier attempt was sent, and its ballot is not in v.Made. That would prove that v
		// does not include it only if v.Made listed every change since the value on which the
		// attempt was based. But the list is bounded, and has dropped some of those.
		p.isDeciding = true
		p.err = ErrInDoubt
		return v
	}

	next, err := p.change(v)
	if err == nil {
		err = checkVoters(next.Voters)
	}

	changesVoters := !slices.Equal(next.Voters, v.Voters)
	if err == nil && changesVoters {
		if !isChosen {
			return v // get v chosen first: the voters change only on a chosen value
		}
		if !isQuorum(next.Voters, p.responded) {
			// Voters whose disks are lost would block the register, so a quorum of the new voters
			// must promise first.
			p.newVoters = next.Voters
			return v
		}
	}

	p.isDeciding = true
	p.err = err
	if err != nil || (!changesVoters && bytes.Equal(next.Data, v.Data)) {
		return v // a rejection or a no-op is valid only once v is chosen
	}

	p.isProposed = true
	p.base = v.Made
	next.Version = v.Version + 1
	next.Before = v.Before
	next.Made = append([]Ballot{p.ballot}, v.Made[:min(len(v.Made), maxMade-1)]...)
	if changesVoters {
		next.Before = v.Voters
	}
	return next
}

// handleChosen records that a quorum has accepted the value of this round.
func (p *Proposal) handleChosen() {
	if invariants.Enabled {
		p.assertChosen()
	}
	p.known = p.next
	p.chosenAt = p.ballot
	p.attempts = 0
	p.isDecided = p.isDecided || p.isDeciding
	p.isDone = p.isDecided && len(p.known.Before) == 0
}

// IsDone reports whether the proposal has finished.
func (p *Proposal) IsDone() bool { return p.isDone }

// Result returns the last value known to be chosen, and the error of the Change if it rejected that
// value. If the proposal has not finished, Result returns ErrInDoubt or ring.ErrNoMajority. The
// exception is a change that has been decided while Before is not yet cleared: its result is final,
// and the next proposal clears Before.
func (p *Proposal) Result() (Value, error) {
	switch {
	case p.isDecided:
		return p.known, p.err
	case p.isProposed:
		return p.known, ErrInDoubt
	}
	return p.known, ring.ErrNoMajority
}

// checkVoters returns an error unless voters is a valid, non-empty list of voters with disk IDs.
func checkVoters(voters []Voter) error {
	fault := validateVoters(voters)
	if fault == "" && (len(voters) == 0 || isBootstrap(voters)) {
		fault = "no voters, or voters without disk IDs"
	}
	if fault != "" {
		return &formatError{"value", fault}
	}
	return nil
}

// withDisks returns the bootstrap voters with the disk IDs from their promises. It would omit a
// voter without a promise, but phase 1 waits for all voters of a bootstrap list; see isQuorum.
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
