package memcached

import (
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/kv"
)

// safeValueBytes is a size of value that every store accepts.
const safeValueBytes = 1 << 20

// isLargeSet reports whether a request is a set that may be refused for its size. The parameter err
// is the result of parsing the request.
func isLargeSet(q *request, err error) bool {
	isWellFormed := err == nil || err == errTooLarge
	return q.size > safeValueBytes && q.isPlainSet() && isWellFormed
}

var largeSetCommand = &serverCommand{needs: frontend.Write, do: setLarge}

// setLarge executes a set whose value may exceed the store's limit. If it does, the old value is
// removed, as in memcached: a cache must not go on serving what the client tried to replace.
func setLarge(s *session, q *request) (*reply, error) {
	if len(q.value) == q.size { // otherwise the reader has discarded the value
		// Try it as an ordinary key command, whose failure is returned here instead of being sent.
		set := *q
		set.server = nil
		set.returnsLoss = true
		err := s.ExecuteBatches([]request{set})
		if _, isTooLarge := errors.AsType[*kv.ValueSizeError](err); !isTooLarge {
			return nil, err
		}
	}
	if err := s.ExecuteBatches(quietDelete(q.keys)); err != nil {
		return nil, err
	}
	return nil, errTooLarge
}
