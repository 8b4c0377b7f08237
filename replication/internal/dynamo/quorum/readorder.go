package quorum

import (
	"cmp"
	"slices"
	"time"

	"kvd/replication/ring"
)

// readOrder returns the nodes to read from, best first: this node unless it is catching up, the
// other reachable owners by zone and expected latency, and then, unless strict, one fallback
// replica for each missing owner. This node loses its place if its reads are slow. readOrder reuses
// the memory of buf.
func (qm *Mode) readOrder(buf []ring.NodeID, part ring.Partition, strict bool) []ring.NodeID {
	owners := qm.env.Place.Owners(part)
	order := buf[:0]
	for _, id := range owners {
		if qm.env.Reachable(id) && (id != qm.env.Self || qm.catchUp.ReadsCount(part)) {
			order = append(order, id)
		}
	}

	move := qm.env.Place.Move(part)
	cost := func(id ring.NodeID) time.Duration {
		if move != nil && move.Moving() && !move.Stays(id) {
			return time.Hour // last, because it counts for only the old or the new replica set
		}
		return qm.env.ReadCost(id)
	}

	slices.SortStableFunc(order, func(a, b ring.NodeID) int {
		return cmp.Compare(cost(a), cost(b))
	})

	missing := len(owners) - len(order)
	if strict || missing == 0 {
		return order
	}

	for _, id := range qm.env.Place.Fallbacks(part) {
		if missing == 0 {
			break
		}
		if qm.env.Reachable(id) {
			order = append(order, id)
			missing--
		}
	}
	return order
}
