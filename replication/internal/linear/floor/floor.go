package floor

import (
	"encoding/binary"
	"errors"
	"slices"

	"kvd/replication/fields"
	"kvd/replication/ring"
)

// Scope selects keys of one named bucket.
type Scope struct {
	Prefix string
	Except string // unless it is empty, keys with this prefix are left out
	// IsFlush distinguishes a flush from an eviction. The difference concerns companion keys, which
	// are internal keys such as the records of idempotent requests; see ring.Companion. They must
	// not be removed. An eviction keeps them as survivors. A flush has no survivors, so its scope
	// leaves them out.
	IsFlush bool
}

// Contains reports whether a key is in the scope.
func (s *Scope) Contains(key []byte) bool {
	if !hasPrefix(key, s.Prefix) || (s.Except != "" && hasPrefix(key, s.Except)) {
		return false
	}
	return !s.IsFlush || !ring.IsCompanion(key)
}

func hasPrefix(key []byte, prefix string) bool {
	return len(key) >= len(prefix) && string(key[:len(prefix)]) == prefix
}

// Floor covers the records of a scope whose positions are at most At.
type Floor struct {
	Scope
	At uint64
	// Removed is the last position at which the floor may have removed a record, and is at most At.
	// A key whose record had a later position was proposed again, and so still has its version.
	Removed uint64
}

// MaxFloors limits the floors of a partition, because every commit record repeats them.
const MaxFloors = 64

// Set holds the floors of a partition. A scope keeps its index in all later sets.
type Set struct {
	Floors  []Floor
	Changes uint64 // how often a floor has been raised
	// IsChosen means that an earlier commit record with these floors is known to have been chosen.
	IsChosen bool
}

// Covers reports whether the record of a key at the given position counts as absent.
func (s *Set) Covers(key []byte, at uint64) bool { return s.Covering(key, at) >= 0 }

// Covering returns the index of a floor that covers a record, or -1.
func (s *Set) Covering(key []byte, at uint64) int {
	for i := range s.Floors {
		if f := &s.Floors[i]; at != 0 && at <= f.At && f.Contains(key) {
			return i
		}
	}
	return -1
}

func (s *Set) indexOf(scope Scope) int {
	return slices.IndexFunc(s.Floors, func(f Floor) bool { return f.Scope == scope })
}

// Of returns the position of the floor of a scope, or 0 if it has none.
func (s *Set) Of(scope Scope) uint64 {
	if i := s.indexOf(scope); i >= 0 {
		return s.Floors[i].At
	}
	return 0
}

// Includes reports whether the set has a floor for the scope of f that is at least as high.
func (s *Set) Includes(f Floor) bool { return s.Of(f.Scope) >= f.At }

// CanRaise reports whether the floor of a scope can be raised.
func (s *Set) CanRaise(scope Scope) bool {
	return len(s.Floors) < MaxFloors || s.indexOf(scope) >= 0
}

// With returns a new set that includes f.
func (s *Set) With(f Floor) Set {
	next := Set{Floors: slices.Clone(s.Floors), Changes: s.Changes + 1}
	if i := s.indexOf(f.Scope); i >= 0 {
		next.Floors[i].At = max(next.Floors[i].At, f.At)
		next.Floors[i].Removed = max(next.Floors[i].Removed, f.Removed)
	} else {
		next.Floors = append(next.Floors, f)
	}
	return next
}

// LastRemoved returns the last position at which a floor may have removed the record of a key.
func (s *Set) LastRemoved(key []byte) (at uint64) {
	for i := range s.Floors {
		if f := &s.Floors[i]; f.Contains(key) {
			at = max(at, f.Removed)
		}
	}
	return at
}

// Generation returns a number that changes with each raise of a floor.
//
// A key without a record has no version, so its revision is derived from the purge generation, plus
// this number. A key that was written and then evicted thus has another revision than before.
// Clients get that sum only from a leader, for which neither term ever decreases. The shift must
// stay that of version 1.2, whose leaders give out revisions too.
func (s *Set) Generation() uint64 { return s.Changes << 24 }

// The value of a commit record is a set followed by the writes. An empty set takes no bytes. The
// writes begin with another format number, so the first byte tells whether a set is present.
// Numbers are uvarints.
//
//	format u8 = 2 | chosen u8 | changes | n | n floors
//	floor: prefix field | except field | flush u8 | at | removed
const setFormat = 2

// AppendTo appends the encoding of s.
func (s *Set) AppendTo(dst []byte) []byte {
	if len(s.Floors) == 0 {
		return dst
	}
	dst = appendBool(append(dst, setFormat), s.IsChosen)
	dst = binary.AppendUvarint(dst, s.Changes)
	dst = binary.AppendUvarint(dst, uint64(len(s.Floors)))
	for i := range s.Floors {
		dst = s.Floors[i].appendTo(dst)
	}
	return dst
}

func (f *Floor) appendTo(dst []byte) []byte {
	dst = fields.AppendField(dst, []byte(f.Prefix))
	dst = fields.AppendField(dst, []byte(f.Except))
	dst = binary.AppendUvarint(appendBool(dst, f.IsFlush), f.At)
	return binary.AppendUvarint(dst, f.Removed)
}

// Cut decodes the set at the start of the value of a commit record, and returns the remainder.
func Cut(value []byte) (s Set, writes []byte, err error) {
	if len(value) == 0 || value[0] != setFormat {
		return Set{}, value, nil
	}

	d := fields.Decoder{Rest: value[1:]}
	s = Set{IsChosen: readBool(&d), Changes: d.Uvarint()}
	n := d.Uvarint()
	if n == 0 || n > MaxFloors {
		d.Fail("invalid number of floors")
	}
	for ; n > 0 && d.Reason == ""; n-- {
		s.Floors = append(s.Floors, readFloor(&d))
	}
	if d.Reason != "" {
		return Set{}, nil, errors.New("cannot decode the floors of the partition: " + d.Reason)
	}
	return s, d.Rest, nil
}

func readFloor(d *fields.Decoder) Floor {
	scope := Scope{Prefix: string(d.Field()), Except: string(d.Field()), IsFlush: readBool(d)}
	return Floor{Scope: scope, At: d.Uvarint(), Removed: d.Uvarint()}
}

func appendBool(dst []byte, b bool) []byte {
	if b {
		return append(dst, 1)
	}
	return append(dst, 0)
}

func readBool(d *fields.Decoder) bool {
	b := d.Byte()
	if b > 1 {
		d.Fail("invalid flag")
	}
	return b == 1
}
