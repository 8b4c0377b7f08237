package replication

// EstimateKeys estimates the number of keys on a standalone node without reading from disk. The
// limits of [kvd/lsm.DB.EstimateKeys] apply, and the expiry index can make a key with a TTL count
// twice. For a cluster member, use the Objects field of [Cluster.Ring] instead.
func (n *Node) EstimateKeys() uint64 { return n.store.EstimateKeys() }
