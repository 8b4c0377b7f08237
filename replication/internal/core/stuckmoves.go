package core

import (
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// This file finds the nodes that keep partitions from moving, for the health report. Each phase of
// a move (see ring.Phase) waits for certain nodes to stream the partition, to store a topology, or
// to delete their replica. A move is stuck if so many of these nodes are failing that the rest do
// not suffice.

// epochAge remembers an epoch that is old enough for every working member to have stored it. It
// samples the epoch every storeGrace.
type epochAge struct {
	old, recent uint64        // the last two samples
	next        time.Duration // the time of the next sample
}

// storeGrace is the minimum time that a member is given to store a topology and report it.
const storeGrace = 3 * time.Second

func (a *epochAge) observe(now time.Duration, epoch uint64) {
	if now >= a.next {
		a.old = a.recent
		a.recent = epoch
		a.next = now + storeGrace
	}
}

// stuckMoves finds the nodes that moves are waiting for in vain. Members send their reports only to
// the rebalance coordinator, so other nodes cannot tell.
func (c *Core) stuckMoves() (all []stats.StuckMove) {
	if c.Env.Topology.Paused {
		return nil
	}

	f := stuckFinder{View: c.Topology.Rebalancer.View(), isLost: c.Env.IsLost,
		oldEpoch: c.health.epochs.old}
	for part := range ring.Partition(ring.Partitions) {
		move := c.Env.Place.Move(part)
		if move == nil {
			continue
		}

		for _, s := range f.blockers(part, move) {
			at := slices.IndexFunc(all, func(o stats.StuckMove) bool {
				return o.Node == s.Node && o.Cause == s.Cause
			})
			if at < 0 {
				at = len(all)
				all = append(all, s)
			}
			all[at].Partitions++
		}
	}

	return all
}

// stuckFinder checks the conditions of ring.Steer for nodes that cannot meet them. Its View holds
// the members' reports: which epoch a node has made durable (Stored), whether it has streamed a
// partition from another node (Covered) or has deleted it (Dropped), and whose storage errors keep
// it from doing so (Faulty).
type stuckFinder struct {
	ring.View
	isLost   func(ring.NodeID) bool
	oldEpoch uint64 // a working member has stored this epoch by now; see epochAge
}

// blockers returns the nodes that prevent the next step of one move. o.From and o.To are the old
// and the new owners, and o.Since is the epoch in which the current phase began. After the move,
// o.From lists the new owners, and o.Left the previous ones that still have their data.
func (f *stuckFinder) blockers(part ring.Partition, o *ring.Ownership) (all []stats.StuckMove) {
	add := func(id ring.NodeID, cause string) {
		if s := (stats.StuckMove{Node: id, Cause: cause}); !slices.Contains(all, s) {
			all = append(all, s)
		}
	}

	// need describes a step that requires n of the nodes, of which those declared dead are left
	// out. If fewer than n have finished or can still finish, it adds the failing ones to the
	// result.
	need := func(nodes []ring.NodeID, n int, isDone func(ring.NodeID) bool) {
		nodes = env.Pick(nodes, func(id ring.NodeID) bool { return !f.isLost(id) })
		failing := env.Pick(nodes, func(id ring.NodeID) bool {
			return !isDone(id) && f.fault(id, o) != ""
		})
		if len(nodes)-len(failing) < min(n, len(nodes)) {
			for _, id := range failing {
				add(id, f.fault(id, o))
			}
		}
	}

	switch {
	case len(o.Left) > 0: // the previous owners have yet to delete the partition
		for _, id := range o.Left {
			if !f.Dropped(part, id) && f.Faulty(part, id) == id {
				add(id, stats.StuckStoreFails)
			}
		}
		need(o.Left, len(o.Left), func(id ring.NodeID) bool { return f.Dropped(part, id) })
		// The previous owners may delete it only after a majority of the new owners (o.From) has
		// streamed the partition from them.
		need(o.From, len(o.From)/2+1, func(id ring.NodeID) bool {
			return f.Covered(part, id, o.Left[0])
		})

	case o.Phase == ring.Planned:
		nodes := slices.Concat(o.From, o.To)
		need(nodes, len(nodes), func(id ring.NodeID) bool { return !f.Down(id) })

	case o.Phase == ring.Copying:
		// A duty names a receiver (Who), which must stream the partition from all of Whom and from
		// at least MinOthers of Others.
		for _, d := range o.Duties(f.isLost) {
			isCovered := func(whom ring.NodeID) bool { return f.Covered(part, d.Who, whom) }
			if d.IsDone(isCovered) {
				continue
			}
			if id := f.Faulty(part, d.Who); id != "" {
				add(id, stats.StuckStoreFails)
			}
			need([]ring.NodeID{d.Who}, 1, func(id ring.NodeID) bool { return !f.Down(id) })
			need(d.Whom, len(d.Whom), isCovered)
			need(d.Others, d.MinOthers, isCovered)
		}

	case o.Phase == ring.Switching:
		// The outgoing owners, and a majority of the old owners, must have stored this phase.
		hasStored := func(id ring.NodeID) bool { return f.Stored(id) >= o.Since }
		leaving := env.Pick(o.From, func(id ring.NodeID) bool { return !slices.Contains(o.To, id) })
		need(leaving, len(leaving), hasStored)
		need(o.From, len(o.From)/2+1, hasStored)
	}

	return all
}

// fault says why a node cannot take part in the current step of a move; "" if it can. It does not
// cover storage errors, which View.Faulty reports.
func (f *stuckFinder) fault(id ring.NodeID, o *ring.Ownership) string {
	switch {
	case f.Down(id):
		return stats.StuckNodeDown
	case o.Since <= f.oldEpoch && f.Stored(id) < o.Since:
		return stats.StuckTopologyLags
	}
	return ""
}
