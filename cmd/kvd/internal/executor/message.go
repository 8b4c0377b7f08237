package executor

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/kv"
	"kvd/replication/fields"
	"kvd/replication/wire"
)

// In a cluster, a command runs at the leader of its partition. This file encodes the request to
// that leader and its response, which are the payloads of cluster.Cluster.Invoke. A request
// either executes a command ('x') or fetches the next chunk of a large result ('f'); the type
// request describes its parts. A field is a uvarint length and that many bytes.
//
//	request:   'x' | mode u8 | reads uvarint | count uvarint | key field... | command
//	           'f' | result ID uvarint | offset uvarint
//	response:  'r' | result ID uvarint, 0 in the last chunk | chunk of the result
//	           's' | index in sentinels u8
//	           'n' | size of a result that exceeds the limit of the request, uvarint
//	           'm' | the key whose queue the command should join instead
//	           'e' | error response of package wire
//
// The lower three bits of the mode hold options of the transaction; see jobMode. If the upper five
// bits are a number n other than 0, the result must be smaller than 1<<n bytes.
//
// A command is that of a front end, or a sequence of them. If the leader responds with
// errNotUnderstood, the sender executes it. The size of the data is that of the replies, or of the
// values that were read if that is more. The sender chooses the length of its next sequence from
// it; see sequence.go.
//
//	sequence:  'q' | command field...
//	result:    size of the data uvarint | result field of each command that has run...
const (
	executeRequest   = 'x' // wire value
	fetchRequest     = 'f' // wire value
	sequenceCommand  = 'q' // wire value
	chunkResponse    = 'r' // wire value
	sentinelResponse = 's' // wire value
	sizeResponse     = 'n' // wire value
	movedResponse    = 'm' // wire value
	errorResponse    = 'e' // wire value
)

// errNotUnderstood means that the leader has not executed a command, because it cannot decode it.
// The command may have been added in a later version.
var errNotUnderstood = errors.New("the partition leader cannot decode the command")

// sentinels are the errors that have no status in package wire. Their indexes are wire values.
var sentinels = []error{errNotUnderstood, frontend.ErrSeveralKeys, frontend.ErrTooLarge}

// resultSizeError means that a command has not been committed, because its result exceeds the limit
// in the request. Its value is the size of that result.
type resultSizeError int

func (e resultSizeError) Error() string { return fmt.Sprintf("the result has %d bytes", int(e)) }

// movedError means that a command has not been committed, because of a conflict on a key in another
// partition. Its value is that key.
type movedError string

func (e movedError) Error() string { return "the command belongs in the queue of another key" }

const resultLimitShift = 3 // wire value

// limitResult sets the limit of the result in an encoded request to 1<<n bytes.
func limitResult(request []byte, n int) {
	request[1] = request[1]%(1<<resultLimitShift) | byte(min(n, 31))<<resultLimitShift
}

// admitsResult reports whether the sender of a request accepts a result of the given size.
func (m jobMode) admitsResult(size int) bool {
	n := m >> resultLimitShift
	return n == 0 || size>>n == 0
}

// request is a decoded request to a leader. It asks either for the execution of a command or, if
// isFetch is set, for the next chunk of a large result; see results.go.
type request struct {
	mode    jobMode
	keys    [][]byte // at least one; the first selects the queue
	reads   int      // how many of the first keys the command may read
	command []byte   // not empty

	isFetch          bool
	resultID, offset uint64
}

// appendHead appends a request for execution, except for its command.
func (r *request) appendHead(dst []byte) []byte {
	dst = binary.AppendUvarint(append(dst, executeRequest, byte(r.mode)), uint64(r.reads))
	dst = binary.AppendUvarint(dst, uint64(len(r.keys)))
	for _, key := range r.keys {
		dst = fields.AppendField(dst, key)
	}
	return dst
}

func appendFetch(dst []byte, id uint64, offset int) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(append(dst, fetchRequest), id), uint64(offset))
}

func decodeRequest(payload []byte) (r request, err error) {
	d := fields.Decoder{Rest: payload}
	switch d.Byte() {
	case fetchRequest:
		r = request{isFetch: true, resultID: d.Uvarint(), offset: d.Uvarint()}

	case executeRequest:
		r.mode = jobMode(d.Byte())
		reads := d.Uvarint()
		count := d.Uvarint()
		for uint64(len(r.keys)) < count && d.Reason == "" {
			r.keys = append(r.keys, d.Field())
		}
		r.reads = int(reads)
		r.command = d.Rest
		if count == 0 || reads > count || len(r.command) == 0 {
			d.Fail("no key or no command")
		}

	default:
		d.Fail("unknown kind of request")
	}

	if d.Reason != "" {
		return request{}, errors.New(d.Reason)
	}
	return r, nil
}

func appendChunk(dst []byte, id uint64, chunk []byte) []byte {
	dst = append(slices.Grow(dst, 1+binary.MaxVarintLen64+len(chunk)), chunkResponse)
	return append(binary.AppendUvarint(dst, id), chunk...)
}

// appendFailure appends the response for an error. An unknown outcome takes precedence over its
// cause, which on its own would tell the sender that the command was not executed.
func appendFailure(dst []byte, err error) []byte {
	if frontend.IsInDoubt(err) {
		return wire.AppendText(append(dst, errorResponse), wire.StatusInDoubt, err)
	}
	if size, ok := err.(resultSizeError); ok {
		return binary.AppendUvarint(append(dst, sizeResponse), uint64(size))
	}
	if key, ok := err.(movedError); ok {
		return append(append(dst, movedResponse), key...)
	}
	if i := slices.IndexFunc(sentinels, func(e error) bool { return errors.Is(err, e) }); i >= 0 {
		return append(dst, sentinelResponse, byte(i))
	}
	return wire.AppendOpError(append(dst, errorResponse), err)
}

// withLimit completes a decoded error about a key or value that is too large. The encoding has only
// the actual size, so withLimit adds the maximum that applies in a cluster.
func withLimit(err error) error {
	if e, ok := errors.AsType[*kv.ValueSizeError](err); ok {
		e.Max = wire.MaxObjectValueBytes
	}
	if e, ok := errors.AsType[*kv.KeySizeError](err); ok {
		e.Max = wire.MaxObjectKeyBytes
	}
	return err
}

// errMalformed is the error of a response that says nothing about the outcome of its command.
var errMalformed = errors.New("malformed response from the partition leader")

// decodeResponse returns a chunk of a result, or the error of the command. id is 0 if no chunk
// follows.
func decodeResponse(response []byte) (id uint64, chunk []byte, err error) {
	d := fields.Decoder{Rest: response}
	switch d.Byte() {
	case chunkResponse:
		id = d.Uvarint()
		if d.Reason == "" && (id == 0 || len(d.Rest) > 0) {
			return id, d.Rest, nil
		}
	case sentinelResponse:
		if i := int(d.Byte()); d.Reason == "" && i < len(sentinels) {
			return 0, nil, sentinels[i]
		}
	case sizeResponse:
		if size := d.Uvarint(); d.Reason == "" && size < 1<<30 {
			return 0, nil, resultSizeError(size)
		}
	case movedResponse:
		if len(d.Rest) > 0 {
			return 0, nil, movedError(d.Rest)
		}
	case errorResponse:
		if _, err = wire.DecodeResponse(d.Rest); err != nil && !has[*wire.MessageError](err) {
			return 0, nil, withLimit(err)
		}
	}

	return 0, nil, fmt.Errorf("%w (%d bytes)", errMalformed, len(response))
}
