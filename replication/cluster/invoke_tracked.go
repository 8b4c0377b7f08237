package cluster

import (
	"bytes"
	"context"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// If a partition leader fails during a write, the sender must find out whether the write was
// applied. It therefore marks the write as an attempt with a unique ID, and sends the next leader
// an inquiry about that ID; see package attempt. An invocation is a request to run a command, such
// as a Redis script, on the leader. Its InvokeHandler runs outside the core (the member's state
// machine), and writes through a transaction of its own. This file ties that transaction to the
// attempt of the invocation, so that an inquiry can find it. For invocations, see
// invoke.go.
//
// An attempt carries a ticket, which is the state of the partition before the attempt. It includes
// a position (At), and with it the Paxos round of the leader. The attempt can commit only in that
// round. An invocation whose round has ended is void.
//
// The replicas keep a note in memory for each new version of a key, with the IDs and responses of
// the attempts that wrote it. An inquiry searches these notes. A transaction on several keys is
// noted under the partition's commit record, the Paxos register through which such transactions
// commit; see cas.CommitKey.
//
// The attempt reaches the transaction through two contexts:
//
//  1. withAttempt puts it into the context of the handler.
//  2. The handler calls WithVersionedResult, which adds it and the handler's response to the
//     context of the transaction. One transaction may commit several invocations.
//  3. invocations.transact sends the transaction with an attempt of its own, which carries the
//     IDs and responses of those invocations into the note.

// TrackInvocations lets Invoke determine the outcome of a write after its leader has failed, and
// repeat the invocation if it was not applied. The InvokeHandler must then make all changes of an
// invocation in one transaction, whose context comes from [WithVersionedResult].
func (v *invocations) TrackInvocations() { v.core.Env.TrackInvocations() }

// trackedInvocation is an invocation that has come with an attempt.
type trackedInvocation struct {
	attempt.Attempt
	key    []byte
	isVoid atomic.Bool // its round has ended, so it can never commit
}

type trackedKey struct{}

// withAttempt returns the context for the handler of an invocation.
func withAttempt(ctx context.Context, key, encoded []byte) (context.Context, *trackedInvocation) {
	if encoded == nil {
		return ctx, nil
	}
	t := &trackedInvocation{key: key}
	t.Attempt, _ = attempt.Decode(encoded) // the core has encoded it
	return context.WithValue(ctx, trackedKey{}, t), t
}

// invocationResult is an element of the linked list of invocations whose changes a transaction
// commits.
type invocationResult struct {
	*trackedInvocation
	write []byte // its ID and response, encoded for the note by attempt.AppendInvocation
	next  *invocationResult
}

type resultsKey struct{}

// WithVersionedResult returns the context for a transaction that commits the changes of an
// invocation, besides those that ctx has already. invocation is the context of its handler. result
// returns what the handler will return if the transaction succeeds, or nil if that is not known
// yet. The result may contain the versions of the transaction's writes, each as a uvarint, which
// result must take from versionOf by the index of the write. result is called only if it is needed,
// and may be called several times, with placeholders.
//
// The transaction fails with wire.ErrCondition if the partition has changed its leader. ok is
// false from then on: the handler must return without a change, and the invocation is repeated.
func WithVersionedResult(ctx, invocation context.Context,
	result func(versionOf func(write int) uint64) []byte) (_ context.Context, ok bool) {
	t, _ := invocation.Value(trackedKey{}).(*trackedInvocation)
	if t == nil || t.isVoid.Load() {
		return ctx, t == nil
	}
	r := &invocationResult{trackedInvocation: t}
	r.next, _ = ctx.Value(resultsKey{}).(*invocationResult)
	response := func(versionOf func(int) uint64) []byte {
		if b := result(versionOf); b != nil && len(b) <= attempt.MaxResponseBytes {
			return appendInvoked(nil, b)
		}
		return nil
	}
	r.write = attempt.AppendInvocation(nil, t.ID, t.Ticket, response)
	return context.WithValue(ctx, resultsKey{}, r), true
}

// commitAttempt returns the attempt of a transaction that commits the invocations in the list r,
// and whose first key is key. The attempt has the latest of their positions, and carries their
// responses for later inquiries. ok is false if the invocations belong to different rounds.
func (r *invocationResult) commitAttempt(key []byte) (a attempt.Attempt, ok bool) {
	// The ID is never 0. Each invocation precedes the commit, and so does its feature level.
	a = attempt.Attempt{ID: rand.Uint64() | 1, Ticket: r.Ticket, HasNewFeatures: r.HasNewFeatures}
	for ; r != nil; r = r.next {
		if cas.At(r.At).Round() != cas.At(a.At).Round() {
			return a, false
		}
		a.At = max(a.At, r.At)
		// An inquiry searches only the notes of the invocation's key and of the commit record. If
		// the transaction begins with another key, it must therefore use the commit record.
		a.UsesCommitRecord = a.UsesCommitRecord || !bytes.Equal(r.key, key)
		// The size of a note is limited. Beyond the limit, a response would not be kept, so only
		// the ID of the invocation is added.
		if len(a.Invocations) > attempt.MaxNotesBytes {
			a.Invocations = attempt.AppendWrite(a.Invocations, r.ID, nil)
		} else {
			a.Invocations = append(a.Invocations, r.write...)
		}
	}
	return a, true
}

// transact serves a transaction, which may commit the changes of invocations.
func (v *invocations) transact(ctx context.Context, req []byte) []byte {
	results, _ := ctx.Value(resultsKey{}).(*invocationResult)
	if results == nil {
		return v.calls.call(ctx, req)
	}

	op, err := wire.DecodeOp(req)
	if err != nil || !op.Changes() {
		return v.calls.call(ctx, req)
	}

	// The ticket, and the inquiries of the senders, concern the partition of the invocations.
	if ring.PartitionOf(op.Key) != ring.PartitionOf(results.key) {
		op.Txn.Home, op.Key = results.key, results.key
		req = op.Encode()
	}
	if a, ok := results.commitAttempt(op.Key); ok {
		_, response, _ := attempt.Unwrap(v.calls.call(ctx, a.AppendTo(slices.Clip(req))))
		if len(response) > 0 {
			return response
		}
	}

	// The transaction has not committed. Void its invocations, so that their senders repeat them.
	// It fails like a write (the argument true) whose condition is not met.
	for r := results; r != nil; r = r.next {
		r.isVoid.Store(true)
	}
	return wire.AppendOpWriteError(nil, &wire.ConditionError{})
}
