package topology

import (
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// A reverted disk lacks writes, votes and promises that its node has acknowledged, and may hold
// values whose tombstones have been purged since. The node therefore becomes one that has lost its
// disk, for which every protocol has a rule already:
//
//  1. It isolates itself (env.Env.IsReverted), and stores that, so that a restart changes nothing.
//  2. It learns the current topology, asks its peers whether their disks are intact, and decides
//     which partitions to keep; see keeps.
//  3. It stores the decision, and asks to be restarted (IsRenewalDue). The next start discards the
//     other partitions and takes a new disk ID; see replica.RenewReverted.

const (
	queryPause = 500 * time.Millisecond
	// queryTimeout is how long a reverted node waits for further peers after the first response.
	queryTimeout = 3 * time.Second
)

// revert is the state of a node that knows that its disk was reverted.
type revert struct {
	record    replica.Revert
	write     pacedWrite
	isStored  bool                 // record is durable
	isIntact  map[ring.NodeID]bool // the responses
	version   uint64               // the latest topology that a response has named
	nextQuery time.Duration
	waitUntil time.Duration
}

// Isolate begins the steps above, unless they have begun. They continue with the next tick.
func (h *Histories) Isolate() {
	if !h.env.IsReverted() {
		h.env.SetReverted()
		h.revert = revert{record: replica.Revert{IsFound: true},
			isIntact: map[ring.NodeID]bool{}, waitUntil: env.Never}
	}
}

// IsRenewalDue reports whether the node must be restarted in order to get a new disk.
func (h *Histories) IsRenewalDue() bool { return h.revert.record.IsDecided && h.revert.isStored }

func (h *Histories) revertWake() time.Duration {
	r := &h.revert
	if !h.env.IsReverted() {
		return env.Never
	}
	if r.record.IsDecided {
		return r.write.due(!r.isStored)
	}
	return min(r.write.due(!r.isStored), r.nextQuery)
}

func (h *Histories) tickRevert() {
	e := h.env
	r := &h.revert
	if !e.IsReverted() {
		return
	}

	if !r.record.IsDecided && e.Now.Since >= r.nextQuery {
		r.nextQuery = e.Now.Since + queryPause
		for _, m := range e.Place.Members {
			if e.Links[m.ID] != nil {
				h.send(m.ID, historyMessage{step: stepQuery})
			}
		}
	}

	if !r.record.IsDecided && !r.write.isRunning && h.canDecide() {
		r.record.IsDecided = true
		for _, part := range e.Place.Owned(e.Self) {
			if keeps(h.otherOwners(part), r.isIntact) {
				r.record.Kept = append(r.record.Kept, part)
			}
		}
		r.isStored = false
		r.write.next = 0
	}

	if e.Now.Since >= r.write.due(!r.isStored) {
		e.Do(replica.StoreRevert(r.record, r.write.begin(e.Now.Since, func(err error) {
			r.isStored = err == nil
			if h.IsRenewalDue() {
				e.AnnounceMembers()
			}
		})))
	}
}

// keeps reports whether a reverted node keeps its data of a partition. It does if the disks of all
// other owners are known to be incomplete too, because it may then have the last copy. That happens
// when a whole cluster is reverted to snapshots of slightly different times.
//
// A node asks only when it is isolated, and is not intact from then on. Two nodes can therefore
// never both rely on the other's copy.
func keeps(otherOwners []ring.NodeID, isIntact map[ring.NodeID]bool) bool {
	return !slices.ContainsFunc(otherOwners, func(id ring.NodeID) bool {
		is, hasResponded := isIntact[id]
		return is || !hasResponded
	})
}

func (h *Histories) otherOwners(part ring.Partition) []ring.NodeID {
	return env.Pick(h.env.Place.Owners(part),
		func(id ring.NodeID) bool { return id != h.env.Self && !h.env.IsLost(id) })
}

// canDecide reports whether further responses would change nothing, or have taken too long.
func (h *Histories) canDecide() bool {
	e := h.env
	r := &h.revert
	if len(r.isIntact) == 0 || e.Known.Version < r.version {
		return false
	}
	isOpen := func(part ring.Partition) bool {
		others := h.otherOwners(part)
		hasIntact := slices.ContainsFunc(others,
			func(id ring.NodeID) bool { return r.isIntact[id] })
		return !hasIntact && !keeps(others, r.isIntact)
	}
	return e.Now.Since >= r.waitUntil || !slices.ContainsFunc(e.Place.Owned(e.Self), isOpen)
}

// describeDisk responds to a reverted node.
func (h *Histories) describeDisk(to ring.NodeID) {
	e := h.env
	m := historyMessage{step: stepIntact}
	if e.StartedEmpty || e.IsRestored() || e.IsReverted() {
		m.step = stepIncomplete
	}
	e.SendTopology(to)
	h.send(to, m)
}

// diskDescribed handles the response of a peer that has the given version of the topology.
func (h *Histories) diskDescribed(from ring.NodeID, isIntact bool, version uint64) {
	e := h.env
	r := &h.revert
	if !e.IsReverted() {
		return // it is meant for the previous process
	}
	r.isIntact[from] = isIntact
	r.version = max(r.version, version)
	r.waitUntil = min(r.waitUntil, e.Now.Since+queryTimeout)
	if version > e.Known.Version {
		e.RequestTopology(from)
	}
}
