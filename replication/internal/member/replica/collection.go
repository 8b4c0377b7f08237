package replica

import (
	"bytes"

	"kvd/replication/ring"
)

// The root of a sorted set in pages has this prefix and at least this size; see package hashpages.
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
