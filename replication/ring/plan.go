package ring

import "slices"

// Plan summarizes the effects of a [Change], so that an operator can approve it before it is
// applied. Its JSON encoding is part of the client protocol.
type Plan struct {
	Basis      uint64          `json:"basis,string"` // pass as Change.Basis to apply this plan
	Partitions int             `json:"partitions"`   // partitions whose owners change
	Copies     int             `json:"copies"`       // replicas to copy to other nodes
	Bytes      int64           `json:"bytes"`        // size of those replicas, where known
	Nodes      map[NodeID]Flow `json:"nodes,omitempty"`
	// Crowded counts the partitions that will have two replicas in one zone, although the cluster
	// has several zones.
	Crowded int `json:"crowded,omitempty"`
	// Fragile counts the partitions for which one more node failure during the move would block
	// QUORUM writes.
	Fragile int `json:"fragile,omitempty"`
	// Lost counts the partitions that had a majority of their replicas on dead nodes or lost disks,
	// and may have lost writes.
	Lost int `json:"lost,omitempty"`
	// FewerReplicas and FewerVoters are set if the change lowers these numbers. FewerZones is set
	// if it leaves the replicas of some partitions in fewer zones.
	FewerReplicas *Reduction `json:"fewer_replicas,omitempty"`
	FewerVoters   *Reduction `json:"fewer_voters,omitempty"`
	FewerZones    *Reduction `json:"fewer_zones,omitempty"`
}

// Reduction is a loss of redundancy. If the partitions lose different amounts, From and To are
// those of the partition that is left with the least.
type Reduction struct {
	From       int `json:"from"`
	To         int `json:"to"`
	Partitions int `json:"partitions,omitempty"` // that are affected; 0 for voters
}

// add accounts for a partition whose redundancy changes between the two given numbers. If that is a
// decrease, it returns r with one more affected partition. r may be nil.
func (r *Reduction) add(from, to int) *Reduction {
	switch {
	case to >= from:
		return r
	case r == nil:
		return &Reduction{from, to, 1}
	case to < r.To:
		return &Reduction{from, to, r.Partitions + 1}
	}
	return &Reduction{r.From, r.To, r.Partitions + 1}
}

// Flow is the data that a node receives and gives up under a plan.
type Flow struct {
	In       int   `json:"in"` // partitions
	Out      int   `json:"out"`
	BytesIn  int64 `json:"bytes_in"`
	BytesOut int64 `json:"bytes_out"`
}

// PlanOf returns the plan for the change from before to after. It assumes that joining members will
// be seen alive. bytes returns the size of a partition, or a negative number if that is unknown.
func PlanOf(before, after *Topology, bytes func(Partition) int64) Plan {
	after = after.withJoinersAdmitted()
	p := Plan{Basis: before.basis(), Nodes: map[NodeID]Flow{}}
	if from, to := voterCount(before.fullMembers()), voterCount(after.fullMembers()); to < from {
		p.FewerVoters = &Reduction{From: from, To: to}
	}

	// Whether the placement respects zones before the change, and whether it does afterward.
	usedZones := !before.ignoresZones()
	usesZones := !after.ignoresZones()
	for part := range Partition(Partitions) {
		o := &after.Parts[part]
		oldOwners := before.Parts[part].target()
		newOwners := o.target()
		p.FewerReplicas = p.FewerReplicas.add(len(oldOwners), len(newOwners))
		if usedZones {
			p.FewerZones = p.FewerZones.add(before.zonesOf(oldOwners), after.zonesOf(newOwners))
		}
		if usesZones && after.isCrowded(o) {
			p.Crowded++
		}
		isAccepted := before.Losses.Has(int(part)) && !after.Losses.Has(int(part))
		wasLost := before.isMajorityLost(before.Parts[part].Readers())
		if isAccepted || (after.isMajorityLost(o.Readers()) && !wasLost) {
			p.Lost++
		}

		// Skip a partition that does not move, or whose move was planned before this change. Since
		// is the epoch in which its Ownership last changed.
		if o.Phase == Rest || o.Since == before.Parts[part].Since {
			continue
		}

		p.Partitions++
		size := max(0, bytes(part))
		incoming := without(o.To, o.From)
		outgoing := without(o.From, o.To)
		p.Copies += len(incoming)
		p.Bytes += size * int64(len(incoming))
		// The fields of a Flow are In, Out, BytesIn and BytesOut.
		for _, id := range incoming {
			f := p.Nodes[id]
			p.Nodes[id] = Flow{f.In + 1, f.Out, f.BytesIn + size, f.BytesOut}
		}
		for _, id := range outgoing {
			f := p.Nodes[id]
			p.Nodes[id] = Flow{f.In, f.Out + 1, f.BytesIn, f.BytesOut + size}
		}

		if after.isFragile(o) {
			p.Fragile++
		}
	}

	return p
}

// withJoinersAdmitted returns t as it will be once all joining members have been seen alive.
func (t *Topology) withJoinersAdmitted() *Topology {
	next := t.next()
	hasJoiners := false
	for i := range next.Members {
		if m := &next.Members[i]; m.State == Joining {
			m.State = Full
			hasJoiners = true
		}
	}
	if !hasJoiners {
		return t
	}

	// The empty arguments say that no member replaces another. If the joining members cannot be
	// given a share, the plan describes t without them.
	if err := next.replan("", ""); err != nil {
		return t
	}
	return next
}

// target returns the owners that a partition has once its planned or running move is done.
func (o *Ownership) target() []NodeID {
	if o.Phase == Rest {
		return o.From
	}
	return o.To
}

// zonesOf returns the number of distinct zones among owners.
func (t *Topology) zonesOf(owners []NodeID) int {
	zones := map[string]bool{}
	for _, id := range owners {
		at, _ := t.member(id)
		zones[t.Members[at].Zone] = true
	}
	return len(zones)
}

// fullMembers counts the members that take a share of the data.
func (t *Topology) fullMembers() (n int) {
	for _, m := range t.Members {
		if m.State == Full {
			n++
		}
	}
	return n
}

// isCrowded reports whether a partition will have two replicas in one zone, although the cluster
// has several zones.
func (t *Topology) isCrowded(o *Ownership) bool {
	owners := o.target()
	return t.zonesOf(owners) < len(owners) && slices.ContainsFunc(t.Members, func(m Member) bool {
		return m.Zone != t.Members[0].Zone
	})
}

// isFragile reports whether one more node failure can block QUORUM writes to a partition during its
// move.
func (t *Topology) isFragile(o *Ownership) bool {
	for _, owners := range [][]NodeID{o.From, o.To} {
		if len(t.notLost(owners)) <= majority(owners) {
			return true
		}
	}
	return false
}

// Progress is the remaining work of rebalancing.
type Progress struct {
	Partitions int   `json:"partitions"` // still to move, or to be deleted by former owners
	Copies     int   `json:"copies"`     // replicas still to copy
	Bytes      int64 `json:"bytes"`      // size of those replicas, where known
}

// Progress returns the remaining work. bytes has the same meaning as for [PlanOf].
func (t *Topology) Progress(bytes func(Partition) int64) (p Progress) {
	for part := range Partition(Partitions) {
		o := &t.Parts[part]
		if o.Phase != Rest || len(o.Left) > 0 {
			p.Partitions++
		}
		if o.Phase == Planned || o.Phase == Copying {
			incoming := len(without(o.To, o.From))
			p.Copies += incoming
			p.Bytes += max(0, bytes(part)) * int64(incoming)
		}
	}
	return p
}
