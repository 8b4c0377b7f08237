package executor

import (
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/localtxn"
)

// A guess is the state of a key that a partition leader takes from its own replica, without a
// request. It may be outdated, or may never be chosen. That is safe for the same reason as a state
// that the snapshot has kept from an earlier batch: the commit is conditional on it. A command that
// reads and then writes thus needs no round trip for its read.
//
// A batch that fails with guesses runs again without any, until it commits. A stale replica
// therefore costs one attempt.

// guesser is the local replica; see frontend.Store.
type guesser interface {
	Guess(key []byte, lease *budget.Lease) (h localtxn.Held, ok bool)
}

// errUnconfirmed ends an attempt whose failure may be due to a wrong guess. Unlike errConflict, it
// does not make the next attempt hold its keys.
var errUnconfirmed = errors.New("the outcome rests on a guess")

// guess gives k the state in the local replica, if that is at hand. A guess that a key is absent
// has no revision, so it does not suffice for a command that needs one.
func (t *snapshot) guess(k *entry, needsRevision bool) {
	if t.replica == nil || t.isContended || t.avoidsGuesses || t.bytes > maxReadBytes {
		return
	}
	// Elsewhere the replica is often a transaction behind, and a wrong guess costs an abort.
	if t.isForeign(k) {
		return
	}
	h, ok := t.replica.Guess(k.key, budget.LeaseOf(t.ctx))
	if !ok || (h.Version == 0 && needsRevision) {
		return
	}

	t.setClock(t.store.Now())
	if h.Expires > 0 && h.Expires <= t.now { // it may have expired since Guess has looked
		return
	}

	t.remember(k, &client.KeyState{Value: h.Value, Version: h.Version, Revision: h.Version})
	k.was.Expires = h.Expires
	k.hasRevision = h.Version > 0
	t.keptBytes += len(h.Value)
	t.requests++ // the keys that k guards must be read after it
	k.readAt = t.requests
	k.seenAt = 0
	t.guesses = append(t.guesses, k)
}

// confirmGuesses confirms the guesses before the commit, and adds the revisions that they lack. A
// guess needs that to be a guard: it may be a state that the key reaches only later, and without a
// revision it would miss that the key was created and deleted again.
func (t *snapshot) confirmGuesses() {
	if len(t.guesses) == 0 || t.readErr != nil {
		return
	}

	absent := slices.DeleteFunc(slices.Clone(t.guesses),
		func(k *entry) bool { return k.hasRevision })
	if err := t.read(absent, t.guesses, false); err != nil {
		t.failRead(err)
		return
	}
	t.guesses = nil
	t.guardsAt = t.requests
}

// keepConfirmedGuesses makes ordinary states of the guesses that were conditions of a commit,
// unless they still lack a revision.
func (t *snapshot) keepConfirmedGuesses() {
	t.guesses = slices.DeleteFunc(t.guesses, func(k *entry) bool {
		return k.isChecked && k.hasRevision
	})
}

// dropGuesses forgets the guesses that no commit has confirmed, so that the next batch cannot take
// them for states that their keys have had.
func (t *snapshot) dropGuesses() {
	for _, k := range t.guesses {
		t.keptBytes -= len(k.was.Value)
		t.forget(k)
	}
	t.guesses = nil
}

// mayRestOnGuess reports whether a batch that has failed with err might succeed with the true
// states of its keys, and may run again.
func (t *snapshot) mayRestOnGuess(err error) bool {
	return len(t.guesses) > 0 && err != errConflict && !frontend.IsInDoubt(err) && !isOutage(err)
}
