package env

import (
	"slices"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// This file tells what the other members support, which matters while a cluster runs several
// releases. There are two measures. The protocol version concerns only the messages between two
// nodes. The feature level is part of the topology, and says which stored formats the whole cluster
// may use. Each member sends its protocol version, and the highest level that it allows, in its
// reports; see topology.Reports.
//
// Env.Links holds what is known about each peer. Link.Older means that the peer runs version 0.1,
// which sends no reports. Link.ReleaseStale means that it may have restarted with another release
// since it was last heard from. Link.IsHeld means that its operator has limited its feature level.

// Versions of the peer protocol. Unlike a feature level, a version leaves no trace in the stored
// data. Two nodes use it as soon as both have it, and either may be downgraded afterwards.
//
// Version 0.4 of kvd has the protocol versions up to ReverseScans. Version 0.5 has all of them.
const (
	// SharedConfirms is the first version with MsgConfirm and cas.Compare.
	SharedConfirms = 1
	// ReverseScans is the first version with Message.IsReverse.
	ReverseScans = 2
	// TimedForwards is the first version with Message.Timing.
	TimedForwards = 3
	// Failover is the first version with MsgPing, MsgStopping, and writes that have a ticket or a
	// ceiling; see package sender.
	Failover = 4
	// ScanSpans is the first version with MsgScanSpan.
	ScanSpans = 5
	// SelectiveStreams is the first version with a replica.Selection in MsgPull, and whose response
	// to a MsgCopies repeats its ID.
	SelectiveStreams = 6
	// Protocol is the version of this node.
	Protocol = SelectiveStreams
)

// LacksProtocol reports whether a peer is known to have an earlier version of the peer protocol. It
// is false for a peer that has not reported yet, and nodes with a fixed placement never report.
func (e *Env) LacksProtocol(id ring.NodeID, version uint8) bool {
	l := e.Links[id]
	if l == nil || e.Topology == nil {
		return false
	}
	hasReported := l.Level > 0
	return l.Older || (hasReported && l.Protocol < version)
}

// TakesAttempts reports whether writes may be sent with a ticket or a ceiling (see package sender),
// because no member is known to lack the protocol version Failover.
func (e *Env) TakesAttempts() bool {
	isOlder := func(m ring.Member) bool { return e.LacksProtocol(m.ID, Failover) }
	return e.Topology != nil && !slices.ContainsFunc(e.Place.Members, isOlder)
}

// HasProtocol reports whether the current process of a peer is known to have a version of the peer
// protocol.
func (e *Env) HasProtocol(id ring.NodeID, version uint8) bool {
	l := e.Links[id]
	return l != nil && l.Protocol >= version && !l.ReleaseStale && !l.Older
}

// PeerSupports reports whether a peer is known to run a version with the given feature level.
func (e *Env) PeerSupports(id ring.NodeID, level uint64) bool {
	return e.Level() >= level || e.Link(id).supports(level)
}

func (l *Link) supports(level uint64) bool { return l.Level >= level && !l.Older }

// InitialLevel is the highest feature level at which a cluster starts. The level rises further only
// when a feature needs that. Until then, the cluster can still be downgraded to a release that
// lacks those features; docs/upgrades.md lists the highest level of each release.
const InitialLevel = ring.Transactions

// OwnLevel returns the highest feature level to which this node lets the cluster rise.
func (e *Env) OwnLevel() uint64 { return LevelWithin(e.Config.MaxFeatureLevel) }

// LevelWithin returns the highest feature level of this version that an optional limit allows.
func LevelWithin(limit *uint64) uint64 {
	if limit != nil {
		return min(*limit, ring.Features)
	}
	return ring.Features
}

// RecordPeerLevel records the feature level that a peer supports, or 0 to forget it.
func (e *Env) RecordPeerLevel(id ring.NodeID, level uint64) {
	if e.Replica.PeerLevels().Set(id, level) {
		e.Do(replica.NewUnsyncedWork(e.Replica.PeerLevels(), ForNothing))
	}
}

// RecordedLevel returns the highest feature level that a member allowed when it last reported to
// this node, or 0 if it never has.
func (e *Env) RecordedLevel(id ring.NodeID) uint64 {
	if id == e.Self {
		return e.OwnLevel()
	}
	return e.Replica.PeerLevels().Of(id)
}

// HasLevel reports whether the cluster has a feature level. It reads the latest View, and is safe
// for concurrent use.
func (e *Env) HasLevel(level uint64) bool {
	v := e.shared.view.Load()
	return v.topology != nil && v.topology.Level >= level
}

// MayUse reports whether the cluster has a feature level, or could be raised to it because all
// members are recorded to support it. Like HasLevel, it is safe for concurrent use.
func (e *Env) MayUse(level uint64) bool {
	v := e.shared.view.Load()
	lacksLevel := func(id ring.NodeID) bool { return e.RecordedLevel(id) < level }
	return v.topology != nil && (v.topology.Level >= level || !v.hasMember(lacksLevel))
}

// IsKnownToLack reports whether the cluster cannot rise to a feature level, because it has no
// topology or a member is not recorded to support that level. A member that is about to send its
// first report does not count, because waiting may help. Like HasLevel, it is safe for concurrent
// use.
func (e *Env) IsKnownToLack(level uint64) bool {
	v := e.shared.view.Load()
	if v.topology == nil {
		return true
	}
	if v.topology.Level >= level {
		return false
	}

	return v.hasMember(func(id ring.NodeID) bool {
		l := v.links[id]
		recorded := e.RecordedLevel(id)
		mayReport := l != nil && !l.Older && !l.IsHeld && l.State.Liveness != gossip.Down
		isAwaited := recorded == 0 && mayReport
		return recorded < level && !isAwaited
	})
}

// hasMember reports whether a member that has not been declared dead matches.
func (v *View) hasMember(matches func(ring.NodeID) bool) bool {
	for i := range v.place.Members {
		if m := &v.place.Members[i]; m.State != ring.Lost && matches(m.ID) {
			return true
		}
	}
	return false
}
