package frontend

import "kvd/replication/wire"

// ReachedMembers returns how many members the node that reported r can reach, including itself.
func ReachedMembers(r *wire.Ring) (n int) {
	for _, m := range r.Members {
		if m.ID == r.Self || m.Connected && !m.Silent && !m.Refuses {
			n++
		}
	}
	return n
}
