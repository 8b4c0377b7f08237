package wire

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/fields"
)

// Status is the first byte of a response. The values are part of the wire format and are never
// renumbered. The comment on each value describes the body that follows it. A field is a length and
// that many bytes, and text is a field with the error message.
type Status uint8

const (
	StatusOK         Status = 0
	StatusNotFound   Status = 1
	StatusKeySize    Status = 2  // uvarint: the size refused
	StatusValueSize  Status = 3  // uvarint
	StatusBatchSize  Status = 4  // uvarint
	StatusDiskFull   Status = 5  // text
	StatusReadOnly   Status = 6  // text
	StatusCorrupt    Status = 7  // field: file, zigzag varint: offset, field: reason
	StatusClosed     Status = 8  // text
	StatusDraining   Status = 9  // text
	StatusInDoubt    Status = 10 // text
	StatusBadRequest Status = 11 // text
	StatusFailed     Status = 12 // text
	StatusSuspended  Status = 13 // text
	StatusExpired    Status = 14 // text

	StatusUnavailable Status = 15 // uvarint: required, uvarint: available
	StatusInDoubtOf   Status = 16 // uvarint: required, uvarint: acknowledged
	StatusEpoch       Status = 17 // uvarint: of the request, uvarint: of the node
	StatusOverloaded  Status = 18 // text
	StatusSiblings    Status = 19 // text
	StatusClock       Status = 20 // text

	StatusCondition       Status = 21 // Outcome
	StatusNotLinearizable Status = 22 // text
	StatusNotLeader       Status = 23 // u32: the node that leads the partition
	StatusNoNumber        Status = 24 // text
	StatusOverflow        Status = 25 // text
	StatusFuture          Status = 26 // text

	StatusCheck          Status = 27 // uvarint: index, TxnResult
	StatusCrossTag       Status = 28 // text
	StatusTxnTooLarge    Status = 29 // text
	StatusTxnUnsupported Status = 30 // text

	// Status 31 wraps the response to a request with Op.Attempt, and status 32 refuses a write
	// because of Op.Ceiling.

	StatusLocked  Status = 33 // text
	StatusAborted Status = 34 // text
)

var (
	// ErrDraining means that the node accepts no requests, because it is shutting down or the other
	// members reject it. Nothing was executed.
	ErrDraining = errors.New("node is shutting down")
	// ErrBadRequest rejects an invalid request, such as one with a consistency level above the
	// replication factor or with the context of another key. Nothing was executed.
	ErrBadRequest = errors.New("bad request")
	// ErrInDoubt means that the outcome of a write is unknown: no response arrived, or the node
	// could not determine the outcome. Repeating the write is safe unless another client has
	// written the key in the meantime, in which case it replaces that value. In a cluster,
	// repeating it with the context of a read made before the first attempt keeps the other value
	// as a sibling, except in a last-write-wins bucket.
	ErrInDoubt = errors.New("outcome unknown")
	// ErrTooManySiblings rejects a write that would give a key more than MaxSiblings siblings, or
	// siblings that are too large in total. Read the key and write it with the returned context. A
	// read returns this error if the siblings of all replicas do not fit in one response; each
	// replica can still be read at ONE.
	ErrTooManySiblings = errors.New("the key has too many siblings, or they are too large; read " +
		"the key (at ONE if the siblings do not fit in a response) and write it with the " +
		"returned context")
)

// RemoteError is a failure that a node reported, with the node's message as Text. It unwraps to the
// sentinel error for the response status, if there is one: kv.ErrDiskFull, kv.ErrReadOnly,
// kv.ErrSuspended, kv.ErrClosed, ErrDraining, ErrInDoubt, ErrOverloaded, ErrTooManySiblings,
// ErrBadRequest, ErrClock, ErrNotLinearizable, ErrNoNumber, ErrOverflow, ErrFuture,
// ErrCrossTag, ErrTxnTooLarge, ErrTxnUnsupported, ErrUnauthenticated, ErrDenied,
// ErrLossNotAccepted or context.DeadlineExceeded.
type RemoteError struct {
	Text     string
	Sentinel error
}

func (e *RemoteError) Error() string { return e.Text }

func (e *RemoteError) Unwrap() error { return e.Sentinel }

// ApplySizeError is returned by Client.Apply for a batch that does not fit in one message. Nothing
// was sent.
type ApplySizeError struct{ Bytes int }

func (e *ApplySizeError) Error() string {
	return fmt.Sprintf("batch of %d bytes exceeds the limit of %d bytes per request",
		e.Bytes, MaxApplyBytes)
}

// textStatuses lists the statuses whose body is an error message, with the sentinel error that each
// represents. The first match counts.
var textStatuses = []struct {
	status   Status
	sentinel error
}{
	{StatusDiskFull, kv.ErrDiskFull},
	{StatusReadOnly, kv.ErrReadOnly},
	{StatusSuspended, kv.ErrSuspended},
	{StatusExpired, context.DeadlineExceeded},
	{StatusClosed, kv.ErrClosed},
	{StatusDraining, ErrDraining},
	{StatusInDoubt, ErrInDoubt},
	{StatusOverloaded, ErrOverloaded},
	{StatusOverloaded, budget.ErrExhausted}, // decoded as the previous entry
	{StatusSiblings, ErrTooManySiblings},
	{StatusCrossTag, ErrCrossTag},
	{StatusTxnTooLarge, ErrTxnTooLarge},
	{StatusTxnUnsupported, ErrTxnUnsupported},
	{StatusBadRequest, ErrBadRequest},
	{StatusClock, ErrClock},
	{StatusNotLinearizable, ErrNotLinearizable},
	{StatusNoNumber, ErrNoNumber},
	{StatusOverflow, ErrOverflow},
	{StatusFuture, ErrFuture},
	{StatusLocked, ErrLocked},
	{StatusAborted, ErrAborted},
}

// AppendError appends the response that reports err for a request that has written nothing.
func AppendError(dst []byte, err error) []byte {
	if resp, ok := appendRejection(dst, err); ok {
		return resp
	}
	if resp, ok := appendFailure(dst, err); ok {
		return resp
	}
	return AppendText(dst, StatusFailed, err)
}

// AppendWriteError appends the response that reports err for a request that may have written
// something. A timeout or an unrecognized error does not tell whether the write took effect, so it
// is reported as an unknown outcome.
func AppendWriteError(dst []byte, err error) []byte {
	if resp, ok := appendRejection(dst, err); ok {
		return resp
	}
	if errors.Is(err, kv.ErrInDoubt) || errors.Is(err, context.DeadlineExceeded) {
		return AppendText(dst, StatusInDoubt, err)
	}
	if resp, ok := appendFailure(dst, err); ok {
		return resp
	}
	return AppendText(dst, StatusInDoubt, fmt.Errorf("%w: %w", ErrInDoubt, err))
}

// appendRejection encodes the errors that prove that the request had no effect.
func appendRejection(dst []byte, err error) (resp []byte, ok bool) {
	if resp, ok := appendRefusal(dst, err); ok { // an error of package access; see denied.go
		return resp, true
	}
	if errors.Is(err, kv.ErrNotFound) {
		return append(dst, byte(StatusNotFound)), true
	}
	if e, ok := errors.AsType[*kv.KeySizeError](err); ok {
		return appendSize(dst, StatusKeySize, e.Bytes), true
	}
	if e, ok := errors.AsType[*kv.ValueSizeError](err); ok {
		return appendSize(dst, StatusValueSize, e.Bytes), true
	}
	if e, ok := errors.AsType[*kv.BatchSizeError](err); ok {
		return appendSize(dst, StatusBatchSize, e.Bytes), true
	}
	return dst, false
}

// appendFailure encodes the other errors that have a status. One of them may also be the cause of
// an unknown outcome, which then takes precedence.
func appendFailure(dst []byte, err error) (resp []byte, ok bool) {
	for _, t := range textStatuses {
		if errors.Is(err, t.sentinel) {
			return AppendText(dst, t.status, err), true
		}
	}

	if e, ok := errors.AsType[*kv.CorruptError](err); ok {
		dst = append(dst, byte(StatusCorrupt))
		dst = fields.AppendField(dst, []byte(e.File))
		dst = binary.AppendVarint(dst, e.Offset)
		return fields.AppendField(dst, []byte(e.Reason)), true
	}
	if _, ok := errors.AsType[*MessageError](err); ok {
		return AppendText(dst, StatusBadRequest, err), true
	}
	return dst, false
}

func appendSize(dst []byte, s Status, size int) []byte {
	return binary.AppendUvarint(append(dst, byte(s)), uint64(size))
}

// AppendText appends a response with status s and the message of err.
func AppendText(dst []byte, s Status, err error) []byte {
	return fields.AppendField(append(dst, byte(s)), []byte(err.Error()))
}

// DecodeResponse returns the body of a successful response, or the error that the response reports.
func DecodeResponse(msg []byte) (body []byte, err error) {
	if len(msg) == 0 {
		return nil, &MessageError{Reason: "empty response"}
	}
	if Status(msg[0]) == StatusOK {
		return msg[1:], nil
	}

	d := Decode(msg[1:])
	err = d.failure(Status(msg[0]))
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return nil, &MessageError{Reason: fmt.Sprintf("response with status %d: %s",
			msg[0], d.Reason)}
	}
	return nil, err
}

// failure decodes the body of a response whose status is not StatusOK.
func (d *Decoder) failure(s Status) error {
	switch s {
	case StatusNotFound:
		return kv.ErrNotFound
	case StatusKeySize:
		size := d.size()
		return &kv.KeySizeError{Bytes: size,
			Max: exceededLimit(size, MaxObjectKeyBytes, kv.MaxKeyBytes)}
	case StatusValueSize:
		size := d.size()
		return &kv.ValueSizeError{Bytes: size,
			Max: exceededLimit(size, MaxObjectValueBytes, kv.MaxValueBytes)}
	case StatusBatchSize:
		return &kv.BatchSizeError{Bytes: d.size()}
	case StatusCorrupt:
		file := d.Field()
		offset := d.varint()
		reason := d.Field()
		return &kv.CorruptError{File: string(file), Offset: offset, Reason: string(reason)}
	case StatusUnavailable:
		return &UnavailableError{Need: d.size(), Got: d.size()}
	case StatusInDoubtOf:
		return &InDoubtError{Need: d.size(), Got: d.size()}
	case StatusEpoch:
		return &EpochError{Have: d.Uvarint(), Want: d.Uvarint()}
	case StatusCondition:
		return &ConditionError{d.outcome()}
	case StatusCheck:
		return &CheckError{Index: d.size(), TxnResult: d.txnResult()}
	case StatusNotLeader:
		return &NotLeaderError{d.Fixed32()}
	case StatusFailed:
		return failedError(string(d.Field()))
	}

	for _, t := range textStatuses {
		if s == t.status {
			return &RemoteError{Text: string(d.Field()), Sentinel: t.sentinel}
		}
	}
	d.Fail("unknown status")
	return nil
}

// size decodes a uvarint that is a size or a count.
func (d *Decoder) size() int {
	n := d.Uvarint()
	if n > 1<<40 {
		d.Fail("size out of range")
		return 0
	}
	return int(min(n, math.MaxInt)) // a 64-bit peer can report more than a 32-bit int holds
}

// varint decodes a signed integer in zigzag encoding.
func (d *Decoder) varint() int64 {
	u := d.Uvarint()
	return int64(u>>1) ^ -int64(u&1)
}

// exceededLimit returns the Max of a size error, which its response lacks. Only a cluster refuses a
// size that the engine accepts. 0 stands for the limit of the engine.
func exceededLimit(size, ofCluster, ofEngine int) int {
	if size > ofCluster && size <= ofEngine {
		return ofCluster
	}
	return 0
}
