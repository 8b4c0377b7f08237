package cluster

import (
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// HandlePeer processes messages from a peer, possibly in another order. It does not retain them.
func (c *Cluster) HandlePeer(from string, msgs [][]byte) { c.loop.stepMessages(from, msgs) }

// PeerUp notifies the node that messages can now be sent to a peer.
func (c *Cluster) PeerUp(name string) {
	c.options.Logger.Info("connected", "node", name)
	c.loop.step(env.Event{Kind: env.EventLink, From: ring.NodeID(name), Up: true})
	c.admission.updateRejection()
}

// PeerDown notifies the node that messages can no longer be sent to a peer.
func (c *Cluster) PeerDown(name string, err error) {
	c.options.Logger.Info("connection lost", "node", name, "reason", err)
	c.loop.step(env.Event{Kind: env.EventLink, From: ring.NodeID(name)})
}

// PeerHostUnknown is called when a peer's host name cannot be resolved. The transport retries
// indefinitely, because the name of a container may be registered after its node has started.
func (c *Cluster) PeerHostUnknown(name string, err error) {
	c.options.Logger.Warn("cannot resolve the host name of a peer; retrying",
		"node", name, "reason", err)
}
