package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"kvd/replication/version"
)

// MaxExpires is the last moment at which a value can end, in milliseconds since 1970: the end of
// the year 9999.
const MaxExpires = 253_402_300_799_999

// ExpiryError refuses a time at which no value can end. Nothing was written. It matches
// ErrBadRequest.
type ExpiryError struct{ Reason string }

func (e *ExpiryError) Error() string { return e.Reason }

func (e *ExpiryError) Unwrap() error { return ErrBadRequest }

// ErrClock refuses a write that expires: the clock of the node is not that of the others. Nothing
// was written.
var ErrClock = errors.New("the node's clock is not synchronized with the cluster")

// Ends reports whether a write has a value that expires.
func (o *Op) Ends() bool { return o.TTL > 0 || o.Expires > 0 }

func (o *Op) checkExpiry() error {
	if max(o.TTL, o.Expires) > MaxExpires {
		return &ExpiryError{"the expiry time must not be later than the year 9999"}
	}
	return nil
}

// EndsAt returns when the value of a write ends that is made at a time of day, both in milliseconds
// since 1970; 0: never.
func (o *Op) EndsAt(now int64) (uint64, error) {
	if !o.Ends() {
		return 0, nil
	}
	at := o.Expires
	if o.TTL > 0 {
		at = uint64(max(now, 0)) + o.TTL
	}
	switch {
	case at > MaxExpires:
		return 0, &ExpiryError{"the expiry time must not be later than the year 9999"}
	case at <= uint64(max(now, 0)):
		// Front ends recognize the last three words, also in the responses of other versions.
		return 0, &ExpiryError{fmt.Sprintf("a value cannot expire at %s, which is past",
			time.UnixMilli(int64(at)).UTC().Format(time.RFC3339))}
	}
	return at, nil
}

// expiry reads when the value of a write ends.
func (d *Decoder) expiry(o *Op, flags byte) {
	switch flags & (opExpires | opTTL) {
	case 0:
		return
	case opExpires:
		o.Expires = d.Uvarint()
	case opTTL:
		o.TTL = d.Uvarint()
	default:
		d.Fail("both a TTL and an expiry time")
	}
	if !o.Ends() {
		d.Fail("TTL or expiry time of 0")
	}
	if o.Tombstone {
		d.Fail("delete with an expiry")
	}
}

func appendExpiry(dst []byte, values []version.Sibling) []byte {
	for _, v := range values {
		dst = binary.AppendUvarint(dst, v.Expires)
	}
	return dst
}

func (d *Decoder) expiries(dst []uint64, n int) []uint64 {
	for range n {
		dst = append(dst, d.Uvarint())
	}
	return dst
}
