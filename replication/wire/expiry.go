package wire

import (
	"encoding/binary"
	"errors"
	"time"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// MaxExpires is the latest possible expiry time, the end of the year 9999, in Unix milliseconds.
const MaxExpires = 253_402_300_799_999

// ExpiryError rejects an invalid or unsupported expiry. Nothing was written. It matches
// ErrBadRequest.
type ExpiryError struct{ Reason string }

func (e *ExpiryError) Error() string { return e.Reason }

func (e *ExpiryError) Unwrap() error { return ErrBadRequest }

// ErrClock rejects a write with an expiry because the node knows of no time on which a majority of
// the nodes agrees. Nothing was written.
var ErrClock = errors.New("the node's clock is not synchronized with the cluster")

// Ends reports whether the write, or a write of the transaction, has a TTL or an expiry time.
func (o *Op) Ends() bool {
	if o.TTL > 0 || o.Expires > 0 {
		return true
	}
	return o.Txn != nil && o.Txn.Ends()
}

// SeesDefaultTTL reports whether a request with keys sees the expiry times that come from the
// default TTL of a cache bucket. These are normally hidden from clients, with two exceptions. A
// synced read, which watchers and mirrors make, sees them, so that their copies expire too. So does
// a request for a bucket that is no longer a cache, so that a client can remove the expiry times.
func (o *Op) SeesDefaultTTL(caches ring.CacheBuckets) bool {
	if o.Txn == nil || len(caches) == 0 {
		_, isCached := caches.Of(o.Key)
		return o.Synced || !isCached
	}
	for key := range o.Txn.Keys() {
		if _, isCached := caches.Of(key); isCached {
			return false
		}
	}
	return true
}

func (o *Op) checkExpiry() error {
	if max(o.TTL, o.Expires) > MaxExpires {
		return &ExpiryError{"the expiry time must not be later than the year 9999"}
	}
	return nil
}

// EndsAt returns the expiry time of a write made at the wall clock time now, or 0 if the value does
// not expire. Both times are in Unix milliseconds.
func (o *Op) EndsAt(now int64) (uint64, error) {
	if o.TTL == 0 && o.Expires == 0 {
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
		return 0, expiryPassedError(time.UnixMilli(int64(at)))
	}
	return at, nil
}

// expiry reads the TTL or the expiry time of a write, if flags has one.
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
