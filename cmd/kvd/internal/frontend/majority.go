package frontend

import "kvd/replication/wire"

// ReachedMembers returns how many members the node that reported r can reach, including itself, and
// how many there are. An unreachable member without partitions does not count, because no quorum
// needs it.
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
