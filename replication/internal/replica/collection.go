package replica

import "bytes"

// IsCollection reports whether a value has the header that the Redis front end gives a set, a
// sorted set or a list. A cluster needs the feature level ring.Caches for them.
func IsCollection(value []byte) bool {
	rest, ok := bytes.CutPrefix(value, []byte("\x00kvd\x00"))
	return ok && len(rest) > 0 && (rest[0] == 'u' || rest[0] == 'z' || rest[0] == 'l')
}
