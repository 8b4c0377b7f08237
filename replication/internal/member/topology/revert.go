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
//     which partitions to keep; see census.keeps.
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
	heardAt   time.Duration // of the first response
}

// Isolate begins the steps above, unless they have begun. They continue with the next tick.
func (h *Histories) Isolate() {
	if !h.env.IsReverted() {
		h.env.SetReverted()
		h.revert = revert{record: replica.Revert{IsFound: true}, isIntact: map[ring.NodeID]bool{}}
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
			if h.censusOf(part).keeps() {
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

// census counts the owners of a partition by the state of their disks. The incomplete ones include
// the reverted node.
type census struct{ intact, incomplete, silent int }

func (h *Histories) censusOf(part ring.Partition) (c census) {
	for _, id := range h.env.Place.Owners(part) {
		m, _ := h.env.Place.Member(id)
		switch isIntact, hasResponded := h.revert.isIntact[id]; {
		case id == h.env.Self || h.env.IsLost(id):
			c.incomplete++
		case isIntact:
			c.intact++
		case hasResponded || m.IsCatchingUp:
			c.incomplete++
		default:
			c.silent++
		}
	}
	return c
}

// hasLostMajority reports whether the incomplete disks may have been the quorum of a write.
func (c census) hasLostMajority() bool { return c.incomplete > c.intact+c.silent }

// keeps reports whether a reverted node keeps its data of a partition. It does if it may have the
// last copy of an acknowledged write, as when a whole cluster is reverted to snapshots of slightly
// different times. Purged keys can then return, which is the lesser harm.
//
// A node asks only when it is isolated, and is not intact from then on. Two nodes can therefore
// never both rely on the other's copy.
func (c census) keeps() bool { return c.intact == 0 || c.hasLostMajority() }

// awaitsSilent reports whether the silent owners are still awaited after some time. Without an
// intact one, the node waits until one responds or they are declared dead: discarding the partition
// could lose its last copy, and keeping it could bring back keys although nothing has been lost.
func (c census) awaitsSilent(waited time.Duration) bool {
	return c.silent > 0 && !c.hasLostMajority() && (c.intact == 0 || waited < queryTimeout)
}

// canDecide reports whether further responses would change nothing, or have taken too long.
func (h *Histories) canDecide() bool {
	e := h.env
	r := &h.revert
	if len(r.isIntact) == 0 || e.Known.Version < r.version {
		return false
	}
	return !slices.ContainsFunc(e.Place.Owned(e.Self), func(part ring.Partition) bool {
		return h.censusOf(part).awaitsSilent(e.Now.Since - r.heardAt)
	})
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
	if len(r.isIntact) == 0 {
		r.heardAt = e.Now.Since
	}
	r.isIntact[from] = isIntact
	r.version = max(r.version, version)
	if version > e.Known.Version {
		e.RequestTopology(from)
	}
}
