package replication

import (
	"errors"
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// A node whose disk was lost takes writes long before it has back what it once acknowledged. Until
// it has that of a partition, what it finds there is no evidence: its reads do not count, as if it
// was away. It has it when its trees have been equal, once, with those of each other owner, or it
// has gone through what that one has (stream.go). An owner with an empty disk of its own, on which
// nothing has come, has nothing to give: a cluster that is new serves at once.
//
// An owner that is down is not waited for where this node and those that it was equal with are
// more than half: a cluster that begins with one node missing serves. What only the lost disk and
// a node that is down have held is then missed until that is back.

// errCatchingUp is why a page is not sent.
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

// initCatchUp notes whom this node has to be equal with.
func (c *Core) initCatchUp() {
	c.awaited, c.startedEmpty = awaitedReplicas{}, c.cfg.Behind
	if c.cfg.Behind {
		c.awaited = c.allSharedReplicas()
	}
	c.replica.SetCatchingUp(len(c.awaited) > 0)
}

// followCatchUp has this node be equal with the present owners of a partition.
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

// readsCount tells whether reads of a partition by this node count.
func (c *Core) readsCount(part ring.Partition) bool {
	left := c.awaited[part]
	if len(left) == 0 {
		return true
	}
	owners := len(c.place.Owners(part))
	return owners-len(left) > owners/2 &&
		!slices.ContainsFunc(left, func(id ring.NodeID) bool { return c.verdict(id) != Down })
}

// busyAfterDiffering is how long a busy partition has differed when it is pulled: most will have
// been equal once until then.
const busyAfterDiffering = time.Second

// tickBusy begins to pull a partition that differs from that of another owner and does not rest,
// one at a time. It also pulls what this node awaits from a peer that accepts no writes: that peer
// lacks later writes, so their trees cannot become equal.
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
	next := busy[c.cfg.Rand.IntN(len(busy))] // one that fails must not keep the others back
	began := c.now.Since
	c.pulling = true
	c.pull(next.peer, next.part, func(c *Core, hasAll bool) {
		c.pulling = false
		l := c.link(next.peer)
		if hasAll && l.up && l.since <= began { // else it may have kept something back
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

// foundEqual notes that the trees of partitions are the same here and there. Two that cannot be
// read are not.
func (c *Core) foundEqual(id ring.NodeID, parts ...ring.Partition) {
	for _, part := range parts {
		delete(c.sync.differs, resumeAt{id, part})
		if !c.isInSyncWith(id, part) && c.replica.Root(part) != replica.UnknownRoot {
			c.markInSync(id, part)
		}
	}
}

// markInSync notes that this node has everything that another one has of some partitions.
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

// finishCatchUp has the store forget that it was empty, once it has what others have and they know
// its disk: a node that comes with data and a disk that nobody knows was replaced.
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

// isReplaced reports whether a member's disk is another than the one with a number, which holds
// data. Before the first change of the members all of them may have been put back from copies.
func (c *Core) isReplaced(id ring.NodeID, disk uint64, isFresh bool) bool {
	m, _ := c.place.Member(id)
	return c.place.Epoch > 1 && m.Disk != 0 && m.Disk != disk && !isFresh
}

// isOut reports whether this node has a disk that was replaced, while others have theirs. When
// nobody has, all were put back from copies.
func (c *Core) isOut() bool {
	return c.isReplaced(c.self, c.cfg.Disk, c.startedEmpty) &&
		slices.ContainsFunc(c.place.Members, func(m ring.Member) bool {
			r := c.reports.of[m.ID]
			return r != nil && r.disk == m.Disk && m.Disk != 0
		})
}

// isInSyncWith reports whether this node has what another one has of a partition, but for what is
// under way: it had all of it once in this life, and nothing has kept later writes from coming
// here.
func (c *Core) isInSyncWith(id ring.NodeID, part ring.Partition) bool {
	l := c.link(id)
	return l.inSync.Has(int(part)) && (l.broke == 0 || !c.wasCutOff(id))
}

// wasCutOff reports whether a node may have taken writes while it had no connection to this one.
// When it is in another life since, it was down and took none.
func (c *Core) wasCutOff(id ring.NodeID) bool {
	l := c.link(id)
	return l.broke != 0 && l.broke == c.incarnationOf(id)
}

// connectionBroke notes that what a node takes from now on may not come here, and that it may come
// back with another disk or another version.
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

// missed notes that a write has not come here when it was made: there may be others. If that was
// before the last connection, they may be of any partition.
func (c *Core) missed(from ring.NodeID, part ring.Partition) {
	l := c.link(from)
	if l.broke != 0 {
		l.inSync, l.broke = ring.PartitionSet{}, 0
	} else if l.inSync.Has(int(part)) {
		l.inSync.Flip(int(part))
	}
}
