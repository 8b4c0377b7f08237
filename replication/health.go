package replication

import (
	"slices"
	"time"

	"kvd/replication/register"
	"kvd/replication/ring"
)

// NodeHealth is what a node of a cluster knows about its own ability to serve as a replica and as a
// voter. Readiness probes and cluster-wide health checks are built on it.
type NodeHealth struct {
	// NotReady is the reason why the node should not be counted as available yet, or empty if it is
	// ready. Readiness never waits for a node that is down or for an operator, because the nodes of
	// a cluster must be able to start in any order.
	NotReady string `json:"not_ready,omitempty"`
	// Starting is set while a node with a new disk asks its peers for its previous incarnation. It
	// accepts no writes until then.
	Starting bool    `json:"starting,omitempty"`
	CatchUp  CatchUp `json:"catch_up"`
	// BuildingTrees is set while the node rebuilds its Merkle trees from its data. Its key count is
	// incomplete until then.
	BuildingTrees bool `json:"building_trees,omitempty"`
	// PeersCatchingUp lists the peers that have a new disk and have not finished catching up.
	PeersCatchingUp []ring.NodeID `json:"peers_catching_up,omitempty"`

	// LostPartitions counts the partitions whose only replica was on a disk that this node has
	// lost. It is reported until the node restarts.
	LostPartitions int `json:"lost_partitions,omitempty"`

	// VoteLost is set when the topology names this node as a voter, but with another disk.
	VoteLost bool `json:"vote_lost,omitempty"`
	// VotersChanging is set while the cluster has not yet agreed on the voters it should have.
	VotersChanging bool `json:"voters_changing,omitempty"`
	// DiskIsCopy is set when the node runs on a restored or copied disk that its peers reject.
	DiskIsCopy bool `json:"disk_is_copy,omitempty"`

	// ClockSkewSeconds is how far the clock is ahead of its peers' (negative: behind), if it is
	// known to disagree with the majority; otherwise 0.
	ClockSkewSeconds float64 `json:"clock_skew_seconds,omitempty"`

	// MovingPartitions counts the partitions of the cluster that are still being moved.
	MovingPartitions int `json:"moving_partitions,omitempty"`
	// StuckMoves is reported only by the rebalance coordinator.
	StuckMoves []StuckMove `json:"stuck_moves,omitempty"`
}

// CatchUp reports how much of its data a node has received.
type CatchUp struct {
	// Partitions counts the partitions that the node owns, plus under-replicated partitions that
	// are moving to it.
	Partitions int `json:"partitions"`
	// Missing counts the partitions, among these, that the node has yet to receive in full, or for
	// whose linearizable keys it cannot vote yet.
	Missing int `json:"missing"`
	// Unverified counts further partitions that anti-entropy has not compared with every running
	// replica since the node started. They may lack writes made while the node was down.
	Unverified int `json:"unverified"`
	// Keys is the number of keys on the node, including tombstones, and ExpectedKeys is an estimate
	// of the final number. Anti-entropy fills all partitions at once, so these show progress long
	// before the first partition is complete. Both are 0 unless the node has a new disk and its
	// peers have reported their key counts.
	Keys         int `json:"keys,omitempty"`
	ExpectedKeys int `json:"expected_keys,omitempty"`
	// WaitsFor names the replicas that the missing partitions depend on.
	WaitsFor []ring.NodeID `json:"waits_for,omitempty"`
	// NoQuorum lists the owned partitions in which this replica does not count toward a quorum.
	NoQuorum []ring.Partition `json:"no_quorum,omitempty"`
}

// healthState is what a Core remembers in order to report its health.
type healthState struct {
	// unverified is like Core.behind, but is filled at every start and affects no request.
	unverified awaitedReplicas
	// peerKeys is the number of keys that another replica has of a partition in Core.behind.
	peerKeys map[ring.Partition]int
	// isCopy is set if the node started with data on a disk that the topology did not know.
	isCopy bool
	// lostPartitions is NodeHealth.LostPartitions.
	lostPartitions int
	// announcedDisk is the disk that peers know to be complete; 0 while a new disk catches up.
	announcedDisk uint64
	// wasComplete latches readiness. Without it, a cluster-wide event such as the first
	// linearizable bucket would make all nodes unready at the same moment.
	wasComplete bool
	nextCheck   time.Duration
	epochs      epochAge
}

const healthCheckInterval = 250 * time.Millisecond

func (c *Core) initHealth() {
	c.health.unverified, c.health.isCopy = c.allSharedReplicas(), c.isRestored()
	c.health.peerKeys = map[ring.Partition]int{}
	if !c.startedEmpty {
		c.health.announcedDisk = c.cfg.Disk
	}
}

// noteEarlierIncarnation is called when a peer remembers this node from before the present start.
// If the disk is empty, the partitions that have no other replica are lost.
func (c *Core) noteEarlierIncarnation() {
	if !c.cfg.Empty || c.ready {
		return
	}
	c.health.lostPartitions = 0
	for _, part := range c.place.Owned(c.self) {
		if len(c.place.Owners(part)) == 1 {
			c.health.lostPartitions++
		}
	}
}

// notePeerKeys takes the number of keys from the Merkle tree that another replica has sent.
func (c *Core) notePeerKeys(part ring.Partition, leaves []ring.LeafSum) {
	if len(c.awaited[part]) == 0 {
		return
	}
	keys := 0
	for _, leaf := range leaves {
		keys += int(leaf.Count)
	}
	c.health.peerKeys[part] = max(c.health.peerKeys[part], keys)
}

// keyProgress returns CatchUp.Keys and CatchUp.ExpectedKeys. Keys are spread evenly, so a partition
// whose size is not known yet counts as the mean of those whose size is.
func (c *Core) keyProgress() (keys, expected int) {
	peerKeys := c.health.peerKeys
	if len(c.awaited) == 0 || len(peerKeys) == 0 {
		return 0, 0
	}
	sum := 0
	for _, n := range peerKeys {
		sum += n
	}
	for _, part := range c.place.Owned(c.self) {
		own := 0
		if tree, _ := c.replica.Tree(part); tree != nil {
			own = tree.Entries()
		}
		theirs, isKnown := peerKeys[part]
		if !isKnown && len(c.awaited[part]) > 0 {
			theirs = sum / len(peerKeys)
		}
		keys, expected = keys+own, expected+max(own, theirs)
	}
	return keys, expected
}

func (c *Core) tickHealth() {
	h := &c.health
	h.epochs.observe(c.now.Since, c.place.Epoch)
	if h.wasComplete || c.now.Since < h.nextCheck {
		return
	}
	h.nextCheck = c.now.Since + healthCheckInterval
	if c.ready && !c.startedEmpty && !c.isJoining() && !c.hasLostVote() {
		progress, _ := c.catchUp()
		h.wasComplete = progress.Missing == 0
	}
}

// nodeHealth reports the state of this node. It changes nothing.
func (c *Core) nodeHealth() NodeHealth {
	progress, canProgress := c.catchUp()
	progress.Keys, progress.ExpectedKeys = c.keyProgress()
	h := NodeHealth{NotReady: c.whyNotReady(canProgress), Starting: !c.ready, CatchUp: progress,
		VoteLost: c.hasLostVote(), DiskIsCopy: c.isReplaced(c.self, c.cfg.Disk, c.startedEmpty),
		LostPartitions: c.health.lostPartitions, BuildingTrees: len(c.sync.unbuilt) > 0}
	for _, m := range c.place.Members {
		// A released version does not report that it has caught up; equal trees prove it.
		r, l := c.reports.of[m.ID], c.link(m.ID)
		if r != nil && r.flags&reportsFresh != 0 && l.up && l.equal <= l.since {
			h.PeersCatchingUp = append(h.PeersCatchingUp, m.ID)
		}
	}
	if verdict, ahead := c.judgeClock(); verdict == clockWrong {
		h.ClockSkewSeconds = ahead.Seconds()
	}
	if c.topology == nil {
		return h
	}
	h.MovingPartitions = c.topology.Progress(func(ring.Partition) int64 { return 0 }).Partitions
	h.VotersChanging = c.known.Turn == 1 || len(c.known.Before) > 0
	if c.rebalanceCoordinator() == c.self {
		h.VotersChanging = h.VotersChanging || c.wantedVoters() != nil
		h.StuckMoves = c.stuckMoves()
	}
	return h
}

// whyNotReady returns NodeHealth.NotReady.
func (c *Core) whyNotReady(isReceiving bool) string {
	switch {
	case c.isRejected():
		return "the other members reject this node"
	case c.health.wasComplete:
		return ""
	case !c.ready:
		return "asking its peers for its previous incarnation"
	case c.isJoining() && !c.topology.Paused && c.now.Since < c.cfg.FreshWait:
		return "joining the cluster"
	case isReceiving:
		return "catching up"
	case c.hasLostVote() && c.canRegainVote():
		return "its new disk has no topology vote yet"
	}
	return ""
}

// catchUp measures what this node lacks. canProgress reports whether some of it can be received
// from the nodes that are running.
func (c *Core) catchUp() (p CatchUp, canProgress bool) {
	for part := range ring.Partition(ring.Partitions) {
		isOwner := c.place.Owns(c.self, part)
		if !isOwner && !c.restoresReplica(part) {
			continue
		}
		p.Partitions++
		// Ordinary keys are received from each replica separately. Moves and the recovery of a
		// linearizable vote may need all replicas at once.
		each, all := c.awaited[part], []ring.NodeID(nil)
		if c.health.isCopy {
			each = c.health.unverified[part]
		}
		abstains := isOwner && c.abstainsFrom(part)
		if abstains || !isOwner {
			all = pick(c.place.Owners(part), func(id ring.NodeID) bool {
				return id != c.self && !c.isLost(id)
			})
			isHeld := !isOwner && c.topology.Paused
			canProgress = canProgress || !isHeld && !slices.ContainsFunc(all, c.isUnavailable)
		}
		canProgress = canProgress || !c.areUnavailable(each)
		switch {
		case len(each) > 0 || abstains || !isOwner:
			p.Missing++
			p.WaitsFor = union(union(p.WaitsFor, each), all)
		case slices.ContainsFunc(c.health.unverified[part], c.reachable):
			p.Unverified++
		}
		if abstains || isOwner && !c.readsCount(part) {
			p.NoQuorum = append(p.NoQuorum, part)
		}
	}
	return p, canProgress
}

// restoresReplica reports whether a partition is moving to this node because it has fewer replicas
// than it should have, as opposed to being rebalanced.
func (c *Core) restoresReplica(part ring.Partition) bool {
	move := c.place.Move(part)
	return move != nil && slices.Contains(move.To, c.self) && move.Missing(c.isLost) > 0
}

// abstainsFrom reports whether this replica cannot vote on the linearizable keys of a partition
// until it has heard from the others. A sole replica has nothing to wait for.
func (c *Core) abstainsFrom(part ring.Partition) bool {
	return c.level() >= ring.Linearizable && c.cfg.Disk != 0 && len(c.place.Owners(part)) > 1 &&
		!c.replica.CanVote(part)
}

// isUnavailable reports whether there is no point in waiting for a peer. Shortly after a start, a
// peer that is merely slow to connect can be taken for down, so it is given FreshWait.
func (c *Core) isUnavailable(id ring.NodeID) bool {
	return c.isLost(id) || c.link(id).replaced ||
		c.now.Since >= c.cfg.FreshWait && c.verdict(id) == Down
}

func (c *Core) areUnavailable(ids []ring.NodeID) bool {
	return !slices.ContainsFunc(ids, func(id ring.NodeID) bool { return !c.isUnavailable(id) })
}

func (c *Core) isJoining() bool {
	self, _ := c.place.Member(c.self)
	return c.topology != nil && self.State == ring.Joining
}

func (c *Core) hasLostVote() bool {
	isOldDisk := func(v register.Voter) bool {
		return v.Node == c.self && v.Disk != 0 && v.Disk != c.cfg.Disk
	}
	return slices.ContainsFunc(c.known.Voters, isOldDisk) ||
		slices.ContainsFunc(c.known.Before, isOldDisk)
}

// canRegainVote reports whether enough other voters may be running, with the disks that hold their
// votes, to give a vote to this node's disk.
func (c *Core) canRegainVote() bool {
	var present []register.Voter
	for _, v := range slices.Concat(c.known.Voters, c.known.Before) {
		disk := v.Disk
		if r := c.reports.of[v.Node]; r != nil {
			disk = r.disk
		}
		if v.Node == c.self {
			disk = c.cfg.Disk
		}
		if disk == v.Disk && !c.isUnavailable(v.Node) && !c.link(v.Node).older {
			present = append(present, v)
		}
	}
	return c.known.CanChange(present)
}

// union adds ids to a sorted set.
func union(set, ids []ring.NodeID) []ring.NodeID {
	for _, id := range ids {
		if at, found := slices.BinarySearch(set, id); !found {
			set = slices.Insert(set, at, id)
		}
	}
	return set
}
