package replication

import (
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// applyTopology applies a chosen value of the topology register, unless it is not newer than the
// current one.
//
// The new topology takes effect immediately, also for operations in progress, which count their
// quorum by the owners at the time of the response. A message about a partition carries the
// partition epoch, and is rejected by a node with another one (topology_epoch.go). Partitions whose
// owners are unchanged are not affected.
//
// The node reports an epoch as stored only when the topology is durable and no Work of an earlier
// partition epoch can change a partition. A write for the previous owners is therefore either
// rejected or visible to every read in the new epoch.
func (c *Core) applyTopology(v register.Value) error {
	if v.Turn <= c.known.Turn {
		return nil
	}
	before, t, next := c.place, c.topology, c.place
	if t != nil {
		var err error
		if t, err = replica.DecodeTopology(v); err != nil {
			return err
		}
		if !c.mayFollow(t) {
			return nil
		}
		if next, err = t.Placement(); err != nil {
			return err
		}
	}
	line, hasNewRules := c.generation(), t != nil && t.Buckets != c.topology.Buckets
	c.known, c.topology, c.encoded = v, t, v.AppendTo(nil)
	c.place = next
	c.replica.SetPlacement(next)
	if t != nil {
		rules := t.Rules()
		c.replica.SetRules(rules)
	}
	if next.Epoch != before.Epoch {
		c.followMembers(before)
		c.followOwners(before)
	}
	if c.bootstrapID != 0 { // the bootstrap is complete
		c.wakeAt(c.bootstrapID, c.now.Since)
		c.bootstrapID = 0
	}
	if c.generation() != line {
		c.generationChanged()
	}
	for id, r := range c.reports.of { // the topology may now name a reported disk
		c.link(id).replaced = c.isReplaced(id, r.disk, r.flags&reportsFresh != 0)
	}
	if hasNewRules {
		c.followRules()
	}
	c.finishCatchUp()
	c.effects = append(c.effects, Effect{Kind: EffectMembers, Members: next.Members})
	c.do(&Work{Kind: WorkAdopt, For: forTopology, Adopt: c.topologyUpdate()})
	c.checkIncarnationQuery()
	return nil
}

// storePause is the delay before a failed attempt to store the topology is repeated.
const storePause = time.Second

// tickStore retries storing the current topology.
func (c *Core) tickStore() {
	if c.now.Since < c.storeNext || c.storeNext == 0 {
		return
	}
	c.storeNext = 0
	c.do(&Work{Kind: WorkAdopt, For: forTopology, Adopt: c.topologyUpdate()})
}

// topologyUpdate returns the parameters of a WorkAdopt for the current topology.
func (c *Core) topologyUpdate() *replica.TopologyUpdate {
	return &replica.TopologyUpdate{Value: c.encoded, Version: c.known.Turn,
		Generation: c.generation(),
		Epoch:      c.place.Epoch,
		Placement:  c.place, Gained: slices.Clone(c.acceptors.gained)}
}

func (c *Core) topologyStored(w *Work) {
	switch a := *w.Adopt; {
	// the fences are raised; use the reserve and retry later
	case w.Result.Err != nil && !a.ToReserve:
		c.storeNext, a.ToReserve = c.now.Since+storePause, true
		c.do(&Work{Kind: WorkAdopt, For: forTopology, Adopt: &a})
	case w.Result.Err == nil && (w.Result.Durable || a.ToReserve):
		c.stored = max(c.stored, w.Adopt.Epoch)
		c.reports.due, c.steering.due = true, true
	}
}

// followMembers creates the state for new members, and deletes that of removed ones.
func (c *Core) followMembers(before *ring.Placement) {
	var ids []ring.NodeID
	came := false
	for _, m := range c.place.Members {
		if m.State == ring.Lost {
			continue
		}
		ids = append(ids, m.ID)
		if m.ID != c.self && c.links[m.ID] == nil {
			c.links[m.ID], came = &link{since: c.now.Since}, true
		}
	}
	for _, m := range before.Members {
		if l := c.links[m.ID]; l != nil && !slices.Contains(ids, m.ID) {
			c.standings[l.standing]--
			delete(c.links, m.ID)
			delete(c.sync.shared, m.ID)
			delete(c.sync.backoffs, m.ID)
			delete(c.answeredBy, m.ID)
			delete(c.reports.of, m.ID)
		}
	}
	if came {
		c.collect.resetAllUp()
	}
	if _, isMember := c.place.Member(c.self); !isMember {
		was, _ := before.Member(c.self)
		c.declaredDead = was.State != ring.Leaving && was.State != ring.Joining
	}
	c.members.SetMembers(c.now.Since, ids)
}

// followOwners updates the repair and Paxos state of the partitions whose owners have changed.
func (c *Core) followOwners(before *ring.Placement) {
	for part := range ring.Partition(ring.Partitions) {
		if c.place.Stamp(part) == before.Stamp(part) {
			continue
		}
		c.toRetarget = append(c.toRetarget, part)
		was, is := before.Owners(part), c.place.Owners(part)
		for _, id := range slices.Concat(was, is) {
			if id != c.self && c.links[id] != nil {
				c.sync.share(id, part, slices.Contains(is, id) && slices.Contains(is, c.self))
			}
			delete(c.sync.differs, resumeAt{id, part})
			delete(c.sync.resume, resumeAt{id, part})
		}
		c.followCatchUp(part, was, is)
		c.followCas(part)
		if m, _ := before.Member(c.self); m.Disk == c.cfg.Disk && m.Disk != 0 &&
			c.place.Writes(c.self, part) && !before.Writes(c.self, part) &&
			!slices.Contains(c.acceptors.gained, part) {
			c.acceptors.gained = append(c.acceptors.gained, part)
		}
		if c.place.Writes(c.self, part) && !slices.Contains(c.sync.unbuilt, part) &&
			!c.cfg.off.trees && c.replica.Root(part) == replica.UnknownRoot {
			c.sync.unbuilt = append(c.sync.unbuilt, part)
		}
		if is[0] == c.self && was[0] != c.self {
			c.replica.ExpectReindex(part)
			c.relist(part)
		}
	}
	if !c.sync.building() || c.sync.round.peer != "" {
		c.sync.round = nil // it may cover partitions that are no longer shared
	}
	c.replica.SetCatchingUp(len(c.awaited) > 0)
}

// share notes whether this node and another one both own a partition.
func (s *syncState) share(id ring.NodeID, part ring.Partition, both bool) {
	at, there := slices.BinarySearch(s.shared[id], part)
	switch {
	case both && !there:
		s.shared[id] = slices.Insert(s.shared[id], at, part)
	case !both && there:
		s.shared[id] = slices.Delete(s.shared[id], at, at+1)
	}
}
