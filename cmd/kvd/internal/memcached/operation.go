package memcached

import (
	"bytes"
	"math"
	"slices"
	"strconv"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

// operation is what a command of any of the three protocols does to one key. An item is the value
// of a key with its flags and its expiry. Its CAS (compare-and-swap) value is the version of the
// key in the store, which is 0 if there is no item.
type operation struct {
	verb          verb
	options       options
	flags         uint32 // opaque to the server, and stored with the value
	exptime       int64  // see expiryOf
	createExptime int64  // exptime of a missing item that is created; see the option creates
	cas           uint64
	delta         uint64
	initial       uint64 // value of a missing counter that is created
	value         []byte
}

// Nodes send the numbers of verbs, options and statuses to each other, so new ones go at the end.
type (
	verb    uint8
	options uint8
	status  uint8
)

const (
	verbGet verb = iota + 1
	verbTouch
	verbSet
	verbAdd
	verbReplace
	verbAppend
	verbPrepend
	verbIncr
	verbDecr
	verbDelete
	verbClear // "md" (meta delete) with the flag x: replaces an existing item with an empty one
	verbEnd
)

const (
	comparesCAS options = 1 << iota // the item must have the CAS value of the operation
	setsExpiry                      // get, incr and decr also give the item the exptime
	creates                         // append, prepend, incr and decr create a missing item
	returnsValue
	returnsCAS
	returnsTTL
	returnsOldTTL // with returnsTTL: the TTL before the operation
	optionsEnd
)

const (
	statusOK status = iota
	statusMissing
	statusPresent  // add has found an item
	statusModified // the item has another CAS value
	statusNotText  // the key holds a Redis type other than a string
	statusNotNumber
	statusEnd
)

// result is the outcome of an operation. With statusOK, it describes the item.
type result struct {
	status status
	// awaitsCAS means that the store sets cas when the transaction commits. The result must stay at
	// its address until then.
	awaitsCAS bool
	flags     uint32
	size      int
	ttl       int64 // in seconds; -1 if the item never expires
	cas       uint64
	value     []byte // valid until the transaction ends
	err       error  // of the store; it invalidates the other fields
}

const (
	// uncommitted is the version of a value whose transaction is still running.
	uncommitted = math.MaxUint64
	// obsoleteCAS is reported for a value that was replaced before it received a version. It
	// matches no item. Zero would not do, because it makes a binary command unconditional.
	obsoleteCAS = math.MaxInt64
)

func (o *operation) has(option options) bool { return o.options&option != 0 }

func (o *operation) writes() bool { return o.verb != verbGet || o.has(setsExpiry) }

func (o *operation) isStorage() bool { return o.verb >= verbSet && o.verb <= verbPrepend }

// isPlainSet reports whether the operation stores its value whatever the key holds.
func (o *operation) isPlainSet() bool { return o.verb == verbSet && !o.has(comparesCAS) }

// isPlain reports whether the operation usually needs only one request to the store: a write that
// ignores the old item, or a read of just the value and its version; see frontend.TxnOptions.
func (o *operation) isPlain() bool { return (!o.writes() || o.isPlainSet()) && !o.has(returnsTTL) }

// isRemoval reports whether the operation removes a value whatever it is.
func (o *operation) isRemoval() bool {
	return (o.verb == verbDelete || o.verb == verbClear) && !o.has(comparesCAS)
}

// rights returns what the caller needs for the key.
func (o *operation) rights() frontend.Need {
	switch {
	case !o.writes():
		return frontend.Read
	case o.isPlainSet(), o.isRemoval():
		return frontend.Write
	}
	return frontend.ReadWrite
}

// txnOptions describes the transaction that the operation needs; frontend.TxnOptions defines the
// fields. AllowsBlindWrite lets touches and removals work in a bucket that is not linearizable.
func (o *operation) txnOptions() frontend.TxnOptions {
	isCounter := o.verb == verbIncr || o.verb == verbDecr
	return frontend.TxnOptions{Atomicity: frontend.AtomicityEachKey, IsReadOnly: !o.writes(),
		AllowsBlindWrite: o.verb == verbGet || o.verb == verbTouch || o.isRemoval(),
		IsPlain:          o.isPlain(),
		HasShortReply:    o.writes() && (!o.has(returnsValue) || isCounter),
		IgnoresValues:    o.verb == verbDelete && !o.has(returnsTTL)}
}

// apply executes the operation as one step of t. key includes the bucket prefix. t reserves memory
// for the values that it reads, and more if t.Writes is set. If memory is short, t.Step fails.
func (o *operation) apply(t *frontend.Metered, key []byte, r *result) {
	t.Writes = o.writes()
	*r = result{}
	if o.has(returnsTTL) { // first, because in a cluster this read also fetches the value
		r.ttl = ttlOf(t, key)
	}

	switch o.verb {
	case verbGet, verbTouch:
		r.status = o.get(t, key, r)
	case verbSet, verbAdd, verbReplace:
		r.status = o.store(t, key, r)
	case verbAppend, verbPrepend:
		r.status = o.extend(t, key, r)
	case verbIncr, verbDecr:
		r.status = o.count(t, key, r)
	case verbDelete, verbClear:
		r.status = o.remove(t, key)
	}

	if r.status == statusOK && o.writes() && o.has(returnsTTL) && !o.has(returnsOldTTL) {
		r.ttl = ttlOf(t, key)
	}

	// The version of a new value is known only at the commit, which then overwrites r.cas.
	if r.status == statusOK && o.has(returnsCAS) && r.cas == uncommitted {
		r.cas = obsoleteCAS
		r.awaitsCAS = true
		t.ReportVersion(key, &r.cas)
	}

	if len(r.value) > 0 && !t.Writes { // a write has reserved enough for its copies of the value
		t.Reserve(len(key) + len(r.value)) // for the reply
	}
	r.err = t.Step()
}

func ttlOf(t frontend.Txn, key []byte) (seconds int64) {
	ms, exists := t.TTL(key)
	if exists && ms == 0 {
		return -1
	}
	return (ms + 999) / 1000
}

// matches reports whether an existing item passes the CAS comparison, if there is one.
func (o *operation) matches(h localtxn.Held) bool {
	return !o.has(comparesCAS) || (h.Version == o.cas && h.Version != uncommitted)
}

// get implements get, gat and touch. It returns the item even if the new exptime has passed.
func (o *operation) get(t frontend.Txn, key []byte, r *result) status {
	h := t.Get(key)
	if h.Version == 0 {
		return statusMissing
	}

	kind, flags, s := frontend.TypeOf(h.Value)
	if kind != frontend.TextType && o.verb == verbGet {
		return statusNotText
	}

	r.flags = flags
	r.size = len(s)
	r.cas = h.Version
	if o.has(returnsValue) {
		r.value = s
	}

	if o.has(setsExpiry) {
		// Write only if the expiry changes. In a cache bucket with a default TTL, an item without
		// an expiry has that TTL, and the write restarts it.
		cache, _ := frontend.CacheOf(t, key)
		e := expiryOf(o.exptime)
		renewsDefault := e.At == 0 && cache.TTL > 0
		if e.TTL != 0 || e.At != h.Expires || renewsDefault {
			e.Put(t, key, h.Value)
			r.cas = uncommitted
		}
	}
	return statusOK
}

// store implements set, add, replace and cas.
func (o *operation) store(t frontend.Txn, key []byte, r *result) status {
	if !o.isPlainSet() {
		switch h := t.Has(key); {
		case o.verb == verbAdd && h.Version > 0:
			return statusPresent
		case o.verb == verbAdd: // the key is absent, as add requires
		case h.Version == 0:
			return statusMissing
		case !o.matches(h):
			return statusModified
		}
	}
	expiryOf(o.exptime).Put(t, key, frontend.Text(o.value, o.flags))
	r.size = len(o.value)
	r.cas = uncommitted
	return statusOK
}

// extend appends or prepends.
func (o *operation) extend(t frontend.Txn, key []byte, r *result) status {
	return o.update(t, key, r, o.value, func(s []byte) ([]byte, status) {
		if o.verb == verbAppend {
			return slices.Concat(s, o.value), statusOK
		}
		return slices.Concat(o.value, s), statusOK
	})
}

// count increments with wraparound, and decrements no further than 0, as memcached does.
func (o *operation) count(t frontend.Txn, key []byte, r *result) status {
	var initial []byte
	if o.has(creates) {
		initial = strconv.AppendUint(nil, o.initial, 10)
	}
	return o.update(t, key, r, initial, func(s []byte) ([]byte, status) {
		n, err := strconv.ParseUint(string(bytes.TrimSpace(s)), 10, 64)
		switch {
		case err != nil:
			return nil, statusNotNumber
		case o.verb == verbIncr:
			return strconv.AppendUint(nil, n+o.delta, 10), statusOK
		}
		return strconv.AppendUint(nil, n-min(n, o.delta), 10), statusOK
	})
}

// update replaces a string s with next(s) and keeps its flags. With the option creates, a missing
// item gets the value initial.
func (o *operation) update(t frontend.Txn, key []byte, r *result, initial []byte,
	next func(s []byte) ([]byte, status)) status {
	h := t.Get(key)
	kind, flags, s := frontend.TypeOf(h.Value)
	expiry := frontend.Expiry{At: h.Expires}
	outcome := statusOK
	switch {
	case h.Version == 0 && o.has(creates):
		s = initial
		flags = o.flags
		expiry = expiryOf(o.createExptime)
	case h.Version == 0:
		return statusMissing
	case kind != frontend.TextType:
		return statusNotText
	case !o.matches(h):
		return statusModified
	default:
		s, outcome = next(s)
		if outcome != statusOK {
			return outcome
		}
		if o.has(setsExpiry) {
			expiry = expiryOf(o.exptime)
		}
	}

	expiry.Put(t, key, frontend.Text(s, flags))
	r.size = len(s)
	r.cas = uncommitted
	if o.has(returnsValue) {
		r.value = s
	}
	return statusOK
}

func (o *operation) remove(t frontend.Txn, key []byte) status {
	switch h := t.Has(key); {
	case h.Version == 0:
		return statusMissing
	case !o.matches(h):
		return statusModified
	case o.verb == verbClear:
		expiryOf(o.exptime).Put(t, key, frontend.Text(nil, o.flags))
	default:
		t.Delete(key)
	}
	return statusOK
}

// failure returns the error that the client gets in place of the result, or nil.
func (r *result) failure() error {
	switch {
	case r.err != nil:
		return r.err
	case r.status == statusNotText:
		return errNoText
	case r.status == statusNotNumber:
		return errNoNumber
	}
	return nil
}

// isNotStored reports whether memcached describes the status of the operation as "not stored".
func (o *operation) isNotStored(s status) bool {
	needsItem := o.verb == verbAppend || o.verb == verbPrepend || o.verb == verbReplace
	return s == statusPresent || (s == statusMissing && needsItem)
}

// expiryOf converts an exptime: seconds from now or, beyond 30 days, since 1970. Zero is never, and
// a negative value has already expired.
func expiryOf(lifetime int64) frontend.Expiry {
	const second, month = 1000, 30 * 24 * 60 * 60
	switch {
	case lifetime < 0:
		return frontend.Expiry{TTL: -1}
	case lifetime <= month:
		return frontend.Expiry{TTL: lifetime * second}
	case lifetime > math.MaxInt64/second:
		return frontend.Expiry{At: wire.MaxExpires}
	}
	return frontend.Expiry{At: min(lifetime*second, wire.MaxExpires)}
}
