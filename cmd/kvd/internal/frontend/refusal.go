package frontend

import (
	"errors"

	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/access"
	"kvd/replication/client"
)

// refusal keeps the order of a pipeline after the store has failed one of its commands. The client
// has sent the later writes without knowing that, so SET flag would announce data that SET data has
// not stored. All writes that have arrived before the error is sent are therefore refused.
//
// The zero value refuses nothing.
type refusal struct {
	err error // the reply to those writes

	// These are offsets in the input of the connection.
	until int64 // the end of the input that had arrived
	limit int64 // of until; 0 until the first call of extend
	// isComplete means that the socket had no further input after until.
	isComplete bool
}

// maxRefusedBytes exceeds the buffers of two sockets. It ends the refusal for a client that sends
// faster than the node refuses.
const maxRefusedBytes = 16 << 20

// exceedsLimit reports whether a command has failed because of its own size or keys. Like a wrong
// type, that says nothing about the store.
func exceedsLimit(err error) bool {
	_, isLargeValue := errors.AsType[*kv.ValueSizeError](err)
	_, isLongKey := errors.AsType[*kv.KeySizeError](err)
	_, isLargeBatch := errors.AsType[*kv.BatchSizeError](err)
	return isLargeValue || isLongKey || isLargeBatch || IsTooLarge(err) ||
		errors.Is(err, budget.ErrTooLarge) || errors.Is(err, ErrSeveralKeys) ||
		errors.Is(err, ErrWatchedKeys) || errors.Is(err, client.ErrNotLinearizable) ||
		errors.Is(err, client.ErrBadRequest)
}

// begin starts the refusal after a command has failed with cause.
func (r *refusal) begin(cause error) {
	switch {
	case cause == r.err || exceedsLimit(cause):
		// It is a refused write itself, or no failure of the store.
	case MayStall(cause) || IsInDoubt(cause):
		*r = refusal{err: ErrStalled}
	case r.err == nil: // the disk is full, so a retry would be in vain
		*r = refusal{err: cause}
	}
}

// appliesTo reports whether b must not run. Deletes are the way out of a full disk.
func (r *refusal) appliesTo(b Batch) bool {
	return r.err != nil && b.Writes() && (r.err == ErrStalled || !b.OnlyDeletes())
}

// extend is called after the parsed commands have run, and before their replies are sent. It takes
// in the input that has arrived meanwhile, and ends the refusal once all that has been parsed.
func (r *refusal) extend(in *tcp.Buffer) {
	if r.limit == 0 {
		r.limit = in.Received() + maxRefusedBytes
	}
	if !r.isComplete {
		isFull := in.ReadArrived()
		r.until = in.Received()
		r.isComplete = !isFull || r.until >= r.limit
	}
	r.endAt(in.Parsed())
}

// endAt ends the refusal if the next command, which begins at offset or later, is not covered.
func (r *refusal) endAt(offset int64) {
	if r.isComplete && offset >= r.until {
		*r = refusal{}
	}
}

// NoteFailure records that a command has failed through no fault of its own; see refusal.
func (p *Pipeline[R]) NoteFailure(err error) {
	if p.executor.KeepsOrder() {
		p.refusal.begin(err)
	}
}

// NoteDenial counts a command that was not authorized. If the node only cannot tell at the moment,
// that is a failure.
func (p *Pipeline[R]) NoteDenial(err error) {
	p.caller.CountDenied(err)
	if errors.Is(err, access.ErrStale) {
		p.NoteFailure(err)
	}
}

// RefuseDeletes returns an error if a command that deletes keys outside a Batch must not run.
func (p *Pipeline[R]) RefuseDeletes() error {
	if p.hasStalled || p.refusal.err == ErrStalled {
		return ErrStalled
	}
	return nil
}
