package quorum

import (
	"cmp"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// readsCount reports whether this node's reads of a partition count toward a quorum. After the loss
// of its disk, they may count toward a sloppy quorum sooner.
func (qm *Mode) readsCount(part ring.Partition, isSloppy bool) bool {
	if isSloppy {
		return qm.catchUp.SloppyReadsCount(part)
	}
	return qm.catchUp.ReadsCount(part)
}

// sloppyFlag returns the flag that tells a replica the kind of quorum, for its call of readsCount.
func sloppyFlag(e *env.Env, isSloppy bool) uint8 {
	if isSloppy && ring.HasNewFeatures(e.Level()) {
		return env.FlagSloppy
	}
	return 0
}

// readOrder returns the nodes to read from, best first:
//
//  1. This node, if it is an owner. It is left out while it is catching up after the loss of its
//     disk, and loses its place if its reads are slow.
//  2. The other reachable owners, by zone and expected latency.
//  3. Unless the read is strict, one fallback replica for each owner that was left out.
//
// It reuses the memory of buf.
func (qm *Mode) readOrder(buf []ring.NodeID, part ring.Partition, strict bool) []ring.NodeID {
	owners := qm.env.Place.Owners(part)
	order := buf[:0]
	for _, id := range owners {
		if qm.env.Reachable(id) && (id != qm.env.Self || qm.readsCount(part, !strict)) {
			order = append(order, id)
		}
	}

	move := qm.env.Place.Move(part)
	cost := func(id ring.NodeID) time.Duration {
		if move != nil && move.Moving() && !move.Stays(id) {
			// During a move, a quorum is needed among both the old and the new owners. An owner
			// that is in only one of the two sets counts for only one quorum, so it comes last.
			return time.Hour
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
