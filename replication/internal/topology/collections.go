package topology

import (
	"bytes"
	"slices"

	"kvd/replication/wire"
)

// writesCollection reports whether op stores a Redis set, sorted set or list. The check is here,
// and not in the Redis front end, because imports and mirrors write such values too.
func writesCollection(op *wire.Op) bool {
	if op.Txn != nil {
		return slices.ContainsFunc(op.Txn.Writes, func(w wire.TxnWrite) bool {
			return isCollection(w.Value)
		})
	}
	return isCollection(op.Value) || isCollection(op.Make.Value) ||
		slices.ContainsFunc(op.Others, func(w wire.Write) bool { return isCollection(w.Value) })
}

// isCollection recognizes the header that package cmd/kvd/internal/frontend gives those types.
func isCollection(value []byte) bool {
	rest, ok := bytes.CutPrefix(value, []byte("\x00kvd\x00"))
	return ok && len(rest) > 0 && (rest[0] == 'u' || rest[0] == 'z' || rest[0] == 'l')
}
