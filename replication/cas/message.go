package cas

import (
	"encoding/binary"
	"errors"

	"kvd/replication/fields"
	"kvd/replication/version"
)

// Kind is a question of a holder, or the answer to it, which is the next one. Wire values.
type Kind uint8

const (
	Promise   Kind = 1 // me this round
	Promised  Kind = 2
	Learn     Kind = 3 // what have you of this key?
	Learned   Kind = 4
	Accept    Kind = 5 // this record
	Accepted  Kind = 6
	Confirm   Kind = 7 // is my round still the one that you have promised?
	Confirmed Kind = 8
)

// IsAnswer reports whether a message is for a holder.
func (k Kind) IsAnswer() bool { return k%2 == 0 }

// Message goes from a holder to an owner, or back.
type Message struct {
	Kind    Kind
	Verdict Verdict       // answers
	IsVote  bool          // Learned: the owner has accepted Record, and no copy; Promised: it votes
	Round   uint64        // of the question
	ID      uint64        // of the question; an answer repeats it
	Holder  version.Actor // Promise: who asks; answers: to whom the last round was promised
	Gen     uint64        // Accept: known to the holder; answers: that of the owner
	Last    uint64        // answers: the round that is promised
	Key     []byte        // Learn, Accept, and their answers
	Record  Record        // Accept, Learned
}

// The encoding of a message: numbers are uvarints in their shortest form, holder 8 bytes little
// endian, fields their length and their bytes.
//
//	kind u8 | verdict u8 | vote u8 | round | id | holder | gen | last | key field | object field

// AppendTo appends the message as it travels.
func (m *Message) AppendTo(dst []byte) []byte {
	vote := byte(0)
	if m.IsVote {
		vote = 1
	}
	dst = append(dst, byte(m.Kind), byte(m.Verdict), vote)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.Round), m.ID)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(m.Holder))
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.Gen), m.Last)
	dst = fields.AppendField(dst, m.Key)
	if m.Record.At == 0 {
		return fields.AppendField(dst, nil)
	}
	return fields.AppendField(dst, m.Record.Object().AppendTo(nil))
}

// DecodeMessage reads what AppendTo appends. Key and value are parts of b.
func DecodeMessage(b []byte) (m Message, err error) {
	d := fields.Decoder{Rest: b}
	m.Kind, m.Verdict = Kind(d.Byte()), Verdict(d.Byte())
	vote := d.Byte()
	m.IsVote = vote == 1
	m.Round, m.ID = d.Uvarint(), d.Uvarint()
	m.Holder = version.Actor(d.Fixed64())
	m.Gen, m.Last = d.Uvarint(), d.Uvarint()
	m.Key = d.Field()
	if object := d.Field(); len(object) > 0 {
		o, err := version.DecodeObject(object)
		ok := false
		if m.Record, ok = RecordOf(o); err != nil || !ok {
			d.Fail("no record")
		}
	}
	switch {
	case m.Kind < Promise || m.Kind > Confirmed || m.Verdict > Failed || vote > 1:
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
