package register

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"kvd/replication/fields"
	"kvd/replication/ring"
)

// Kind is the type of a Message. The values are part of the wire format and must not change. Query
// and Open serve the bootstrap of a new register; see the package comment.
type Kind uint8

const (
	Prepare  Kind = 1 // phase 1: requests a promise for Ballot
	Promised Kind = 2 // grants the promise, and reports the last accepted value
	Accept   Kind = 3 // phase 2: proposes Value
	Accepted Kind = 4
	Refused  Kind = 5 // the acceptor has promised a higher ballot
	Query    Kind = 6 // asks whether bootstrap has finished; Ballot is only a request ID
	Open     Kind = 7 // response to Query: the node does not know that it has finished
)

// Message is a request from a proposer to an acceptor, or the response to it. A message that a node
// sends to itself need not be encoded.
type Message struct {
	Kind   Kind
	Key    string // name of the register
	Ballot Ballot // ballot of the request, which the response repeats
	Voter  Voter  // the acceptor: recipient of a request, or sender of a response
	Last   Ballot // Promised: the ballot of Value; Refused: the promised ballot
	Value  Value  // Promised, Accept
}

// formatError reports an invalid message, record or value.
type formatError struct{ What, Reason string }

func (e *formatError) Error() string {
	return fmt.Sprintf("malformed register %s: %s", e.What, e.Reason)
}

// Encodings. Numbers are minimal uvarints, a field is a length followed by that many bytes, and
// "n, n × x" is a list: its length, followed by that many x.
//
//	message  kind u8 | key field | ballot | voter | last, if Promised or Refused | value, if
//	         Promised or Accept
//	record   format u8 = 1 | promised ballot | accepted ballot | value
//	ballot   round | node field | proposal
//	voter    node field | disk u64, little endian
//	value    turn | n, n × ballot made | n, n × voter | n, n × voter before | data field
//
// The elements of a value are the fields of [Value]: Version, Made, Voters, Before and Data.
//
// For example, in round 2, proposal 7 of node "a" asks disk 9 of node "b" to accept "hi" for the
// register "k":
//
//	03  01 6b  02 01 61 07  01 62 09 00 00 00 00 00 00 00             accept, key, ballot, voter
//	02  01 02 01 61 07  01 01 62 09 00 00 00 00 00 00 00              turn 2, made, voters
//	00  02 68 69                                                      none before, data
//
// Node "b" then stores this record:
//
//	01  02 01 61 07  02 01 61 07                                      format, promised, accepted
//	02  01 02 01 61 07  01 01 62 09 00 00 00 00 00 00 00              the value, as above
//	00  02 68 69

const recordFormat = 1

// AppendTo appends the wire encoding of the message.
func (m *Message) AppendTo(dst []byte) []byte {
	dst = fields.AppendField(append(dst, byte(m.Kind)), []byte(m.Key))
	dst = appendVoter(appendBallot(dst, m.Ballot), m.Voter)
	if m.Kind == Promised || m.Kind == Refused {
		dst = appendBallot(dst, m.Last)
	}
	if m.Kind == Promised || m.Kind == Accept {
		dst = appendValue(dst, &m.Value)
	}
	return dst
}

// DecodeMessage decodes the output of [Message.AppendTo]. The result does not alias b.
func DecodeMessage(b []byte) (m Message, err error) {
	d := decoder{fields.Decoder{Rest: b}}
	m.Kind = Kind(d.Byte())
	if m.Kind < Prepare || m.Kind > Open {
		d.Fail("unknown kind")
	}

	m.Key = string(d.Field())
	m.Ballot = d.ballot()
	m.Voter = d.voter()
	if m.Kind == Promised || m.Kind == Refused {
		m.Last = d.ballot()
	}
	if m.Kind == Promised || m.Kind == Accept {
		m.Value = d.value()
	}

	// A bootstrap list has no disk IDs yet, so it cannot be the voters of a proposed value.
	if m.Kind == Accept && (len(m.Value.Voters) == 0 || isBootstrap(m.Value.Voters)) {
		d.Fail("value has no voters")
	}
	if m.Kind != Prepare && m.Kind != Query && m.Voter.Disk == 0 {
		d.Fail("voter has no disk ID")
	}

	if err := d.end("message"); err != nil {
		return Message{}, err
	}
	return m, nil
}

// AppendTo appends the stored encoding of the record.
func (r *Record) AppendTo(dst []byte) []byte {
	dst = appendBallot(append(dst, recordFormat), r.Promised)
	return appendValue(appendBallot(dst, r.Accepted), &r.Value)
}

// DecodeRecord decodes the output of [Record.AppendTo]. The result does not alias b.
func DecodeRecord(b []byte) (r Record, err error) {
	d := decoder{fields.Decoder{Rest: b}}
	if d.Byte() != recordFormat {
		d.Fail("unknown format")
	}
	r = Record{Promised: d.ballot(), Accepted: d.ballot(), Value: d.value()}
	if err := d.end("record"); err != nil {
		return Record{}, err
	}
	return r, nil
}

// AppendTo appends the encoding in which nodes exchange a value outside a Paxos message: a format
// byte, followed by the value.
func (v *Value) AppendTo(dst []byte) []byte { return appendValue(append(dst, recordFormat), v) }

// DecodeValue decodes the output of [Value.AppendTo]. The result does not alias b.
func DecodeValue(b []byte) (v Value, err error) {
	d := decoder{fields.Decoder{Rest: b}}
	if d.Byte() != recordFormat {
		d.Fail("unknown format")
	}
	v = d.value()
	if err := d.end("value"); err != nil {
		return Value{}, err
	}
	return v, nil
}

func appendBallot(dst []byte, b Ballot) []byte {
	dst = fields.AppendField(binary.AppendUvarint(dst, b.Round), []byte(b.Node))
	return binary.AppendUvarint(dst, b.Proposal)
}

func appendVoter(dst []byte, v Voter) []byte {
	return binary.LittleEndian.AppendUint64(fields.AppendField(dst, []byte(v.Node)), v.Disk)
}

func appendValue(dst []byte, v *Value) []byte {
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, v.Version), uint64(len(v.Made)))
	for _, b := range v.Made {
		dst = appendBallot(dst, b)
	}
	for _, list := range [][]Voter{v.Voters, v.Before} {
		dst = binary.AppendUvarint(dst, uint64(len(list)))
		for _, voter := range list {
			dst = appendVoter(dst, voter)
		}
	}
	return fields.AppendField(dst, v.Data)
}

type decoder struct{ fields.Decoder }

func (d *decoder) ballot() Ballot {
	return Ballot{Round: d.Uvarint(), Node: ring.NodeID(d.Field()), Proposal: d.Uvarint()}
}

func (d *decoder) voter() Voter {
	return Voter{Node: ring.NodeID(d.Field()), Disk: d.Fixed64()}
}

func (d *decoder) made() (list []Ballot) {
	n := d.Uvarint()
	if n > maxMade {
		d.Fail("too many recorded changes")
	}
	for ; n > 0 && d.Reason == ""; n-- {
		list = append(list, d.ballot())
	}
	return list
}

func (d *decoder) voters() (list []Voter) {
	for n := d.Uvarint(); n > 0 && d.Reason == "" && len(list) <= maxVoters; n-- {
		list = append(list, d.voter())
	}
	if fault := validateVoters(list); fault != "" {
		d.Fail(fault)
	}
	return list
}

func (d *decoder) value() Value {
	return Value{Version: d.Uvarint(), Made: d.made(), Voters: d.voters(), Before: d.voters(),
		Data: bytes.Clone(d.Field())}
}

func (d *decoder) end(what string) error {
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return &formatError{what, d.Reason}
	}
	return nil
}
