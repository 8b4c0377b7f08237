package cluster

import (
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// HandlePeer processes messages from a peer. It does not retain them. It collects them in a batch,
// sorted by shard, and then runs the shards (see loop.go), which can reorder the messages.
func (c *Cluster) HandlePeer(from string, msgs [][]byte) {
	s := c.newStepBatch()
	for _, msg := range msgs {
		// A vote, which is a message of the consensus on the topology, is slow to process. It goes
		// to controlLoop, so that it does not delay this peer's requests. But if the batch already
		// has input for the control shard, such as a topology, the vote must not overtake that
		// input, and joins the batch instead.
		followsControl := s.Pending()&(1<<env.Control) != 0
		if !followsControl && c.control.tryAddVote(ring.NodeID(from), msg) {
			continue
		}
		// The control shard runs first, so a topology would overtake the earlier messages of the
		// batch, and they would be rejected for their epoch. Before a topology is added, the shards
		// therefore run until the batch is empty.
		for len(msg) > 0 && env.Kind(msg[0]) == env.MsgTopology && s.Pending() != 0 {
			c.round(s, allShards)
		}
		s.AddMessage(ring.NodeID(from), msg)
	}
	c.drive(s)
}

// PeerUp notifies the node that messages can now be sent to a peer.
func (c *Cluster) PeerUp(name string) {
	c.options.Logger.Info("connected", "node", name)
	c.step(env.Event{Kind: env.EventLink, From: ring.NodeID(name), Up: true})
	c.updateRejection()
}

// PeerDown notifies the node that messages can no longer be sent to a peer.
func (c *Cluster) PeerDown(name string, err error) {
	c.options.Logger.Info("connection lost", "node", name, "reason", err)
	c.step(env.Event{Kind: env.EventLink, From: ring.NodeID(name)})
}

// PeerHostUnknown is called when a peer's host name cannot be resolved. The transport retries
// indefinitely, because the name of a container may be registered after its node has started.
func (c *Cluster) PeerHostUnknown(name string, err error) {
	c.options.Logger.Warn("cannot resolve the host name of a peer; retrying",
		"node", name, "reason", err)
}
