package attempt

import (
	"encoding/binary"
	"sync/atomic"
	"time"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file encodes attempts and their outcomes, and caches tickets. An attempt is one transmission
// of a linearizable write, and an inquiry asks whether it was applied. The leader decides that from
// notes, in which acceptors record the writes behind each version. doc.go explains the protocol.
//
// The commit record is the Paxos record through which a partition commits transactions on several
// keys. The purge generation rises whenever a partition purges tombstones. See package cas.

// Ticket is the state of a partition at some time before an attempt. It bounds how far back an
// inquiry must search. With the zero Ticket, an attempt is refused, and so only fetches a ticket.
type Ticket struct {
	At  uint64 // a position in the order of proposals; see cas.At
	Gen uint64 // a purge generation that the partition has had
}

// Attempt is the decoded form of wire.Op.Attempt. Its encoding is:
//
//	wire.AttemptMarker | flags u8 | id u64 | at uvarint | gen uvarint
//	| for each invocation: id u64 | response field
type Attempt struct {
	ID uint64
	Ticket
	IsInquiry bool
	// WantsAll asks for the tickets of all partitions that the responding node leads.
	WantsAll bool
	// HasNewFeatures means that ring.HasNewFeatures was true before the attempt; see
	// [Search.IsNotApplied].
	HasNewFeatures bool

	// An invocation, such as a Redis script, commits its changes with a transaction. Invocations
	// holds the ID and response (see AppendWrite) of each invocation that this transaction commits,
	// and is copied into its note. The ticket of the transaction is the latest of their tickets.
	Invocations []byte
	// UsesCommitRecord makes a transaction on one key use the commit record, as one on several keys
	// does. An inquiry about an invocation searches only the notes of the invocation's key and of
	// the commit record. The flag is therefore set if the transaction writes some other key.
	UsesCommitRecord bool
}

const (
	flagInquiry = 1 << iota
	flagWantsAll
	flagUsesCommitRecord
	flagHasNewFeatures
	flagsKnown = 1<<iota - 1
)

// maxInvocationsBytes keeps the notes of a transaction small beside the limit of a message.
const maxInvocationsBytes = 1 << 20

// MaxBytes is an upper bound on the size of an encoded Attempt without invocations.
const MaxBytes = 10 + 2*binary.MaxVarintLen64

// AppendTo appends the encoding of a.
func (a *Attempt) AppendTo(dst []byte) []byte {
	flags := byte(0)
	if a.IsInquiry {
		flags |= flagInquiry
	}
	if a.WantsAll {
		flags |= flagWantsAll
	}
	if a.UsesCommitRecord {
		flags |= flagUsesCommitRecord
	}
	if a.HasNewFeatures {
		flags |= flagHasNewFeatures
	}
	dst = binary.LittleEndian.AppendUint64(append(dst, wire.AttemptMarker, flags), a.ID)
	return append(a.Ticket.appendTo(dst), a.Invocations...)
}

func (t Ticket) appendTo(dst []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(dst, t.At), t.Gen)
}

// Decode decodes the output of AppendTo. The result aliases b.
func Decode(b []byte) (Attempt, error) {
	d := fields.Decoder{Rest: b}
	marker := d.Byte()
	flags := d.Byte()
	a := Attempt{ID: d.Fixed64(), Ticket: Ticket{d.Uvarint(), d.Uvarint()},
		IsInquiry: flags&flagInquiry != 0, WantsAll: flags&flagWantsAll != 0,
		UsesCommitRecord: flags&flagUsesCommitRecord != 0,
		HasNewFeatures:   flags&flagHasNewFeatures != 0}
	a.Invocations = d.Rest

	isHeadValid := d.Reason == "" && marker == wire.AttemptMarker && a.ID != 0 &&
		flags&^flagsKnown == 0
	_, areWritesValid := countWrites(a.Invocations) // they are encoded like the writes of a note
	if !isHeadValid || !areWritesValid || len(a.Invocations) > maxInvocationsBytes {
		return Attempt{}, &wire.MessageError{Reason: "malformed attempt"}
	}
	return a, nil
}

// status is the wire.Status that marks a wrapped response. Such a response states the outcome of an
// attempt, or of the attempt that an inquiry is about. The inner response is empty if the attempt
// was not applied, and never will be. Any other response to an inquiry says nothing about the
// attempt.
//
//	status | tickets field | inner response
//	ticket: partition uvarint | at uvarint | gen uvarint
const status = 31 // wire value; it continues the list of wire.Status

// AppendTicket appends the ticket of a partition to the list for Wrap.
func AppendTicket(dst []byte, part ring.Partition, t Ticket) []byte {
	return t.appendTo(binary.AppendUvarint(dst, uint64(part)))
}

// Wrap returns the response that states an outcome.
func Wrap(tickets, inner []byte) []byte {
	dst := make([]byte, 0, 1+binary.MaxVarintLen32+len(tickets)+len(inner))
	return append(fields.AppendField(append(dst, status), tickets), inner...)
}

// Unwrap is the inverse of Wrap. It returns any other response as inner.
func Unwrap(response []byte) (tickets, inner []byte, isOutcome bool) {
	if len(response) == 0 || response[0] != status {
		return nil, response, false
	}
	d := fields.Decoder{Rest: response[1:]}
	tickets = d.Field()
	if d.Reason != "" {
		return nil, response, false
	}
	return tickets, d.Rest, true
}

// StatusOf returns the status of a response, or of the one that it wraps. An attempt that was not
// applied counts as a success, because its sender just makes another one.
func StatusOf(response []byte) wire.Status {
	if _, inner, _ := Unwrap(response); len(inner) > 0 {
		return wire.Status(inner[0])
	}
	return wire.StatusOK
}

// Table holds the latest known ticket of each partition. It is safe for concurrent use. Any earlier
// position and any earlier generation make a valid ticket, so the two need not change together.
type Table [ring.Partitions]struct{ at, gen atomic.Uint64 }

// Get returns the ticket of a partition.
func (t *Table) Get(part ring.Partition) Ticket {
	return Ticket{t[part].at.Load(), t[part].gen.Load()}
}

// Set replaces the ticket of a partition.
func (t *Table) Set(part ring.Partition, ticket Ticket) {
	t[part].at.Store(ticket.At)
	if t[part].gen.Load() != ticket.Gen {
		t[part].gen.Store(ticket.Gen)
	}
}

// Merge stores the tickets of a response. The first one is for the partition of the request, and
// always applies. The others may come from a node that has been deposed meanwhile. Each of them
// therefore applies only if no ticket is known, or if it is no earlier and is not a guess. A later
// generation is valid from any node.
func (t *Table) Merge(tickets []byte) {
	d := wire.Decode(tickets)
	for isFirst := true; len(d.Rest) > 0; isFirst = false {
		part := d.Uvarint()
		ticket := Ticket{d.Uvarint(), d.Uvarint()}
		if d.Reason != "" || part >= ring.Partitions {
			return
		}

		known := t[part].at.Load()
		isLater := ticket.At >= known && !ticket.isGuess()
		if isFirst || known == 0 || isLater {
			t.Set(ring.Partition(part), ticket)
		} else if ticket.Gen > t[part].gen.Load() {
			t[part].gen.Store(ticket.Gen)
		}
	}
}

// sequenceMask selects the part of a position that counts within its round; see cas.At.
const sequenceMask = 1<<24 - 1

// isGuess reports whether the ticket may be for a round that has not begun. A node that expects to
// lead a partition issues a ticket for the start of the next round.
func (t Ticket) isGuess() bool { return t.At&sequenceMask == 0 }

// refreshInterval keeps tickets so recent that the acceptors still have all notes since then.
const refreshInterval = 2 * time.Second

// Refresh decides when a sender sets Attempt.WantsAll for one node. It is safe for concurrent use.
type Refresh struct{ next atomic.Int64 }

// IsDue returns true about once in refreshInterval. now is any monotonic time.
func (r *Refresh) IsDue(now time.Duration) bool {
	next := r.next.Load()
	return int64(now) >= next && r.next.CompareAndSwap(next, int64(now+refreshInterval))
}
