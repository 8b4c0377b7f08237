package ring

import "slices"

// Plan is what a change would do, in numbers. As JSON it is part of the protocol for clients.
type Plan struct {
	Basis      uint64          `json:"basis,string"` // that the change has to name
	Partitions int             `json:"partitions"`   // that get other owners
	Copies     int             `json:"copies"`       // that have to be made of them, on other nodes
	Bytes      int64           `json:"bytes"`        // of these copies, as far as sizes are known
	Nodes      map[NodeID]Flow `json:"nodes,omitempty"`
	// Crowded partitions will have two copies in one zone, though there are several zones.
	Crowded int `json:"crowded,omitempty"`
	// Fragile partitions take no writes at QUORUM if one node more fails while they move.
	Fragile int `json:"fragile,omitempty"`
	// Lost partitions had most of their copies on nodes that are given up: writes may be gone.
	Lost int `json:"lost,omitempty"`
	// FewerReplicas and FewerVoters are set if the change lowers these numbers. FewerZones is set
	// if it leaves the replicas of some partitions in fewer zones.
	FewerReplicas *Reduction `json:"fewer_replicas,omitempty"`
	FewerVoters   *Reduction `json:"fewer_voters,omitempty"`
	FewerZones    *Reduction `json:"fewer_zones,omitempty"`
}

// Reduction is a loss of redundancy. If partitions differ, From and To are those of the partition
// that is left with the least.
type Reduction struct {
	From       int `json:"from"`
	To         int `json:"to"`
	Partitions int `json:"partitions,omitempty"` // that are affected; 0 for voters
}

// add returns r with one more partition if that goes down from one number to another.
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

// Flow is what a node gets and gives away.
type Flow struct {
	In       int   `json:"in"` // partitions
	Out      int   `json:"out"`
	BytesIn  int64 `json:"bytes_in"`
	BytesOut int64 `json:"bytes_out"`
}

// PlanOf says what it takes to get from a topology to what a change makes of it. Nodes that join
// count as seen alive. bytes is the size of a partition, negative if it is not known.
func PlanOf(before, after *Topology, bytes func(Partition) int64) Plan {
	after = after.withJoinersAdmitted()
	p := Plan{Basis: before.basis(), Nodes: map[NodeID]Flow{}}
	if from, to := voterCount(before.fullMembers()), voterCount(after.fullMembers()); to < from {
		p.FewerVoters = &Reduction{From: from, To: to}
	}
	for part := range Partition(Partitions) {
		o := &after.Parts[part]
		was, will := before.Parts[part].target(), o.target()
		p.FewerReplicas = p.FewerReplicas.add(len(was), len(will))
		p.FewerZones = p.FewerZones.add(before.zonesOf(was), after.zonesOf(will))
		if after.isCrowded(o) {
			p.Crowded++
		}
		if o.Phase == Rest || o.Since == before.Parts[part].Since {
			continue
		}
		p.Partitions++
		size := max(0, bytes(part))
		incoming, outgoing := without(o.To, o.From), without(o.From, o.To)
		p.Copies += len(incoming)
		p.Bytes += size * int64(len(incoming))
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
		if atLeast(o.From, after.isLost, majority(o.From)) {
			p.Lost++
		}
	}
	return p
}

// withJoinersAdmitted returns t as it will be when all who join were seen alive.
func (t *Topology) withJoinersAdmitted() *Topology {
	next, isAny := t.next(), false
	for i := range next.Members {
		if m := &next.Members[i]; m.State == Joining {
			m.State, isAny = Full, true
		}
	}
	if !isAny || next.replan("", "") != nil {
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

// zonesOf counts the zones that some members are in.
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

// isCrowded reports whether a partition will have two copies in one zone, of several.
func (t *Topology) isCrowded(o *Ownership) bool {
	owners := o.target()
	return t.zonesOf(owners) < len(owners) && slices.ContainsFunc(t.Members, func(m Member) bool {
		return m.Zone != t.Members[0].Zone
	})
}

// isFragile reports whether there is a node without which a partition that moves takes no writes.
func (t *Topology) isFragile(o *Ownership) bool {
	for _, owners := range [][]NodeID{o.From, o.To} {
		if len(t.notLost(owners)) <= majority(owners) {
			return true
		}
	}
	return false
}

// Progress is what is left of the moves under way.
type Progress struct {
	Partitions int   `json:"partitions"` // that are not where they are to be, or not dropped yet
	Copies     int   `json:"copies"`
	Bytes      int64 `json:"bytes"` // of these copies, as far as sizes are known
}

// Progress returns what is left to do; bytes is as for [PlanOf].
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
