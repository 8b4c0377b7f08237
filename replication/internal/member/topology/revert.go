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
	// intactFor is how long a reverted node relies on a peer's response that its disk is intact.
	intactFor = 3 * time.Second
)

// revert is the state of a node that knows that its disk was reverted.
type revert struct {
	record    replica.Revert
	write     pacedWrite
	isStored  bool // record is durable
	responses map[ring.NodeID]diskResponse
	version   uint64 // the latest topology that a response has named
	nextQuery time.Duration
	hinted    *ring.PartitionSet // the partitions with pending hints; nil until they are known
}

// diskResponse is what a peer has last said of its disk.
type diskResponse struct {
	isIntact bool
	at       time.Duration
}

// Isolate begins the steps above, unless they have begun. They continue with the next tick.
func (h *Histories) Isolate() {
	if !h.env.IsReverted() {
		h.env.SetReverted()
		h.revert = revert{record: replica.Revert{IsFound: true},
			responses: map[ring.NodeID]diskResponse{}}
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
		if r.hinted == nil {
			e.Do(replica.FindHinted(func(parts *ring.PartitionSet) { r.hinted = parts }))
		}
	}

	if !r.record.IsDecided && !r.write.isRunning && h.canDecide() {
		r.record.IsDecided = true
		for part := range ring.Partition(ring.Partitions) {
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

// holders returns the nodes with which this one may have acknowledged a write to a partition,
// including itself. There are none if its data of the partition has all been handed on.
func (h *Histories) holders(part ring.Partition) []ring.NodeID {
	e := h.env
	ids := e.Place.Owners(part)
	if move := e.Place.Move(part); move != nil { // a late write may be only on previous owners
		ids = slices.Concat(ids, move.From, move.Left)
		slices.Sort(ids)
		ids = slices.Compact(ids)
	}
	if slices.Contains(ids, e.Self) {
		return ids
	}

	var members []ring.NodeID
	if h.revert.hinted.Has(int(part)) { // it is a fallback replica, as any other member may be
		for _, m := range e.Place.Members {
			members = append(members, m.ID)
		}
	}
	return members
}

// census counts the holders of a partition whose disks are not known to be intact. The incomplete
// ones include the reverted node.
type census struct {
	incomplete, silent int
	// quorum is the least number of copies that an acknowledged write has had. After a loss that
	// nobody has accepted, one may be all that is left.
	quorum int
}

func (h *Histories) censusOf(part ring.Partition) census {
	e := h.env
	c := census{quorum: len(e.Place.Owners(part))/2 + 1}
	if e.Topology.Losses.Has(int(part)) {
		c.quorum = 1
	}
	for _, id := range h.holders(part) {
		m, _ := e.Place.Member(id)
		switch response, hasResponded := h.revert.responses[id]; {
		case id == e.Self || e.IsLost(id):
			c.incomplete++
		case response.isIntact && e.Now.Since < response.at+intactFor:
			// It has every write that it has acknowledged.
		case (hasResponded && !response.isIntact) || m.IsCatchingUp:
			c.incomplete++
		default:
			c.silent++
		}
	}
	return c
}

// keeps reports whether a reverted node keeps its data of a partition. It does if the incomplete
// disks may have been the quorum of a write, as when a whole cluster is reverted to snapshots of
// slightly different times. Purged keys can then return, which is the lesser harm.
//
// A node asks only when it is isolated, and is not intact from then on. Two nodes can therefore
// never both rely on the other's copy.
func (c census) keeps() bool { return c.incomplete >= c.quorum }

// awaitsSilent reports whether the decision depends on the silent holders. The node then waits
// until they respond or are declared dead: discarding the partition could lose the last copy of a
// write, and keeping it could bring back keys although nothing has been lost. A new disk would not
// count in that partition either, until it had heard from them; see repair.CatchUp.
func (c census) awaitsSilent() bool { return !c.keeps() && c.incomplete+c.silent >= c.quorum }

// canDecide reports whether further responses would change nothing.
func (h *Histories) canDecide() bool {
	r := &h.revert
	if len(r.responses) == 0 || r.hinted == nil || h.env.Known.Version < r.version {
		return false
	}
	for part := range ring.Partition(ring.Partitions) {
		if h.censusOf(part).awaitsSilent() {
			return false
		}
	}
	return true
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
	r.responses[from] = diskResponse{isIntact, e.Now.Since}
	r.version = max(r.version, version)
	if version > e.Known.Version {
		e.RequestTopology(from)
	}
}
