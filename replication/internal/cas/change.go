package cas

import (
	"bytes"
	"errors"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/wire"
)

// Request is a read or a conditional write of one key, or a transaction. It also receives the
// result. The caller must not modify its keys and values while the request is in progress.
//
// The package comment defines round, position, commit record, purge generation and floor. Three
// fields serve a sender that has received no response to a write. The write carries a Ticket, which
// confines it to one round. The sender then has a later round run a fence (IsFence), after which
// the write either has taken effect or never will. Fenced tells it the resulting state of the key.
//
// The results are Outcome, Revision, Err and IsProposed, and for a fence also Fenced, FencedCommit
// and MayBeRemoved. The other exported fields are inputs.
type Request struct {
	IsRead  bool
	Write   wire.Change // the write, unless IsRead is set
	Expires uint64      // expiry time in Unix milliseconds; 0 means never
	Txn     *Txn        // replaces Write and Expires; IsRead must be set if it has no writes
	Of      any         // opaque to this package; lets the caller identify the request
	// IsFresh makes a read of one key take account of proposals that acceptors have stored, but
	// that the leader has not seen chosen. Such a fresh read waits for an outstanding commit record
	// that writes the key. It also ignores the leader's cache: a proposal that has failed here may
	// be on a minority, from which repair can have spread it.
	IsFresh bool
	// KeepsExpiry makes an increment use Expires only if the counter has no visible expiry.
	KeepsExpiry bool
	// HidesExpiry hides Expires from clients, as for the default TTL of a cache bucket; see
	// [Record.VisibleExpiry].
	HidesExpiry bool
	// ShowsExpiry makes the request treat the hidden expiry times that it finds as ordinary ones.
	ShowsExpiry bool
	// Ticket is a position (see [At]) that the sender has learned before it sent the request.
	// Unless it is 0, the request may run only in the round of that position, and after it. A
	// request that cannot run there fails with ErrOtherRound. Once that round is over, the sender
	// can thus be sure that a delayed request will not run; see package attempt.
	Ticket At
	// IsFence makes the request change nothing, and complete once the record of its key has been
	// chosen in this round. No proposal of an earlier round can take effect afterwards, so the
	// fence settles the outcome of an earlier write with the same Ticket. The round must be later
	// than that of Ticket.
	IsFence bool
	// Results of a fence: the state of the key, and the version of the partition's last chosen
	// commit record.
	Fenced       KeyState
	FencedCommit At
	// MayBeRemoved is set for a fence if a floor (an eviction or a flush; see package floor) may
	// have removed a record of the key after the ticket.
	MayBeRemoved bool
	// Removal, unless it is nil, makes the request remove many keys at once; see remover.go. Such a
	// request has no key of its own.
	Removal *floor.Removal

	// Generation is part of the revision of a key that has no record; see [Record.Revision]. It
	// must differ from all its earlier values once a record of the key has been purged. A Leader
	// sets it.
	Generation uint64

	Outcome  wire.Outcome // valid once the request is done
	Revision uint64       // revision of the record that the request found; see wire.Detail
	Err      error        // why nothing was changed, or that the outcome is unknown
	// IsProposed is set once a record that contains this write has been proposed. That record may
	// still be chosen, so a caller that abandons the request must report an unknown outcome.
	IsProposed bool
	// IsCanceled is set by the caller to cancel a request whose client no longer waits.
	IsCanceled bool

	// A result is valid only if the round was still current after the request arrived. The leader
	// checks that with a Confirm message to the acceptors. precedesLearn is set if the request was
	// queued before a Learn, the message that fetches the record of its key. The responses to that
	// Learn then confirm the round, and the request needs no Confirm.
	precedesLearn bool
	spansKeys     bool // Txn has several keys, so the committer (committer.go) executes it
	addsData      bool // at its last evaluation, it wrote a value that a full disk refuses

	step *evictionStep // set if the leader has made the request for an eviction
}

var (
	// ErrOtherRound fails a request whose Ticket does not fit the round. Nothing was changed.
	ErrOtherRound = errors.New("the ticket of the request is for another round")
	// ErrRoundEnded fails a write that was proposed in a round that ended before the proposal was
	// seen chosen. It may have been chosen, or may still be.
	ErrRoundEnded error = &wire.InDoubtError{Need: 1}
)

// KeyState identifies the state of a key. Normally that is its Version. A key without a record has
// the Version 0 both before its first write and after its tombstone was purged, so Gen tells such
// states apart: it is at least the purge generation in which the key had no record.
type KeyState struct {
	Version At
	Gen     uint64
}

// fitsRound reports whether the ticket of r lets it run in the leader's round at the next position.
func (r *Request) fitsRound(l *Leader) bool {
	if r.IsFence {
		return r.Ticket.Round() < l.Round
	}
	return r.Ticket == 0 || (r.Ticket.Round() == l.Round && r.Ticket < l.nextAt())
}

// prepare must precede each evaluation of r. A key can lose its record when its tombstone is
// purged, or when a floor is raised above it. The generation becomes the revision of such a key,
// and must change in both cases, so it is the sum of the purge generation and that of the floors.
func (r *Request) prepare(l *Leader, now int64) {
	r.Generation = l.store.gen + l.removals.floors.Generation()
	r.addsData = false
	if r.Txn != nil {
		r.Txn.Result.Now = now
	}
}

// Change applies the request to old without running Paxos, for a node that decides alone. old must
// not have expired. If the request changes the key, the new record has the position at.
func (r *Request) Change(old Record, at At) (next Record, isChanged bool) {
	next = r.apply(old, at, at.Round())
	return next, next.At != old.At
}

// apply evaluates the request against old, which must not have expired, and sets the result fields
// of r. It returns the new record, with the position at, or old if nothing changes. round is the
// leader's round: a condition on a version from a later round fails with wire.ErrFuture.
func (r *Request) apply(old Record, at At, round uint64) Record {
	if r.Txn != nil {
		return r.applyTxn(old, at, round)
	}

	r.Err = nil
	r.Outcome = wire.Outcome{}
	r.Revision = old.Revision(r.Generation)
	if old.Exists() {
		r.Outcome.Version = uint64(old.Version)
	}

	if r.IsRead {
		r.reportValue(old)
		return old
	}

	if r.Write.If == wire.IfVersion && At(r.Write.At).Round() > round {
		r.Err = wire.ErrFuture
		return old
	}

	if !r.conditionHolds(&old) {
		r.reportValue(old)
		r.Err = &wire.ConditionError{Outcome: r.Outcome}
		return old
	}

	next := Record{At: at, Version: at, Expires: r.Expires, HidesExpiry: r.HidesExpiry}
	switch r.Write.Do {
	case wire.DoDelete:
		// Deleting an absent key normally changes nothing. Under the condition wire.IfRevision it
		// writes a new tombstone, which gives the key a new revision.
		if !old.Exists() && r.Write.If != wire.IfRevision {
			return old
		}
		next.Deleted = true
		r.Outcome.Version = 0
		return next

	case wire.DoPut:
		next.Value = r.Write.Value
		r.Outcome.Version = uint64(at)

	case wire.DoExpire:
		// The version changes too. A client that has read the key keeps its expiry by writing it
		// back, and would otherwise undo this change.
		next.Value = old.Value
		r.Outcome.Version = uint64(at)

	case wire.DoAdd:
		sum, err := r.Write.Sum(old.Value, old.Exists())
		if err != nil {
			r.Err = err
			return old
		}
		next.Value = sum

		hasVisibleExpiry := old.Exists() && old.VisibleExpiry(r.ShowsExpiry) != 0
		if hasVisibleExpiry && (r.Expires == 0 || r.KeepsExpiry) {
			next.Expires = old.Expires
			next.HidesExpiry = false
		}
		r.reportValue(next)
	}

	return next
}

// reportValue copies the value of rec, if it has one, to the outcome of r.
func (r *Request) reportValue(rec Record) {
	if rec.Exists() {
		r.Outcome.Version = uint64(rec.Version)
		r.Outcome.HasValue = true
		r.Outcome.Value = rec.Value
		r.Outcome.Expires = rec.VisibleExpiry(r.ShowsExpiry)
	}
}

// conditionHolds evaluates the condition of r. The caller must have set r.Outcome.Version and
// r.Revision to those of old.
func (r *Request) conditionHolds(old *Record) bool {
	if r.Write.Do == wire.DoExpire && !old.Exists() {
		return false
	}
	switch c := &r.Write; c.If {
	case wire.IfAbsent:
		return !old.Exists()
	case wire.IfPresent:
		return old.Exists()
	case wire.IfValue:
		return old.Exists() && bytes.Equal(old.Value, c.Have)
	case wire.IfVersion:
		return r.Outcome.Version == c.At
	case wire.IfRevision:
		return r.Revision == c.At
	case wire.IfAtLeast, wire.IfAtMost:
		return c.IsWithinBound(old.Value, old.Exists())
	}
	return true
}
