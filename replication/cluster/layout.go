package cluster

import (
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// ObjectKeys returns the range of storage keys that holds a replica's objects. Use it with
// [ObjectKey] to inspect the database of a stopped node.
func ObjectKeys() (lower, upper []byte) { return replica.ObjectKeys() }

// ObjectKey splits a storage key into the partition and the user key. The key aliases k.
func ObjectKey(k []byte) (part ring.Partition, key []byte, ok bool) { return replica.ObjectKey(k) }

// IsCommitKey reports whether the user key of an object is the internal one through which the
// transactions of its partition commit.
func IsCommitKey(key []byte) bool { return cas.IsCommitKey(key) }
