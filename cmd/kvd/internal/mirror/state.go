package mirror

import (
	"bytes"
	"hash/maphash"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// value is one sibling of a key.
type value struct {
	data    []byte
	expires time.Time // zero if it does not expire
}

// valuesOf returns the siblings of a read, oldest first, without those that expire by the time now.
// The zero time keeps all.
func valuesOf(v client.Values, now time.Time) (values []value) {
	for i := len(v.All) - 1; i >= 0; i-- {
		if expires := frontend.ExpiryOf(v, i); expires.IsZero() || expires.After(now) {
			values = append(values, value{v.All[i], expires})
		}
	}
	return values
}

// digest identifies a set of siblings with their expiry times. It ignores their order, which
// depends on the clocks of the coordinators. The empty set has the digest 0.
type digest uint64

// digestSeed is random, so that no client can construct values with equal digests.
var digestSeed = maphash.MakeSeed()

func digestOf(values []value) (d digest) {
	for _, v := range values {
		content := maphash.Bytes(digestSeed, v.data)
		d += digest(maphash.Comparable(digestSeed, [2]uint64{content,
			uint64(v.expires.UnixMilli())}))
	}
	return d
}

func digestOfRead(v client.Values) digest { return digestOf(valuesOf(v, time.Time{})) }

// targetState is what a comparison and a write need of a read of the target. It has a digest in
// place of the values, because a small batch of events can name keys whose values in the target are
// large.
type targetState struct {
	digest     digest
	context    []byte
	revision   uint64
	readAt     time.Time // by the target's clock
	receivedAt time.Time // by the mirror's clock

	// These matter only in a linearizable bucket.
	version uint64
	bytes   int
	expires time.Time
	owner   string // for a large collection, the key of its owner record; see parts.go
}

func targetStateOf(v client.Values) targetState {
	return targetState{digest: digestOfRead(v), context: bytes.Clone(v.Context),
		revision: v.Revision, readAt: v.ReadAt, receivedAt: time.Now(), bytes: bytesOf(v),
		version: v.Version, expires: frontend.ExpiryOf(v, 0)}
}

// clockAt estimates the target's clock at a time of the mirror's clock.
func (s *targetState) clockAt(now time.Time) time.Time {
	return s.readAt.Add(now.Sub(s.receivedAt))
}

func (s *targetState) isAbsentAt(now time.Time) bool {
	return s.digest == 0 || (!s.expires.IsZero() && !s.expires.After(s.clockAt(now)))
}

func bytesOf(v client.Values) (n int) {
	for _, data := range v.All {
		n += len(data)
	}
	return n
}

// cloneValues returns a copy with only the values and their expiry times.
func cloneValues(v *client.Values) *client.Values {
	clone := &client.Values{Expires: v.Expires}
	for _, data := range v.All {
		clone.All = append(clone.All, bytes.Clone(data))
	}
	return clone
}

// compare returns the values that the target must have, and whether it has them. The target's
// clock decides what has expired, because the target would refuse such a value.
func compare(source client.Values, target targetState) (want []value, isEqual bool) {
	want = valuesOf(source, target.readAt)
	return want, digestOf(want) == target.digest
}

const (
	// cacheBytes limits each of the two generations of a sourceCache.
	cacheBytes = 16 << 20
	// entryBytes is about the memory that an entry of a map takes besides its key.
	entryBytes = 64
)

// sourceCache lets the mirror skip keys whose state it already knows. Each write of the mirror
// comes back as an event in the target's feed. If the event matches the cache, the mirror need not
// read the source again to compare the key; see copier.isCached. The cache is never the basis of a
// write. What it holds for a key depends on the bucket:
//
//   - In an ordinary bucket, it is the digest of the latest state read from the source.
//   - In a linearizable bucket, it is the version that the mirror has last read or written in the
//     target, converted to the type digest. An event with that version shows no further change.
//
// To bound the memory, the map current replaces previous when it is full.
type sourceCache struct {
	current, previous map[string]digest
	bytes             int // of current
}

func (c *sourceCache) matches(key []byte, d digest) bool {
	known, ok := c.current[string(key)]
	if !ok {
		known, ok = c.previous[string(key)]
	}
	return ok && known == d
}

func (c *sourceCache) set(key []byte, d digest) {
	if c.current == nil || c.bytes >= cacheBytes {
		*c = sourceCache{current: map[string]digest{}, previous: c.current}
	}
	before := len(c.current)
	c.current[string(key)] = d
	if len(c.current) > before {
		c.bytes += len(key) + entryBytes
	}
}

func (c *sourceCache) forget(key []byte) {
	delete(c.current, string(key))
	delete(c.previous, string(key))
}
