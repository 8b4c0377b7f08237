package linear

import (
	"iter"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

// SetKnownLeader sets the node that lm takes for the leader of a partition.
func SetKnownLeader(lm *Mode, part ring.Partition, id ring.NodeID) { lm.knownLeaders[part] = id }

// Leaders iterates over the leader state of this node's partitions. The second value reports
// whether the leader is registered as an operation.
func Leaders(lm *Mode) iter.Seq2[*cas.Leader, bool] {
	return func(yield func(*cas.Leader, bool) bool) {
		for _, l := range lm.leaderOps {
			if l != nil && !yield(&l.leader, l.isRegistered) {
				return
			}
		}
	}
}
