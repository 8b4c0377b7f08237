package frontend

import (
	"errors"
	"math"
	"strings"
	"time"

	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// Expiry is when a value expires, in the form in which the client gave it. A front end does not
// convert one form to the other, because only the store's clock is checked. The zero Expiry is
// never.
type Expiry struct {
	At  int64 // in milliseconds since 1970
	TTL int64 // in milliseconds from now; a negative TTL has already expired
}

// Put writes a value with this expiry.
func (e Expiry) Put(t Txn, key, value []byte) {
	switch {
	case e.TTL < 0:
		t.Delete(key)
	case e.TTL > 0:
		t.PutFor(key, value, e.TTL)
	default:
		t.Put(key, value, e.At)
	}
}

// Time returns the expiry in milliseconds since 1970, by the store's clock; 0 for never.
func (e Expiry) Time(t Txn) int64 {
	if e.TTL == 0 {
		return e.At
	}
	return min(t.Now()+min(e.TTL, wire.MaxExpires), wire.MaxExpires)
}

// Now asks the store for its clock, with a read of the key that was accessed last. The local clock
// is the fallback for a store of an older version, which does not report its own.
func (t *optimisticTxn) Now() int64 {
	if t.now == 0 && t.last != nil && t.dry == nil {
		t.read(t.last.key, client.ReadOptions{Detail: true})
	}
	if t.now == 0 {
		t.now = time.Now().UnixMilli()
	}
	return t.now
}

// clockOf returns the store's clock at a read, 0 if it was not reported. For a value that expires
// it is derived from the remaining TTL, so that the two always agree.
func clockOf(v *client.Values) int64 {
	switch {
	case v.TTL > 0 && v.TTL < math.MaxInt64: // a Duration saturates at 292 years
		return v.Expires[0].Add(-v.TTL).UnixMilli()
	case v.ReadAt.IsZero():
		return 0
	}
	return v.ReadAt.UnixMilli()
}

func (t *optimisticTxn) TTL(key []byte) (ttl int64, exists bool) {
	if k := t.at(key); !k.isWritten {
		t.load(k, true) // one read for the value and the clock
	}
	h := t.Get(key)
	if h.Expires == 0 {
		return 0, h.Version > 0
	}
	return max(h.Expires-t.Now(), 1), true
}

// written returns a buffered write as a later command of the transaction sees it.
func (t *optimisticTxn) written(k *txnKey) replication.Held {
	switch {
	case k.ttl > 0:
		k.next.Expires = Expiry{TTL: k.ttl}.Time(t)
	case k.next.Expires > 0 && !k.keepsExpiry() && k.next.Expires <= t.Now():
		return replication.Held{}
	}
	return k.next
}

// keepsExpiry reports whether the buffered write has the expiry that the store returned.
func (k *txnKey) keepsExpiry() bool {
	return k.isRead && k.ttl == 0 && k.next.Expires > 0 && k.next.Expires == k.was.Expires
}

// options returns the expiry of a buffered write as the store takes it.
func (p *pending) options() (o client.WriteOptions) {
	switch {
	case p.ttl > math.MaxInt64/int64(time.Millisecond):
		// A Duration cannot hold it. Clock skew does not matter over three centuries.
		o.Expires = time.UnixMilli(min(time.Now().UnixMilli()+p.ttl, wire.MaxExpires))
	case p.ttl > 0:
		o.TTL = time.Duration(p.ttl) * time.Millisecond
	case p.next.Expires > 0:
		o.Expires = time.UnixMilli(p.next.Expires)
	}
	return o
}

// isPast reports whether the store refused a write because its expiry has passed. The protocol has
// no status of its own for that, so the end of the message is part of the protocol.
func isPast(err error) bool {
	return errors.Is(err, client.ErrBadRequest) && strings.HasSuffix(err.Error(), "which is past")
}
