package core

import (
	"slices"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// This file computes the health report of a node, including whether it is ready. A node can lack
// three things, each of which it regains from its peers:
//
//   - The objects of its partitions. It catches up on them after a start with an empty disk.
//   - Its vote in a partition, as a Paxos acceptor for linearizable keys. It abstains until it has
//     recovered the records of the other owners.
//   - Its vote on the topology, if it is a voter. That vote belongs to a disk; see package
//     register.

// healthState is what a Core remembers in order to report its health.
type healthState struct {
	// isCopy is set if the node started on a copy of a member's disk; see env.Env.IsRestored.
	isCopy bool
	// wasComplete latches readiness. Without it, a cluster-wide event such as the first
	// linearizable bucket would make all nodes unready at the same moment.
	wasComplete bool
	nextCheck   time.Duration
	epochs      epochAge
}

const healthCheckInterval = 250 * time.Millisecond

// tickHealth samples the epoch for stuckMoves, and sets wasComplete once the node lacks nothing.
func (c *Core) tickHealth() {
	h := &c.health
	h.epochs.observe(c.Env.Now.Since, c.Env.Place.Epoch)
	if h.wasComplete || c.Env.Now.Since < h.nextCheck {
		return
	}
	h.nextCheck = c.Env.Now.Since + healthCheckInterval
	if c.Env.Ready && !c.Env.StartedEmpty && !c.Env.HasNewDisk() && !c.isJoining() &&
		!c.hasLostVote() {
		progress, _ := c.catchUp()
		h.wasComplete = progress.Missing == 0
	}
}

// Health reports the state of this node. It changes nothing.
func (c *Core) Health() stats.NodeHealth {
	progress, canProgress := c.catchUp()
	progress.Keys, progress.ExpectedKeys = c.Repair.CatchUp.KeyProgress()
	// Until the topology records that a new disk has caught up, the loss of another counts as the
	// loss of both.
	isUnrecorded := c.Env.HasNewDisk() && progress.Missing == 0
	h := stats.NodeHealth{NotReady: c.whyNotReady(canProgress, isUnrecorded),
		Starting: !c.Env.Ready, CatchUp: progress, VoteLost: c.hasLostVote(),
		DiskIsCopy:    c.Env.IsReplaced(c.Env.Self, c.Env.Config.Disk, c.Env.StartedEmpty),
		Losses:        c.Env.Losses.Count(),
		LowDiskSpace:  c.Env.Replica.DiskState().LacksSpace(),
		Tombstones:    c.Repair.TombstoneGC.Report(),
		BuildingTrees: c.Repair.AntiEntropy.IsBuilding()}
	if !ring.HasNewFeatures(c.Env.Level()) {
		h.LostPartitions = c.Topology.Incarnation.LostPartitions
	}
	h.MixedBackups, h.BackupRemedy = c.Env.MixedBackups(nil)

	for _, m := range c.Env.Place.Members {
		// isFresh says that the peer was catching up at its last report. The report that it has
		// finished may still be missing, so a peer also counts as finished if its Merkle trees have
		// been equal to this node's (EqualAt) after it connected (Since).
		_, isFresh, _ := c.Topology.Reports.LastDisk(m.ID)
		if l := c.Env.Link(m.ID); isFresh && l.Up && l.EqualAt <= l.Since {
			h.PeersCatchingUp = append(h.PeersCatchingUp, m.ID)
		}
	}

	if state, ahead := c.Env.Clocks.Assess(); state == env.ClockWrong {
		h.ClockSkewSeconds = ahead.Seconds()
	}

	// Only the number of partitions is needed, so their sizes are given as 0.
	h.MovingPartitions = c.Env.Topology.Progress(func(ring.Partition) int64 { return 0 }).Partitions
	h.StreamStatus = c.Topology.Reports.ExplainStreams()
	// Known is the latest chosen topology. In version 1, the bootstrap has not yet recorded the
	// disks of the voters. Before holds the previous voters while a change of voters is unfinished.
	h.VotersChanging = c.Env.Known.Version == 1 || len(c.Env.Known.Before) > 0 || isUnrecorded
	if c.Topology.Rebalancer.Coordinator() == c.Env.Self {
		h.VotersChanging = h.VotersChanging || c.Topology.Rebalancer.WantedVoters() != nil
		h.StuckMoves = c.stuckMoves()
	}
	return h
}

// whyNotReady returns NodeHealth.NotReady. isReceiving is the result canProgress of catchUp: the
// node lacks data that running nodes can supply. A join delays readiness for at most
// Config.FreshWait after the start, which is 10 s by default.
func (c *Core) whyNotReady(isReceiving, isUnrecorded bool) string {
	switch {
	case c.Env.Replica.StallError() != nil:
		return "its disk is stalled"
	case c.Env.IsReverted():
		return env.ErrReverted.Error()
	case c.Env.IsRejected():
		return "the other members reject this node"
	case c.Topology.Users.Guard().Stale() && c.reachesPeer():
		return "refusing clients until it can enforce the current users"
	case c.health.wasComplete:
		return ""
	case !c.Env.Ready:
		return "asking its peers for its previous incarnation"
	case c.isJoining() && !c.Env.Topology.Paused && c.Env.Now.Since < c.Env.Config.FreshWait:
		return "joining the cluster"
	case isReceiving:
		return "catching up"
	case c.hasLostVote() && c.canRegainVote():
		return "its new disk has no topology vote yet"
	case isUnrecorded && c.canRegainVote():
		return "the topology does not record its new disk as complete yet"
	}

	return ""
}

func (c *Core) reachesPeer() bool {
	return slices.ContainsFunc(c.Env.Place.Members, func(m ring.Member) bool {
		return m.ID != c.Env.Self && c.Env.Reachable(m.ID)
	})
}

// catchUp measures what this node lacks. canProgress reports whether some of it can be received
// from the nodes that are running.
func (c *Core) catchUp() (p stats.CatchUp, canProgress bool) {
	// Replicas acquire Paxos votes even without a linearizable bucket, but there are no records
	// then, and no request needs the votes.
	needsVotes := c.Env.HasLinearizableBucket()
	for part := range ring.Partition(ring.Partitions) {
		isOwner := c.Env.Place.Owns(c.Env.Self, part)
		if !isOwner && !c.restoresReplica(part) {
			continue
		}

		p.Partitions++
		// This node owns the partition or, if isOwner is false, the partition is moving to it. It
		// may wait for two kinds of sources:
		//
		//   - separateSources each send their ordinary keys, so any that is running allows
		//     progress.
		//   - jointSources serve a move or the recovery of a vote, which may need all of them at
		//     once.
		separateSources := c.Repair.CatchUp.Awaited(part)
		jointSources := []ring.NodeID(nil)
		if c.health.isCopy {
			separateSources = c.Repair.CatchUp.Unreceived(part)
		}

		abstains := isOwner && needsVotes && c.abstainsFrom(part)
		if abstains || !isOwner {
			jointSources = env.Pick(c.Env.Place.Owners(part), func(id ring.NodeID) bool {
				return id != c.Env.Self && !c.Env.IsLost(id)
			})
			isMovePaused := !isOwner && c.Env.Topology.Paused
			if !canProgress && !isMovePaused {
				canProgress = !slices.ContainsFunc(jointSources, c.isUnavailable)
			}
		}

		canProgress = canProgress || !c.areUnavailable(separateSources)
		if !c.health.isCopy { // an unconfirmed source may wait for an operator
			separateSources = c.Repair.CatchUp.Needed(part)
		}
		switch {
		case len(separateSources) > 0 || abstains || !isOwner:
			p.Missing++
			p.WaitsFor = union(union(p.WaitsFor, separateSources), jointSources)
		case c.Repair.Verification.IsPending(part):
			p.Unverified++
		}

		if abstains || (isOwner && !c.Repair.CatchUp.ReadsCount(part)) {
			p.NoQuorum = append(p.NoQuorum, part)
		}
	}

	return p, canProgress
}

// restoresReplica reports whether a partition is moving to this node because it has fewer replicas
// than it should have, as opposed to being rebalanced.
func (c *Core) restoresReplica(part ring.Partition) bool {
	move := c.Env.Place.Move(part)
	return move != nil && slices.Contains(move.To, c.Env.Self) && move.Missing(c.Env.IsLost) > 0
}

// abstainsFrom reports whether this replica cannot vote on the linearizable keys of a partition
// until it has heard from the others. A sole replica has nothing to wait for.
func (c *Core) abstainsFrom(part ring.Partition) bool {
	return c.Env.Config.Disk != 0 && len(c.Env.Place.Owners(part)) > 1 &&
		!c.Env.Replica.CanVote(part)
}

// isUnavailable reports whether there is no point in waiting for a peer. Shortly after a start, a
// peer that is merely slow to connect can be taken for down. Gossip therefore counts only once this
// node has run for Config.FreshWait.
func (c *Core) isUnavailable(id ring.NodeID) bool {
	if c.Env.IsLost(id) || c.Env.Link(id).IsExcluded() {
		return true
	}
	return c.Env.Now.Since >= c.Env.Config.FreshWait && c.Env.Liveness(id) == gossip.Down
}

// areUnavailable reports whether all of the peers are unavailable. That is true if there are none.
func (c *Core) areUnavailable(ids []ring.NodeID) bool {
	return !slices.ContainsFunc(ids, func(id ring.NodeID) bool { return !c.isUnavailable(id) })
}

func (c *Core) isJoining() bool {
	self, _ := c.Env.Place.Member(c.Env.Self)
	return self.State == ring.Joining
}

// hasLostVote reports whether this node is a current or previous voter, but with another disk.
func (c *Core) hasLostVote() bool {
	isOldDisk := func(v register.Voter) bool {
		return v.Node == c.Env.Self && v.Disk != 0 && v.Disk != c.Env.Config.Disk
	}
	return slices.ContainsFunc(c.Env.Known.Voters, isOldDisk) ||
		slices.ContainsFunc(c.Env.Known.Before, isOldDisk)
}

// canRegainVote reports whether enough other voters may be running, with the disks that hold their
// votes, to give a vote to this node's disk.
func (c *Core) canRegainVote() bool {
	var present []register.Voter
	for _, v := range slices.Concat(c.Env.Known.Voters, c.Env.Known.Before) {
		disk := v.Disk
		if reported, _, ok := c.Topology.Reports.LastDisk(v.Node); ok {
			disk = reported
		}
		if v.Node == c.Env.Self {
			disk = c.Env.Config.Disk
		}
		if disk == v.Disk && !c.isUnavailable(v.Node) {
			present = append(present, v)
		}
	}
	return c.Env.Known.CanChange(present)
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
