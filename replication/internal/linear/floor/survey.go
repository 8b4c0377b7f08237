package floor

import (
	"bytes"
	"time"

	"kvd/replication/ring"
)

// Survey lists a page of the values that a new floor would cover on the leader's own replica. The
// survey of the first page also counts the whole scope.
//
// Each value is a victim, which is to be evicted, or a survivor, which the leader must propose
// again to lift it above the floor. A value survives if it was read recently, or if it is pinned:
// it has no expiry, lies after UpTo, or belongs to an internal key (see ring.Companion).
type Survey struct {
	Floor                 // the new floor
	UpTo    uint64        // the last position that may be evicted; at most At
	Idle    time.Duration // see Removal
	Current Set           // the existing floors
	From    []byte        // the first key of the page; nil for the first page

	// The remaining fields are the results.
	Values         []Value
	Next           []byte // From of the next page; nil after the last
	Victims        Count
	IsShortOfSpace bool // the replica has little free space for copies of the survivors
	Err            error

	recent, pinned, tombstones Count // the two kinds of survivors, and the covered tombstones
	listedBytes                int   // memory of Values
}

// Value is a key with a value.
type Value struct {
	Key      []byte
	Bytes    int // of the key and the value
	IsVictim bool
}

// Record describes a stored record.
type Record struct {
	Key                  []byte
	At                   uint64
	Bytes                int
	IsDeleted, HasExpiry bool
}

const (
	// maxListedBytes limits the memory of Survey.Values, in which a key counts with valueOverhead.
	maxListedBytes, valueOverhead = 128 << 10, 48
	// proposalBytes is the amount of data that costs as much to write as one more proposal.
	proposalBytes = 1 << 10
	// recentDiscount divides the cost of a survivor that was read recently. Its new position also
	// keeps it out of the next few evictions.
	recentDiscount = 4
)

// Add examines the next record in key order, and reports whether further ones are needed. isRecent
// reports whether a key was read within a given time.
func (s *Survey) Add(r Record, isRecent func([]byte, time.Duration) bool) (wantsMore bool) {
	isVictim := false
	switch {
	case r.At > s.At || !s.Contains(r.Key) || s.Current.Covers(r.Key, r.At):
		return true // the new floor does not cover it, or an existing one does already
	case r.IsDeleted:
		s.tombstones.Add(r.Bytes)
		s.Removed = max(s.Removed, r.At)
		return true
	case !r.HasExpiry || r.At > s.UpTo || ring.IsCompanion(r.Key):
		s.pinned.Add(r.Bytes)
	case isRecent(r.Key, s.Idle):
		s.recent.Add(r.Bytes)
	default:
		s.Victims.Add(r.Bytes)
		isVictim = true
	}

	if s.listedBytes < maxListedBytes {
		s.listedBytes += len(r.Key) + valueOverhead
		s.Values = append(s.Values, Value{bytes.Clone(r.Key), r.Bytes, isVictim})
	} else if s.Next == nil {
		s.Next = bytes.Clone(r.Key)
	}
	return s.Next == nil || s.From == nil // the first page goes on counting after it is full
}

// FavorsFloor reports whether the floor removes enough to pay for proposing the survivors again.
// Tombstones count as a gain, which bounds their number while they cannot be purged.
func (s *Survey) FavorsFloor() bool {
	weight := func(c Count) int64 { return c.Keys*proposalBytes + c.Bytes }
	gain := weight(s.Victims) + weight(s.tombstones)
	// Proposing the survivors again writes copies of them, which a nearly full disk cannot afford
	// unless the tombstones that the floor covers make up for them.
	if s.IsShortOfSpace && s.recent.Bytes+s.pinned.Bytes > weight(s.tombstones) {
		return false
	}
	return gain > 0 && gain >= weight(s.pinned)+weight(s.recent)/recentDiscount
}
