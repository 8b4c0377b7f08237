package replica

import "kvd/replication/version"

// storageRules says how the objects of a bucket are stored. It is the storage half of a replication
// mode; version.Merge defines the result of a merge for the policies that allow one.
type storageRules struct {
	// merges is true if client writes and copies from other replicas are merged into the stored
	// object. Otherwise writer rejects them with ErrBucketClosed.
	merges bool
	// paxos is true if the objects are Paxos records, which only acceptor writes. The partition
	// leader deletes an expired record. A tombstone passes its check only if the acceptor's state
	// is complete, and purging it advances the acceptor's purge generation.
	paxos bool
}

var policyRules = [...]storageRules{
	version.KeepSiblings:   {merges: true},
	version.LastWriterWins: {merges: true},
	version.Linearizable:   {paxos: true},
	version.Closed:         {},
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
