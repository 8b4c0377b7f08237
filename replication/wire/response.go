package wire

import (
	"bytes"
	"encoding/binary"
	"slices"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file encodes and decodes the responses to the reads and writes of an Op.

// AppendReadResponse appends the response to a read. After the status byte come the values (none
// for a key that was deleted or never written), the causal context, and the nodes whose responses
// counted toward the quorum:
//
//	n uvarint | n values | context | m uvarint | m node numbers u32
//
// If the request has TellExpiry, each value has an expiry time as a uvarint, 0 for never. A Detail
// follows if the request asks for one.
func AppendReadResponse(dst []byte, op *Op, o *version.Object, now int64, cluster uint64,
	nodes []ring.NodeID) []byte {
	var scratch [contextScratchBytes]byte
	context := version.AppendContext(scratch[:0], o.Clock, o.MaxStamp(), cluster, op.Key)
	values := o.Siblings
	// A single value that is neither deleted nor expiring needs no filtering.
	if len(values) != 1 || values[0].Tombstone || values[0].Expires != 0 {
		values = o.ValuesAt(now)
	}
	return Detail{Now: now}.AppendTo(AppendValuesResponse(dst, op, values, context, nodes), op)
}

// contextScratchBytes fits the causal context of a vector clock with about eight actors.
const contextScratchBytes = 128

// AppendValuesResponse is like AppendReadResponse, but takes the values and an encoded context, and
// appends no Detail.
func AppendValuesResponse(dst []byte, op *Op, values []version.Sibling, context []byte,
	nodes []ring.NodeID) []byte {
	size := responseOverheadBytes + len(context) + 4*len(nodes)
	for i := range values {
		size += len(values[i].Value) + binary.MaxVarintLen32
	}
	dst = appendValues(append(slices.Grow(dst, size), byte(StatusOK)), values)
	dst = appendNodes(fields.AppendField(dst, context), nodes)
	if op.TellExpiry {
		dst = appendExpiry(dst, values)
	}
	return dst
}

// AppendWriteResponse appends the response to a write, with a causal context that encodes seen.
func AppendWriteResponse(dst []byte, seen version.Context, newest version.Stamp, cluster uint64,
	key []byte, nodes []ring.NodeID) []byte {
	var scratch [contextScratchBytes]byte
	return AppendWritten(dst, seen.AppendTo(scratch[:0], newest, cluster, key), nodes)
}

// AppendBatchResponse appends the response to a batch, which is that of a write without a context.
func AppendBatchResponse(dst []byte, nodes []ring.NodeID) []byte {
	return AppendWritten(dst, nil, nodes)
}

// AppendWritten appends the response to a write: the causal context of the written value, and then
// the nodes that stored it.
func AppendWritten(dst, context []byte, nodes []ring.NodeID) []byte {
	dst = slices.Grow(dst, responseOverheadBytes+len(context)+4*len(nodes)+clockBytes)
	return appendNodes(fields.AppendField(append(dst, byte(StatusOK)), context), nodes)
}

// responseOverheadBytes is reserved for the status byte and the counts of a response, so that its
// buffer is allocated only once.
const responseOverheadBytes = 8

// clockBytes is reserved for the wall clock that ends the response to a write with Op.Ceiling.
const clockBytes = 8

func appendNodes(dst []byte, nodes []ring.NodeID) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(nodes)))
	for _, id := range nodes {
		dst = binary.LittleEndian.AppendUint32(dst, id.Number())
	}
	return dst
}

// Response is the decoded response to a read or a write. Its slices alias the message.
type Response struct {
	Values  [][]byte
	Expires []uint64 // expiry times of the values, if requested
	Context []byte
	Nodes   []uint32
	Detail  Detail // if requested
	// IsAtRest means that a synced read has included all owners of a partition that is not moving.
	IsAtRest bool
}

const nodeBytes = 4 // size of an encoded node number

// values reads the values of a key and appends them to dst.
func (d *Decoder) values(dst [][]byte) [][]byte {
	n := d.Uvarint()
	if n > min(uint64(len(d.Rest)), version.MaxMergedSiblings) {
		d.Fail("too many values")
		return nil
	}
	for range n {
		dst = append(dst, d.Field())
	}
	return dst
}

// DecodeOpResponse decodes the response body of a successful read, or of a write if read is false.
func DecodeOpResponse(body []byte, read bool) (a Response, err error) {
	d := Decode(body)
	if read {
		a.Values = d.values(nil)
	}

	a.Context = d.Field()
	n := d.Uvarint()
	if n > uint64(len(d.Rest)/nodeBytes) {
		d.Fail("node count exceeds the message length")
		n = 0
	}
	for range n {
		a.Nodes = append(a.Nodes, d.Fixed32())
	}
	if len(d.Rest) > 0 && read {
		a.Expires = d.expiries(nil, len(a.Values))
	}

	if len(d.Rest) > 0 && read {
		a.Detail = d.detail()
		d.Rest, a.IsAtRest = bytes.CutPrefix(d.Rest, []byte{atRestByte})
	}
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return Response{}, &MessageError{Kind: KindRead, Reason: d.Reason}
	}
	return a, nil
}
