package status

import (
	"fmt"
	"slices"
	"time"

	"kvd/replication/ring"
)

// If the link between two nodes is broken, gossip still travels by way of other nodes, so both
// count as alive. Requests still succeed, but may fail as soon as a third node stops. A broken link
// is therefore a warning.

// checkNetwork is the advice when running nodes cannot reach each other.
const checkNetwork = "check that the network passes UDP between the nodes in both directions"

// connectTime is how long a node that has started may take to connect to all of its peers.
const connectTime = 5 * time.Second

// linkIssues reports the running nodes that cannot reach each other.
func (v *Cluster) linkIssues() (all []Issue) {
	for _, m := range v.Ring.Members {
		if peers := v.unreachableFrom(m.ID); len(peers) > 0 {
			all = append(all, Issue{Warning, string(m.ID), fmt.Sprintf("%s cannot reach %s, "+
				"although these nodes are running", m.ID, joinNodes(peers)), checkNetwork})
		}
	}
	return all
}

// unreachableFrom returns the running nodes that the node id reports as down or disconnected. It
// omits a peer whose version is too old, and the missing connection to one that rejects the node,
// because peerIssues and IdentityIssues report those causes.
func (v *Cluster) unreachableFrom(id ring.NodeID) (peers []ring.NodeID) {
	s := v.Nodes[id]
	if s == nil || s.Cluster == nil {
		return nil
	}
	for _, m := range s.Cluster.Members {
		isRunning := v.Nodes[m.ID] != nil && m.ID != id && !m.TooOld
		isDisconnected := !m.Connected && !m.Refuses && v.isSettled(id) && v.isSettled(m.ID)
		if isRunning && (m.State == "down" || isDisconnected) {
			peers = append(peers, m.ID)
		}
	}
	return peers
}

// isSettled reports whether a node should be connected to its peers.
func (v *Cluster) isSettled(id ring.NodeID) bool {
	s := v.Nodes[id]
	return s != nil && !s.Draining && s.Uptime() >= connectTime && !v.isDeclaredDead(id)
}

// cutOffFrom returns the running nodes that cannot reach a node.
func (v *Cluster) cutOffFrom(id ring.NodeID) (peers []ring.NodeID) {
	for _, m := range v.Ring.Members {
		if slices.Contains(v.unreachableFrom(m.ID), id) {
			peers = append(peers, m.ID)
		}
	}
	return peers
}
