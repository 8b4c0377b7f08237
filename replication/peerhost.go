package replication

// PeerHostUnknown is told that nobody knows the host of a node. It is tried for ever: names of
// containers may be known later than the nodes in them run.
func (c *Cluster) PeerHostUnknown(name string, err error) {
	c.options.Logger.Warn("cannot resolve the host name of a peer; retrying",
		"node", name, "reason", err)
}
