package wire

import (
	"encoding/binary"
	"time"

	"kvd/replication/fields"
)

// SnapshotStep is what a KindSnapshot request does. The values are part of the wire format.
type SnapshotStep uint8

const (
	SnapshotOpen    SnapshotStep = 0 // lower, upper; returns a SnapshotLease
	SnapshotPage    SnapshotStep = 1 // handle, lower, upper, entries; returns a page
	SnapshotRead    SnapshotStep = 2 // handle, keys; returns a page
	SnapshotRenew   SnapshotStep = 3 // handle
	SnapshotRelease SnapshotStep = 4 // handle
)

// MaxSnapshotKeys limits the keys of a SnapshotRead. That many of the largest keys fit a request.
const MaxSnapshotKeys = 100

// SnapshotHandle names a snapshot that a standalone node keeps for a client. It is random, so a
// node that has restarted cannot mistake it for that of another snapshot.
type SnapshotHandle [16]byte

// SnapshotRequest is a decoded KindSnapshot request. Step determines which fields are used.
//
// Pages have the format of a [ClusterPage] with expiry times. The page of a SnapshotRead has the
// first keys of the request, as many as fit, and no values for a key that does not exist.
type SnapshotRequest struct {
	Step   SnapshotStep
	Handle SnapshotHandle
	// Lower and Upper bound a page. For SnapshotOpen they name keys that the user may read, so that
	// a user without any such right cannot make the node keep old data.
	Lower, Upper []byte
	Entries      uint64 // as in a Request
	Keys         [][]byte
}

// Op returns the request in the form in which a client sends it.
func (r *SnapshotRequest) Op() *Op {
	b := []byte{byte(r.Step)}
	if r.Step != SnapshotOpen {
		b = append(b, r.Handle[:]...)
	}
	switch r.Step {
	case SnapshotOpen:
		b = fields.AppendField(fields.AppendField(b, r.Lower), r.Upper)
	case SnapshotPage:
		b = fields.AppendField(fields.AppendField(b, r.Lower), r.Upper)
		b = binary.AppendUvarint(b, r.Entries)
	case SnapshotRead:
		for _, key := range r.Keys {
			b = fields.AppendField(b, key)
		}
	}
	return &Op{Kind: KindSnapshot, Value: b}
}

// DecodeSnapshotRequest decodes a request. The slices in the result alias msg.
func DecodeSnapshotRequest(msg []byte) (r SnapshotRequest, err error) {
	d := Decode(msg)
	if Kind(d.Byte()) != KindSnapshot {
		d.Fail(unknownKind)
	}
	r.Step = SnapshotStep(d.Byte())
	if r.Step != SnapshotOpen {
		copy(r.Handle[:], d.Take(len(r.Handle)))
	}

	switch r.Step {
	case SnapshotOpen:
		r.Lower, r.Upper = d.Field(), d.Field()
		if len(r.Upper) > 0 && string(r.Lower) >= string(r.Upper) { // any user may read no keys
			d.Fail("empty range")
		}
	case SnapshotPage:
		r.Lower, r.Upper = d.Field(), d.Field()
		r.Entries = d.Uvarint()
	case SnapshotRead:
		for d.Reason == "" && (len(r.Keys) == 0 || len(d.Rest) > 0) {
			key := d.Field()
			if len(key) == 0 || len(r.Keys) == MaxSnapshotKeys {
				d.Fail("an empty key, or too many keys")
			}
			r.Keys = append(r.Keys, key)
		}
	case SnapshotRenew, SnapshotRelease:
		// No further arguments.
	default:
		d.Fail("unknown step")
	}

	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return SnapshotRequest{}, &MessageError{Kind: KindSnapshot, Reason: d.Reason}
	}
	return r, nil
}

// SnapshotLease is the response to a SnapshotOpen.
type SnapshotLease struct {
	Handle SnapshotHandle
	Period time.Duration // the node releases the snapshot after this long without a request
}

// AppendTo appends the response body.
func (l SnapshotLease) AppendTo(dst []byte) []byte {
	return binary.AppendUvarint(append(dst, l.Handle[:]...), uint64(l.Period.Milliseconds()))
}

// DecodeSnapshotLease decodes a response body.
func DecodeSnapshotLease(body []byte) (l SnapshotLease, err error) {
	d := Decode(body)
	copy(l.Handle[:], d.Take(len(l.Handle)))
	l.Period = time.Duration(d.size()) * time.Millisecond
	if d.Reason == "" && (l.Period == 0 || len(d.Rest) > 0) {
		d.Fail("invalid lease")
	}
	if d.Reason != "" {
		return SnapshotLease{}, &MessageError{Kind: KindSnapshot, Reason: d.Reason}
	}
	return l, nil
}
