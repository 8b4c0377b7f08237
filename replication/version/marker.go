package version

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// A write is repeated if its coordinator fails before it responds. The failed node may have stored
// the first attempt under a dot that no other node knows. When that node returns, it would bring
// the value back as a sibling, even after a delete. The repeat therefore leaves a marker, which
// says that every sibling with this value is void up to a timestamp. Merges and updates drop void
// siblings.
//
// A marker is an entry of the clock with a reserved node number. The rest of its actor is a hash of
// the value, and its Seq is the timestamp. Clocks merge by the maximum, so no write or merge can
// lose a marker, and the encoding of an object is unchanged. A second kind of marker has the hash
// of a dot instead, and voids a write that the clock cannot cover; see [Context.Markers].
//
// A marker is no longer needed once the clock covers the dots of all attempts that it could
// concern. Simply deleting it would not work, because a merge with another replica would restore
// it. The clock is given a retirement instead: the entry with the reserved node number and the hash
// 0, which removes all markers up to its timestamp.
const (
	markerNode = math.MaxUint32
	retirement = Actor(markerNode) << 32 // markers sort after it, at the end of a clock
)

// MaxMarkers is the maximum number of markers after a repeated write. The markers that three
// replicas accept independently fit into the space that an object reserves for its clock.
//
// A further repeat is refused. Dropping a marker instead would let a deleted value return, and one
// marker for several values would void the acknowledged writes of other clients.
const MaxMarkers = 1000

// WithMarker returns a clock that also voids the siblings that have the value of s, up to the
// timestamp of s. It is meant for the kvd server, as are the other methods for markers.
func (c Clock) WithMarker(s Sibling) Clock { return c.With(markerOf(&s)) }

// Retiring returns a clock that retires the markers up to a timestamp when it is merged.
func (c Clock) Retiring(upTo Stamp) Clock { return c.With(Dot{retirement, uint64(upTo)}) }

// Writes returns the entries that describe writes, as opposed to markers and their retirement.
func (c Clock) Writes() Clock {
	for len(c) > 0 && c[len(c)-1].Actor >= retirement {
		c = c[:len(c)-1]
	}
	return c
}

// Markers returns the markers of the clock. The Seq of each is its timestamp.
func (c Clock) Markers() []Dot {
	markers := c[len(c.Writes()):]
	if len(markers) > 0 && markers[0].Actor == retirement {
		return markers[1:]
	}
	return markers
}

// markerOf returns the marker that voids s. Each attempt converts a TTL to an expiry time by
// itself, so the attempts of one write may expire at different times. The hash therefore reflects
// whether the value was written with an expiry time, but not with which: such a value uses the
// other half of the 64-bit sum.
func markerOf(s *Sibling) Dot {
	sum := s.Sum
	if !s.Emptied {
		sum = xxhash.Sum64(s.Value)
	}
	if s.wasWrittenWithExpiry() {
		sum >>= 32
	}
	return Dot{MakeActor(markerNode, max(uint32(sum), 1)), uint64(s.Stamp)}
}

// markerOfDot returns the marker that voids the one write d, whose timestamp is at most upTo; see
// [Context.Markers].
func markerOfDot(d Dot, upTo Stamp) Dot {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:], uint64(d.Actor))
	binary.LittleEndian.PutUint64(b[8:], d.Seq)
	// The seed keeps a value with the same bytes from having the same marker.
	var sum xxhash.Digest
	sum.ResetWithSeed(1)
	sum.Write(b[:])
	return Dot{MakeActor(markerNode, max(uint32(sum.Sum64()), 1)), uint64(upTo)}
}

func (c Clock) hasMarkers() bool { return len(c) > 0 && c[len(c)-1].Actor > retirement }

// voids reports whether a marker of the clock applies to s.
func (c Clock) voids(s Sibling) bool {
	if !c.hasMarkers() {
		return false
	}
	return c.Covers(markerOfDot(s.Dot, s.Stamp)) || (!s.Tombstone && c.Covers(markerOf(&s)))
}

// applyMarkers removes the void siblings, and then the retired markers. It modifies the list of
// siblings, which must not be shared yet.
func (o *Object) applyMarkers() {
	if !o.Clock.hasMarkers() {
		return
	}
	o.Siblings = slices.DeleteFunc(o.Siblings, o.Clock.voids)

	// A retirement, if there is one, is the first entry after the writes.
	first := o.Clock[len(o.Clock.Writes())]
	isRetired := func(d Dot) bool { return d.Actor > retirement && d.Seq <= first.Seq }
	if first.Actor == retirement && slices.ContainsFunc(o.Clock, isRetired) {
		o.Clock = slices.DeleteFunc(slices.Clone(o.Clock), isRetired)
	}
}
