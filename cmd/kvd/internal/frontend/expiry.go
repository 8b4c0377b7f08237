package frontend

import "kvd/replication/wire"

// Expiry is when a value expires, in the form in which the client gave it. A front end does not
// convert one form to the other, because that needs a clock, and only the store's clock is checked
// for errors. The zero Expiry means that the value never expires.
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
