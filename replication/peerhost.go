package replication

// PeerHostUnknown is called when a peer's host name cannot be resolved. The transport retries
// indefinitely, because the name of a container may be registered after its node has started.
func (c *Cluster) PeerHostUnknown(name string, err error) {
	c.options.Logger.Warn("cannot resolve the host name of a peer; retrying",
		"node", name, "reason", err)
}
