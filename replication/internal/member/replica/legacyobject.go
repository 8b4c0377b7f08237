package replica

import (
	"fmt"
	"slices"

	"kvd/replication/internal/cas"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A legacy object is what a client has stored under the key of a commit record, in a version
// without transactions. It can be read and deleted, and is repaired and streamed like an object of
// a bucket that keeps siblings. A replica stores either a legacy object or a commit record, never a
// merge of both. It accepts no commit record until its legacy object has been deleted, so multi-key
// transactions fail while a majority of the partition's owners has one.

// ErrReservedKey rejects a request for the key of a commit record.
var ErrReservedKey = fmt.Errorf("%w: the key is reserved for the commit record of a partition; "+
	"use another key", wire.ErrBadRequest)

// IsLegacy reports whether o, an object of key, is a legacy object. It is false for the result of a
// read that has also seen a commit record, whose value holds the writes of other keys.
func IsLegacy(key []byte, o version.Object) bool {
	return cas.IsCommitKey(key) && len(o.Clock) > 0 && !slices.ContainsFunc(o.Clock, isDotOfRecord)
}

func isDotOfRecord(d version.Dot) bool { return d.Actor == cas.Actor }

// IsEncodedLegacy is IsLegacy for an encoded object.
func IsEncodedLegacy(key, object []byte) bool {
	if !cas.IsCommitKey(key) {
		return false
	}
	o, err := version.DecodeObject(object)
	return err == nil && IsLegacy(key, o)
}

// mergesAsLegacy reports whether an object from a peer may be merged into the stored object of a
// commit key.
func mergesAsLegacy(key []byte, stored, received version.Object) bool {
	return IsLegacy(key, received) && (len(stored.Clock) == 0 || IsLegacy(key, stored))
}

// policyOfEncoded is like policy, but returns KeepSiblings for a legacy object.
func (st *objectStore) policyOfEncoded(key, object []byte) version.Policy {
	if IsEncodedLegacy(key, object) {
		return version.KeepSiblings
	}
	return st.policy(key)
}
