package cas

import "kvd/replication/version"

// Record is what a key has. The zero Record is that of a key that never had a value, or whose
// deletion was forgotten.
type Record struct {
	At      At // when it was proposed, the last time
	Version At // when the change was that made it
	Deleted bool
	Value   []byte
	Expires uint64 // when the value ends, in milliseconds since 1970; 0: never
}

// Exists reports whether the key has a value.
func (r *Record) Exists() bool { return r.At != 0 && !r.Deleted }

// Revision identifies the state of a key, including each period of absence. A tombstone has the
// version of its deletion. Purging it raises the generation, which then takes its place.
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

// hasExpired reports whether there is a value that has expired at a time of day.
func (r *Record) hasExpired(now int64) bool {
	return r.Exists() && r.Expires != 0 && r.Expires <= uint64(max(now, 0))
}

// Actor gives out the dots of registers. No node is that actor.
const Actor version.Actor = 0

// Object is the record as a replica stores it: of two that are merged the later one stays.
func (r *Record) Object() version.Object {
	if r.At == 0 {
		return version.Object{}
	}
	dot := version.Dot{Actor: Actor, Seq: uint64(r.At)}
	return version.Object{Clock: version.Clock{dot}, Siblings: []version.Sibling{{Dot: dot,
		Stamp: version.Stamp(r.Version), Tombstone: r.Deleted, Value: r.Value, Expires: r.Expires}}}
}

// RecordOf takes an object apart. ok is false for one that is no record of a register.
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
		Expires: s.Expires}, true
}
