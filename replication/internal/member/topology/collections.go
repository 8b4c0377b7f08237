package topology

import (
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// collectionLevel returns the feature level of the Redis sets, sorted sets and lists that op stores
// in linearizable buckets, or 0. The check is here, and not in the Redis front end, because imports
// and mirrors write such values too.
//
// In a linearizable bucket, a large collection keeps its elements in further keys, its pages, which
// an older member could separate from the collection. Other buckets have no pages, and need no
// level.
func collectionLevel(e *env.Env, op *wire.Op) (level uint64) {
	note := func(key, value []byte) {
		if need := replica.CollectionLevel(value); need > level {
			if policy, _ := e.Replica.Rules().Of(key); policy == version.Linearizable {
				level = need
			}
		}
	}

	if op.Txn != nil {
		for _, w := range op.Txn.Writes {
			note(w.Key, w.Value)
		}
		return level
	}

	note(op.Key, op.Value)
	note(op.Key, op.Make.Value)
	for _, w := range op.Others {
		note(w.Key, w.Value)
	}
	return level
}
