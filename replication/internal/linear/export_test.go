package linear

import "kvd/replication/ring"

// SetKnownLeader sets the node that lm takes for the leader of a partition.
func SetKnownLeader(lm *Mode, part ring.Partition, id ring.NodeID) { lm.knownLeaders[part] = id }
