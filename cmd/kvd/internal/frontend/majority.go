package frontend

import "kvd/replication/wire"

// ReachedMembers returns how many members are reachable from the node that reported r, including
// that node, and how many members there are. Neither count includes an unreachable member without
// partitions, because no quorum needs it.
func ReachedMembers(r *wire.Ring) (reached, all int) {
	for _, m := range r.Members {
		isReachable := m.Connected && !m.Silent && !m.Refuses
		if m.ID == r.Self || isReachable {
			reached++
			all++
		} else if m.Partitions > 0 {
			all++
		}
	}
	return reached, all
}
