package memcached

import (
	"errors"

	"kvd/lsm/kv"
)

// safeValueBytes is a size of value that every store accepts.
const safeValueBytes = 1 << 20

// isLargeSet reports whether a request is a set that may be refused for its size. The reader has
// returned it with err.
func isLargeSet(q *request, err error) bool {
	return q.command == commands["set"] && q.size > safeValueBytes &&
		(err == nil || err == errTooLarge)
}

// setLarge is set for a value that may exceed the store's limit. If it does, the old value is
// removed, as in memcached: a cache must not go on serving what the client tried to replace.
func setLarge(s *session, q *request) (string, error) {
	if len(q.value) == q.size { // otherwise the reader has discarded the value
		set := *q
		set.command, set.isQuiet = commands["set"], true
		err := s.ExecuteBatches([]request{set})
		if _, isTooLarge := errors.AsType[*kv.ValueSizeError](err); !isTooLarge {
			return "STORED", err
		}
	}
	remove := request{command: commands["delete"], isQuiet: true}
	remove.keys = q.keys
	if err := s.ExecuteBatches([]request{remove}); err != nil {
		return "", err
	}
	return "", errTooLarge
}
