package replica

import (
	"bytes"

	"kvd/replication/ring"
)

// The Redis front end stores a collection as a value that begins with "\x00kvd\x00" and a type
// byte: 'u' for a set, 'z' for a sorted set and 'l' for a list. Older releases do not know these
// types. Each therefore requires a feature level, which is a version number that all members of the
// cluster must support; see ring.Features.

// A large sorted set is split into pages, and its own key holds only their root; see package
// hashpages. That root has this prefix and at least this size.
const (
	sortedRootPrefix   = "\x00kvd\x00z\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"
	minSortedRootBytes = 88
)

// CollectionLevel returns the feature level that a cluster needs for a value with the header that
// the Redis front end gives a set, a sorted set or a list. It returns 0 for any other value.
func CollectionLevel(value []byte) uint64 {
	switch rest, ok := bytes.CutPrefix(value, []byte("\x00kvd\x00")); {
	case !ok || len(rest) == 0: // an ordinary value, without the header
	case len(value) >= minSortedRootBytes && bytes.HasPrefix(value, []byte(sortedRootPrefix)):
		return ring.LRUCaches
	case rest[0] == 'u' || rest[0] == 'z' || rest[0] == 'l':
		return ring.Caches
	}
	return 0
}
