package cas

import "kvd/replication/version"

// Record is the state of one key on an acceptor. The zero Record means that the key has never had a
// value, or that its tombstone was purged.
type Record struct {
	At          At // position of the latest proposal of this record
	Version     At // position of its first proposal; a re-proposal does not change it
	Deleted     bool
	HidesExpiry bool // Expires is from the default TTL of a cache, which clients do not see
	Value       []byte
	Expires     uint64 // expiry time in Unix milliseconds; 0 means never
}

// Exists reports whether the key has a value.
func (r *Record) Exists() bool { return r.At != 0 && !r.Deleted }

// Revision identifies the state of a key. Unlike a version, it also distinguishes each period of
// absence, so that a client can detect that a key was created and deleted again. It is one of three
// kinds of number, which the two highest bits keep apart: the version of a value, the version of a
// tombstone or, for a key without a record, the given generation. Purging a tombstone raises the
// generation, so the key never returns to an earlier revision.
func (r *Record) Revision(generation uint64) uint64 {
	const absent, unrecorded = 1 << 63, 1 << 62
	switch {
	case r.Exists():
		return uint64(r.Version)
	case r.At != 0:
		return absent | uint64(r.Version)
	}
	return absent | unrecorded | generation
}

// VisibleExpiry returns the expiry time that clients see. That is 0 for a hidden expiry, unless
// showsHidden is set. [version.Sibling.VisibleExpiry] explains why an expiry is hidden.
func (r *Record) VisibleExpiry(showsHidden bool) uint64 {
	if r.HidesExpiry && !showsHidden {
		return 0
	}
	return r.Expires
}

// hasExpired reports whether the record has a value that has expired at now, in Unix milliseconds.
func (r *Record) hasExpired(now int64) bool {
	return r.Exists() && r.Expires != 0 && r.Expires <= uint64(max(now, 0))
}

// Actor is the reserved actor in the dots of all records. It differs from the actor of every node,
// whose incarnation is at least 1.
const Actor version.Actor = 0

// Object converts the record to the form in which replicas store the keys of all buckets: an object
// with a vector clock. At becomes the counter of the clock's only entry (its dot), so
// [version.Merge] keeps the later of two records.
func (r *Record) Object() version.Object {
	if r.At == 0 {
		return version.Object{}
	}
	dot := version.Dot{Actor: Actor, Seq: uint64(r.At)}
	return version.Object{Clock: version.Clock{dot}, Siblings: []version.Sibling{{Dot: dot,
		Stamp: version.Stamp(r.Version), Tombstone: r.Deleted, Value: r.Value, Expires: r.Expires,
		HidesExpiry: r.HidesExpiry}}}
}

// RecordOf is the inverse of [Record.Object]. ok is false if o does not represent a record. An
// empty object yields the zero Record, that of a key without a value, and ok is true.
func RecordOf(o version.Object) (r Record, ok bool) {
	if len(o.Clock) == 0 {
		return Record{}, true
	}
	if len(o.Clock) != 1 || o.Clock[0].Actor != Actor || len(o.Siblings) != 1 ||
		o.Siblings[0].Dot != o.Clock[0] || o.Siblings[0].Emptied {
		return Record{}, false
	}

	s := &o.Siblings[0]
	return Record{At: At(s.Dot.Seq), Version: At(s.Stamp), Deleted: s.Tombstone, Value: s.Value,
		Expires: s.Expires, HidesExpiry: s.HidesExpiry}, true
}
