package topology

import (
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The version of a linearizable key is a position in a Paxos round. No version can therefore exceed
// the end of the highest round that has been promised. A cluster that takes over from this one,
// such as a promoted mirror, uses that bound to continue with higher versions; see
// ring.Settings.VersionsAbove.

// membersWithBound returns the member list with this node's version bound.
func (tm *Manager) membersWithBound() wire.ClusterMembers {
	m := tm.clusterMembers()
	for i := range m.Members {
		if m.Members[i].ID == tm.env.Self {
			m.Members[i].VersionBound = versionBound(tm.env)
		}
	}
	return m
}

// versionBound returns an upper bound on the versions of linearizable keys, from the Paxos rounds
// that this node has promised; see wire.MemberState.VersionBound. A replica that cannot vote may
// have lost its promises, so it has no bound, and the result is 0.
func versionBound(e *env.Env) uint64 {
	for part := range ring.Partition(ring.Partitions) {
		isShared := e.Place.Owns(e.Self, part) && len(e.Place.Owners(part)) > 1
		if isShared && !e.Replica.CanVote(part) {
			return 0
		}
	}
	return promisedBound(e)
}

// promisedBound returns the end of the highest Paxos round that this node knows of.
func promisedBound(e *env.Env) uint64 {
	round := cas.At(e.Topology.Settings.VersionsAbove()).Round()
	for part := range ring.Partition(ring.Partitions) {
		round = max(round, e.Replica.PromisedRound(part))
	}
	return uint64(cas.EndOf(round))
}
