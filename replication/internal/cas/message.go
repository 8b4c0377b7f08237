package cas

import (
	"encoding/binary"
	"errors"
	"slices"

	"kvd/replication/fields"
	"kvd/replication/version"
)

// Kind is the type of a Message. Requests from the leader are odd, and the response to a request is
// the next number. The values are part of the wire format.
type Kind uint8

const (
	Promise   Kind = 1 // Paxos prepare: requests a promise for Round
	Promised  Kind = 2
	Learn     Kind = 3 // requests the acceptor's record of Key
	Learned   Kind = 4
	Accept    Kind = 5 // Paxos accept: proposes Record for Key
	Accepted  Kind = 6
	Confirm   Kind = 7 // checks that Round is still the promised round
	Confirmed Kind = 8
	Compare   Kind = 9 // requests the Merkle root of the partition
	Compared  Kind = 10
)

// IsResponse reports whether k is a response from an acceptor.
func (k Kind) IsResponse() bool { return k%2 == 0 }

// ReportsVotes reports whether the response to a request of kind k describes stored records. It
// must then wait until the promise of the round is durable, and with it all earlier votes.
func (k Kind) ReportsVotes() bool { return k == Learn || k == Compare }

// Message is a request from a leader to an acceptor, or the response to it. A comment that begins
// with a Kind gives the meaning of a field in that kind of message.
//
// An acceptor votes for a record by storing the leader's proposal of it. It can also receive a
// record as a copy, through repair. Only votes prove that a record was chosen, so the responses
// tell the two apart:
//
//   - In Learned, IsVote means that Record is a vote, and not a copy.
//   - In Compared, records up to the round Copied may be copies; see AcceptorState.Copied.
//   - In Promised, IsVote instead means that the acceptor may vote at all. One that has lost its
//     disk may not until it has recovered; see [AcceptorRecovery].
//
// The commit record is the register through which the partition commits transactions; see the
// package comment.
type Message struct {
	Kind    Kind
	Verdict Verdict       // responses only
	IsVote  bool          // Learned, Promised: see above
	Round   uint64        // round of the request
	ID      uint64        // ID of the request, which the response repeats
	Leader  version.Actor // Promise: the proposer; responses: the holder of the current promise
	Gen     uint64        // the purge generation that the sender knows; see AcceptorState.Gen
	Last    uint64        // responses: the round that the acceptor has promised
	Key     []byte        // Learn, Accept, and their responses
	Record  Record        // Accept, Learned; Promised: the commit record, without its value
	Root    uint64        // Compared: the Merkle root of all records
	Copied  uint64        // Compared: the last round whose records may be copies

	// UsesReserve lets an acceptor with a full disk store the record of an Accept. It is encoded in
	// the vote byte, which older acceptors ignore in a request.
	UsesReserve bool
}

// Encoding of a message. Numbers are minimal uvarints, holder is 8 bytes little-endian, and a field
// is a length followed by that many bytes.
//
//	kind u8 | verdict u8 | vote u8 | round | id | holder | gen | last | key field | object field
//
// Compared has the fields root and copied after last.

// AppendTo appends the wire encoding of the message.
func (m *Message) AppendTo(dst []byte) []byte {
	vote := byte(0)
	if m.IsVote || m.UsesReserve {
		vote = 1
	}

	dst = append(dst, byte(m.Kind), byte(m.Verdict), vote)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.Round), m.ID)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(m.Leader))
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.Gen), m.Last)
	if m.Kind == Compared {
		dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.Root), m.Copied)
	}

	dst = fields.AppendField(dst, m.Key)
	if m.Record.At == 0 {
		return fields.AppendField(dst, nil)
	}

	// The record is encoded as its version.Object. Encode that in place and then insert its length,
	// which avoids a temporary buffer.
	start := len(dst)
	dst = m.Record.Object().AppendTo(dst)
	var length [binary.MaxVarintLen64]byte
	return slices.Insert(dst, start, binary.AppendUvarint(length[:0], uint64(len(dst)-start))...)
}

// DecodeMessage decodes the output of [Message.AppendTo]. Key and Record.Value alias b.
func DecodeMessage(b []byte) (m Message, err error) {
	d := fields.Decoder{Rest: b}
	m.Kind = Kind(d.Byte())
	m.Verdict = Verdict(d.Byte())
	vote := d.Byte()
	m.IsVote = vote == 1 && m.Kind != Accept
	m.UsesReserve = vote == 1 && m.Kind == Accept

	m.Round = d.Uvarint()
	m.ID = d.Uvarint()
	m.Leader = version.Actor(d.Fixed64())
	m.Gen = d.Uvarint()
	m.Last = d.Uvarint()
	if m.Kind == Compared {
		m.Root = d.Uvarint()
		m.Copied = d.Uvarint()
	}

	m.Key = d.Field()
	if object := d.Field(); len(object) > 0 {
		var memory version.Arena
		o, err := memory.DecodeObject(object)
		ok := false
		m.Record, ok = RecordOf(o)
		if err != nil || !ok {
			d.Fail("no record")
		}
	}

	switch {
	case m.Kind < Promise || m.Kind > Compared || m.Verdict > Failed || vote > 1:
		d.Fail("unknown kind")
	case len(d.Rest) > 0:
		d.Fail("trailing bytes")
	case m.Kind == Accept && (m.Record.At.Round() != m.Round || m.Round == 0):
		d.Fail("record belongs to a different round")
	}

	if d.Reason != "" {
		return Message{}, errors.New("malformed Paxos message: " + d.Reason)
	}
	return m, nil
}
