package replication

import (
	"errors"
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// A node that has lost its disk accepts writes long before it has recovered the writes that it once
// acknowledged. Until it has caught up on a partition, its reads of that partition do not count
// toward a quorum. It has caught up when, for each other owner, their Merkle trees have been equal
// once or it has streamed that owner's data (stream.go). An owner that has itself started empty and
// received nothing has no data to offer, so a new cluster serves immediately.
//
// An owner that is down is not awaited if this node and the owners that it has caught up with form
// a majority, so a cluster that starts with one node missing also serves. A write that only the
// lost disk and the down node had is then invisible until that node returns.

// errCatchingUp rejects a scan of a partition on which this node is catching up.
var errCatchingUp = errors.New("the replica is still catching up on this partition")

// awaitedReplicas lists, by partition, the other replicas whose data this node has yet to receive.
// A partition that awaits none has no entry.
type awaitedReplicas map[ring.Partition][]ring.NodeID

// allSharedReplicas awaits every other replica of every partition that this node owns.
func (c *Core) allSharedReplicas() awaitedReplicas {
	a := awaitedReplicas{}
	if c.cfg.off.trees {
		return a
	}
	for _, m := range c.place.Members {
		for _, part := range c.sync.shared[m.ID] {
			a[part] = append(a[part], m.ID)
		}
	}
	return a
}

func (a awaitedReplicas) set(part ring.Partition, ids []ring.NodeID) {
	if a[part] = ids; len(ids) == 0 {
		delete(a, part)
	}
}

// received notes that this node has everything that a replica has of some partitions.
func (a awaitedReplicas) received(from ring.NodeID, parts []ring.Partition) {
	if len(a) == 0 {
		return
	}
	for _, part := range parts {
		a.set(part, slices.DeleteFunc(a[part], func(id ring.NodeID) bool { return id == from }))
	}
}

// follow applies a change of owners. New owners have everything that the previous ones had, so they
// are awaited in their place.
func (a awaitedReplicas) follow(self ring.NodeID, part ring.Partition, was, is []ring.NodeID) {
	left := pick(a[part], func(id ring.NodeID) bool { return slices.Contains(is, id) })
	if len(left) < len(a[part]) {
		came := pick(is, func(id ring.NodeID) bool { return !slices.Contains(was, id) })
		left = append(left, came...)
	}
	if !slices.Contains(is, self) {
		left = nil
	}
	a.set(part, left)
}

// initCatchUp determines the replicas that this node must catch up with.
func (c *Core) initCatchUp() {
	c.awaited, c.startedEmpty = awaitedReplicas{}, c.cfg.Behind
	if c.cfg.Behind {
		c.awaited = c.allSharedReplicas()
	}
	c.replica.SetCatchingUp(len(c.awaited) > 0)
}

// followCatchUp updates the awaited replicas of a partition after its owners have changed.
func (c *Core) followCatchUp(part ring.Partition, was, is []ring.NodeID) {
	c.awaited.follow(c.self, part, was, is)
	c.health.unverified.follow(c.self, part, was, is)
	// A node that starts empty from an outdated member list learns only now of partitions that
	// were moved to its previous disk. It has copied nothing of them.
	isGained := slices.Contains(is, c.self) && !slices.Contains(was, c.self)
	if isGained && c.startedEmpty && !c.cfg.off.trees && c.reports.own.parts[part] == nil {
		others := pick(is, func(id ring.NodeID) bool { return id != c.self })
		c.awaited.set(part, others)
		c.health.unverified.set(part, slices.Clone(others))
	}
}

// readsCount reports whether this node's reads of a partition count toward a quorum.
func (c *Core) readsCount(part ring.Partition) bool {
	left := c.awaited[part]
	if len(left) == 0 {
		return true
	}
	owners := len(c.place.Owners(part))
	return owners-len(left) > owners/2 &&
		!slices.ContainsFunc(left, func(id ring.NodeID) bool { return c.verdict(id) != Down })
}

// busyAfterDiffering is how long a busy partition must have differed before it is streamed. Most
// partitions have equal trees at least once within that time.
const busyAfterDiffering = time.Second

// tickBusy streams, one at a time, partitions that differ from another owner's and change
// constantly. It also streams the data that this node awaits from a peer that rejects writes: that
// peer lacks later writes, so their trees cannot become equal.
func (c *Core) tickBusy() {
	if c.now.Since < c.nextPull || c.cfg.off.trees {
		return
	}
	c.nextPull = c.now.Since + c.cfg.SyncInterval
	if c.pulling || len(c.sync.differs) == 0 && len(c.sync.backoffs) == 0 {
		return
	}
	var busy []resumeAt
	for _, m := range c.place.Members {
		l := c.links[m.ID]
		if l == nil || !c.isResponsive(m.ID) {
			continue
		}
		cut, refusal := c.wasCutOff(m.ID), c.sync.backoffs[m.ID]
		isFull := refusal != nil && refusal.pause > 0
		for _, part := range c.sync.shared[m.ID] {
			at := resumeAt{m.ID, part}
			since, differs := time.Duration(0), false
			if cut || !l.inSync.Has(int(part)) {
				since, differs = c.sync.differs[at]
			}
			if differs && c.now.Since >= since+busyAfterDiffering && c.busy(part) ||
				isFull && slices.Contains(c.health.unverified[part], m.ID) {
				busy = append(busy, at)
			}
		}
	}
	if len(busy) == 0 {
		return
	}
	next := busy[c.cfg.Rand.IntN(len(busy))] // so that a failing one cannot starve the others
	began := c.now.Since
	c.pulling = true
	c.pull(next.peer, next.part, func(c *Core, hasAll bool) {
		c.pulling = false
		l := c.link(next.peer)
		if hasAll && l.up && l.since <= began { // else writes may have been missed meanwhile
			c.markInSync(next.peer, next.part)
			c.nextPull = 0
		}
	})
}

// busy reports whether a partition has just changed.
func (c *Core) busy(part ring.Partition) bool {
	quiet := c.now.WallMillis - c.replica.LastChange(part)
	return quiet >= 0 && quiet < c.cfg.SettleTime.Milliseconds()
}

// foundEqual records that a peer has the same Merkle roots for some partitions. Two unreadable
// partitions do not count as equal.
func (c *Core) foundEqual(id ring.NodeID, parts ...ring.Partition) {
	for _, part := range parts {
		delete(c.sync.differs, resumeAt{id, part})
		if !c.isInSyncWith(id, part) && c.replica.Root(part) != replica.UnknownRoot {
			c.markInSync(id, part)
		}
	}
}

// markInSync records that this node has all the data that a peer has of some partitions.
func (c *Core) markInSync(id ring.NodeID, parts ...ring.Partition) {
	l := c.link(id)
	if c.wasCutOff(id) {
		l.inSync = ring.PartitionSet{}
	}
	l.broke = 0
	for _, part := range parts {
		if !l.inSync.Has(int(part)) {
			l.inSync.Flip(int(part))
		}
	}
	c.health.unverified.received(id, parts)
	if len(c.awaited) == 0 {
		return
	}
	c.awaited.received(id, parts)
	c.replica.SetCatchingUp(len(c.awaited) > 0)
	c.finishCatchUp()
}

// finishCatchUp deletes the catch-up marker once the node has caught up and the topology records
// its disk. The order matters: a node that has data on a disk that the topology does not name is
// treated as replaced.
func (c *Core) finishCatchUp() {
	m, _ := c.place.Member(c.self)
	if c.startedEmpty && len(c.awaited) == 0 && (c.topology == nil || m.Disk == c.cfg.Disk) {
		c.startedEmpty = false
		c.do(&Work{Kind: WorkCaughtUp, For: forNothing})
	}
	if !c.startedEmpty && m.Disk == c.cfg.Disk {
		c.announceDisk()
	}
}

// announceDisk tells the peers, once per disk, that it is complete and recorded in the topology.
// Until then they go by the report that they received when they connected.
func (c *Core) announceDisk() {
	if c.topology == nil || c.health.announcedDisk == c.cfg.Disk {
		return
	}
	c.health.announcedDisk = c.cfg.Disk
	for _, peer := range c.place.Members {
		if peer.ID != c.self && c.link(peer.ID).up {
			// A peer rejects a disk with data that its topology does not name.
			c.sendTopology(peer.ID)
			c.sendReport(peer.ID)
		}
	}
}

// isReplaced reports whether disk has data but is not the disk that the topology records for the
// member. This is tolerated before the first membership change, because all members may have been
// restored from copies.
func (c *Core) isReplaced(id ring.NodeID, disk uint64, isFresh bool) bool {
	m, _ := c.place.Member(id)
	return c.place.Epoch > 1 && m.Disk != 0 && m.Disk != disk && !isFresh
}

// isOut reports whether this node's disk has been replaced, while some member runs on its recorded
// disk. If no member does, the whole cluster was restored from copies.
func (c *Core) isOut() bool {
	return c.isReplaced(c.self, c.cfg.Disk, c.startedEmpty) &&
		slices.ContainsFunc(c.place.Members, func(m ring.Member) bool {
			r := c.reports.of[m.ID]
			return r != nil && r.disk == m.Disk && m.Disk != 0
		})
}

// isInSyncWith reports whether this node has all of a peer's data of a partition, except for writes
// in flight. That is so if it was in sync once in this incarnation, and no later write can have
// been missed.
func (c *Core) isInSyncWith(id ring.NodeID, part ring.Partition) bool {
	l := c.link(id)
	return l.inSync.Has(int(part)) && (l.broke == 0 || !c.wasCutOff(id))
}

// wasCutOff reports whether a peer may have accepted writes while it was disconnected from this
// node. If its incarnation has changed since, it was down and accepted none.
func (c *Core) wasCutOff(id ring.NodeID) bool {
	l := c.link(id)
	return l.broke != 0 && l.broke == c.incarnationOf(id)
}

// connectionBroke records that this node may miss a peer's writes from now on, and that the peer
// may return with another disk or another version.
func (c *Core) connectionBroke(id ring.NodeID) {
	if r := c.reports.of[id]; r != nil {
		r.isPast = true
	}
	l, life := c.link(id), c.incarnationOf(id)
	if c.wasCutOff(id) || life == 0 {
		l.inSync = ring.PartitionSet{}
	}
	l.broke, l.unheard = life, true
}

// missed records that a write from a peer did not arrive in time, so that others may be missing
// too. If the connection has been broken, they may belong to any partition.
func (c *Core) missed(from ring.NodeID, part ring.Partition) {
	l := c.link(from)
	if l.broke != 0 {
		l.inSync, l.broke = ring.PartitionSet{}, 0
	} else if l.inSync.Has(int(part)) {
		l.inSync.Flip(int(part))
	}
}
