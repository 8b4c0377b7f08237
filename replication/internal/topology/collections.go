package topology

import (
	"slices"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// writesCollection reports whether op stores a Redis set, sorted set or list in a linearizable
// bucket. The check is here, and not in the Redis front end, because imports and mirrors write such
// values too. Other buckets have no pages that an older member could separate from their set.
func writesCollection(e *env.Env, op *wire.Op) bool {
	is := func(key, value []byte) bool {
		if !replica.IsCollection(value) {
			return false
		}
		policy, _ := e.Replica.Rules().Of(key)
		return policy == version.Linearizable
	}
	if op.Txn != nil {
		return slices.ContainsFunc(op.Txn.Writes,
			func(w wire.TxnWrite) bool { return is(w.Key, w.Value) })
	}
	return is(op.Key, op.Value) || is(op.Key, op.Make.Value) ||
		slices.ContainsFunc(op.Others, func(w wire.Write) bool { return is(w.Key, w.Value) })
}
