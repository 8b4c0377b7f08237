package capture

import (
	"bytes"
	"encoding/binary"

	"kvd/replication/fields"
	"kvd/replication/wire"
)

// ID identifies a capture within its partition: round is the leader's Paxos round, and number
// counts the captures of the node. A request with the zero ID begins a capture.
type ID struct{ round, number uint64 }

func (id ID) appendTo(b []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(b, id.round), id.number)
}

// Request returns the request that begins or ends a capture of the keys that have a prefix and a
// tag. It has the form of a read of the given key, which must be in the tag's partition. Like any
// such read, it is routed to the partition leader, which confirms that it still leads.
func Request(prefix, tag, key []byte, id ID) *wire.Op {
	return &wire.Op{Kind: wire.KindRead, Key: key, Synced: true, IsCapture: true, Lower: prefix,
		Value: append(id.appendTo(nil), tag...)}
}

func decodeRequest(b []byte) (id ID, tag []byte, err error) {
	d := fields.Decoder{Rest: b}
	id = ID{d.Uvarint(), d.Uvarint()}
	return id, d.Rest, errorOf(&d)
}

// Write is the state that a write has given a key.
type Write struct {
	Key, Value []byte
	Version    uint64 // 0 for a deletion
	Expires    uint64 // in Unix milliseconds; 0 means never
}

// size estimates the memory of a captured write. Its key is stored twice: in w and as a map key.
func (w Write) size() int { return overheadBytes + 2*len(w.Key) + len(w.Value) }

func (w Write) clone() Write {
	return Write{bytes.Clone(w.Key), bytes.Clone(w.Value), w.Version, w.Expires}
}

// Result is the outcome of a request.
type Result byte

// The values are part of the protocol.
const (
	OK       Result = iota
	Lost            // the node does not have the capture; a new one may succeed
	TooLarge        // the writes have exceeded a transaction, or the node's memory for captures
)

// Response has the ID of a capture that has begun, or the last write of each key if it has ended.
type Response struct {
	Result Result
	ID     ID
	Writes []Write
}

func (r Response) appendTo(b []byte) []byte {
	b = r.ID.appendTo(append(b, byte(wire.StatusOK), byte(r.Result)))
	for _, w := range r.Writes {
		b = fields.AppendField(fields.AppendField(b, w.Key), w.Value)
		b = binary.AppendUvarint(binary.AppendUvarint(b, w.Version), w.Expires)
	}
	return b
}

// DecodeResponse decodes a response body, which the result aliases.
func DecodeResponse(body []byte) (Response, error) {
	d := fields.Decoder{Rest: body}
	r := Response{Result: Result(d.Byte()), ID: ID{d.Uvarint(), d.Uvarint()}}
	for len(d.Rest) > 0 && d.Reason == "" {
		r.Writes = append(r.Writes, Write{d.Field(), d.Field(), d.Uvarint(), d.Uvarint()})
	}
	return r, errorOf(&d)
}

func errorOf(d *fields.Decoder) error {
	if d.Reason == "" {
		return nil
	}
	return &wire.MessageError{Kind: wire.KindRead, Reason: d.Reason}
}
