package replica

import "kvd/replication/version"

// storageRules says how the objects of a bucket are stored. It is the storage half of a replication
// mode; version.Merge defines the result of a merge for the policies that allow one.
type storageRules struct {
	// merges is true if client writes and copies from other replicas are merged into the stored
	// object. Otherwise writer rejects them with ErrBucketClosed.
	merges bool
	// paxos is true if the objects are Paxos records, which only the acceptor writes. Such records
	// differ in three more ways. The partition leader, not each replica, deletes an expired one.
	// Garbage collection gets a replica's confirmation of a tombstone only if its acceptor may
	// vote. And purging the tombstone advances the acceptor's purge generation; see tombstone.go.
	paxos bool
}

var policyRules = [...]storageRules{
	version.KeepSiblings:   {merges: true},
	version.LastWriterWins: {merges: true},
	version.Linearizable:   {paxos: true},
	version.Closed:         {}, // the bucket's rule is being changed, so nothing is written
}

// rulesOf returns the storage rules of a policy. It treats an unknown policy like Closed.
func rulesOf(p version.Policy) storageRules {
	if int(p) >= len(policyRules) {
		p = version.Closed
	}
	return policyRules[p]
}

// isPaxos reports whether the object of key is a Paxos record.
func (st *objectStore) isPaxos(key []byte) bool { return rulesOf(st.policy(key)).paxos }
