package cluster

import (
	"fmt"
	"time"

	"kvd/replication/wire"
)

// A node that has lost its disk starts as it did at its very first start, and so bootstraps a
// second cluster. Clients would mistake that for the real one. The node detects this when a
// non-member connects: a node with a valid certificate that is not in the topology here, but treats
// this node as its peer. There are two cases:
//
//   - A single node has bootstrapped a cluster with a random ID. It refuses clients for as long as
//     the non-member keeps connecting.
//   - Version 1.2 has started a node from an outdated member list, from which it has derived the ID
//     of the real cluster. The node refuses clients until the bootstrap is complete.

// WatchesNonMembers reports whether this node may have begun a second cluster: it is the only
// member that its cluster has ever had, or has not completed the bootstrap.
func (a *admission) WatchesNonMembers() bool {
	return a.hasAlwaysBeenOnlyMember() || a.isBootstrapping()
}

func (a *admission) hasAlwaysBeenOnlyMember() bool {
	place := a.replica.Placement()
	return place.Epoch == 1 && len(place.Members) == 1
}

// isBootstrapping reports whether this node was started with a list of several members, and still
// has version 1 of the topology, which it has built from that list.
func (a *admission) isBootstrapping() bool {
	return a.core.Env.PublishedVersion() == 1 && len(a.replica.Placement().Members) > 1
}

// secondClusterError refuses clients of a node that another cluster counts as its member.
type secondClusterError struct {
	self, by, addr string    // this node, and the name and address of the non-member
	seen           time.Time // when it last connected
	hasList        bool      // this node was bootstrapped from a member list
}

func (e *secondClusterError) Error() string {
	rejoin := fmt.Sprintf("stop this node, empty its data directory and start it with --join %s",
		e.addr)
	if !e.hasList {
		return fmt.Sprintf("this node is a single-node cluster, but %s at %s belongs to another "+
			"cluster that has %s as a member; if %[3]s lost its disk, %s", e.by, e.addr, e.self,
			rejoin)
	}

	return fmt.Sprintf("the --cluster list of %s is outdated: %s at %s belongs to a cluster that "+
		"has grown from that list. To rejoin it without the writes that this node has stored "+
		"since, %s", e.self, e.by, e.addr, rejoin)
}

func (e *secondClusterError) Unwrap() error { return wire.ErrDraining }

// handleNonMember handles a connection from a non-member that treats this node as its peer. If that
// shows that this node has bootstrapped a second cluster, the node starts to refuse clients. A
// claim is what a node states about its cluster, disk and topology when it connects; see peerClaim.
// The argument own is that of this node.
func (a *admission) handleNonMember(name string, own peerClaim, from caller) {
	// The node goes on only in the two cases at the top of this file:
	//
	//   - The caller's cluster has another ID, and this node has always been the only member.
	//   - hasOutdatedList: the caller's cluster has the same ID, but has moved past the first
	//     topology.
	//
	// A node whose data is a copy from another disk (restored) does not count as having the same
	// ID.
	hasSameID := from.claim != nil && from.claim.cluster == own.cluster && !own.restored
	hasOutdatedList := hasSameID && !from.claim.restored && from.claim.version > 1 &&
		a.isBootstrapping()
	if !hasOutdatedList && (hasSameID || !a.hasAlwaysBeenOnlyMember()) {
		return
	}

	err := &secondClusterError{self: string(a.self), by: name, addr: from.addr,
		seen: time.Now(), hasList: hasOutdatedList}
	if a.secondCluster() == nil {
		a.log.Error("rejecting client requests", "reason", err)
	}
	a.second.Store(err)
}

// secondCluster returns an error while the node refuses clients because it has bootstrapped a
// second cluster, and otherwise nil.
func (a *admission) secondCluster() error {
	switch err := a.second.Load(); {
	case err == nil:
		// No member of another cluster has connected.
	case err.hasList && a.isBootstrapping(), !err.hasList && time.Since(err.seen) < redialInterval:
		return err
	}
	return nil
}
