package env

import (
	"maps"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// View is the state of the control shard that the other shards depend on. It is immutable. The
// package comment defines shards and steps. The fields are copies of those of the control shard's
// Env, which documents them.
//
// The control shard publishes a View at the end of a step, before the effects of that step are
// performed. Another shard loads the View once per step, after the step's events have arrived. Each
// step therefore sees all steps of the control shard that may have caused its events, and no part
// of any later one. The outcome is the same as if all steps had run under one lock.
//
// Some state is read outside the View, and may change during a step: Replica.CanVote,
// Replica.Rules, the node's incarnation, and the traffic counters of a Link. These are safe for
// concurrent use, but may be newer than the View, and two reads in one step may differ.
type View struct {
	viewKey
	known    register.Value
	encoded  []byte
	links    map[ring.NodeID]*Link
	clocks   map[ring.NodeID]int64 // see Clocks.readings
	compared int64                 // see Clocks.compared
}

// viewKey is the part of a View that can be compared. version is that of the topology register,
// which changes whenever known and encoded do.
type viewKey struct {
	version    uint64
	topology   *ring.Topology
	place      *ring.Placement
	rules      *ring.Rules
	stored     uint64 // see Env.Stored
	mark       uint64 // see Env.Mark
	ready      bool
	clockRound time.Duration // see Clocks.round
	catchingUp ring.PartitionSet
	losses     ring.PartitionSet
	slow       verdict.Evidence

	catchingUpForSloppy ring.PartitionSet
	followsDiskLoss     bool
	isOutdatedCopy      bool
}

// PublishedTopology returns the topology of the latest View. It is safe for concurrent use.
func (e *Env) PublishedTopology() *ring.Topology { return e.shared.view.Load().topology }

// PublishedVersion returns the version of that topology. It is safe for concurrent use.
func (e *Env) PublishedVersion() uint64 { return e.shared.view.Load().version }

// IsConnected reports whether the link to a peer is up in the latest View. It is safe for
// concurrent use.
func (e *Env) IsConnected(id ring.NodeID) bool {
	l := e.shared.view.Load().links[id]
	return l != nil && l.Up
}

// CountsInQuorum reports whether, by the latest View, a client may count this node's data of a
// partition toward a quorum that no member coordinates. It is safe for concurrent use.
//
// Only a peer can tell a node that its disk was reverted or replaced, and does so when they
// connect. The node must therefore reach a quorum of the owners, as it would for a read.
func (e *Env) CountsInQuorum(part ring.Partition) bool {
	v := e.shared.view.Load()
	if v.place == nil { // the node has not started
		return false
	}

	owners := v.place.Owners(part)
	reached := 0
	for _, id := range owners {
		if l := v.links[id]; id == e.Self || (l != nil && l.Up && !l.IsExcluded()) {
			reached++
		}
	}
	isComplete := !v.catchingUp.Has(int(part)) && !v.losses.Has(int(part))
	return isComplete && reached > len(owners)/2 && !e.IsReverted() && !v.isOutdatedCopy
}

// PeerState is what the subsystems of the control shard know about a peer. It is set only in the
// links of a View.
type PeerState struct {
	Liveness     gossip.Verdict
	LimitsRepair bool // repair traffic to it depends on its responses to client writes
	// Unverified has the partitions in which it may have writes that this node has missed.
	Unverified ring.PartitionSet
}

// RepairState is the part of a View that package repair contributes.
type RepairState interface {
	// CatchingUp returns the partitions whose local reads do not count toward a quorum, and
	// those in which they do not even count toward a sloppy one.
	CatchingUp() (parts, sloppy ring.PartitionSet)
	// FollowsDiskLoss is CatchUp.FollowsDiskLoss.
	FollowsDiskLoss() bool
	// DescribePeer sets LimitsRepair and Unverified.
	DescribePeer(id ring.NodeID, s PeerState) PeerState
}

// Publish replaces the View if the state of the control shard differs from it. It reports whether
// the topology has changed.
func (e *Env) Publish(r RepairState) (isNewTopology bool) {
	old := e.shared.view.Load()
	e.slow = e.shared.detector.Slow(e.Now.Since)
	key := viewKey{version: e.Known.Version, topology: e.Topology, place: e.Place,
		rules: e.Replica.Rules(), stored: e.Stored, mark: e.Mark, ready: e.Ready,
		clockRound: e.Clocks.round, slow: e.slow, losses: e.Losses}
	key.catchingUp, key.catchingUpForSloppy = r.CatchingUp()
	key.followsDiskLoss = r.FollowsDiskLoss()
	key.isOutdatedCopy = e.IsRestored() && len(e.Place.Members) > 1 &&
		e.IsReplaced(e.Self, e.Config.Disk, e.StartedEmpty)
	links, hasNewLinks := e.linksToPublish(old.links, r)
	if key == old.viewKey && !hasNewLinks && !e.Clocks.hasNewReading {
		return false
	}
	e.Clocks.hasNewReading = false
	e.shared.view.Store(&View{viewKey: key, known: e.Known, encoded: e.Encoded, links: links,
		clocks: maps.Clone(e.Clocks.readings), compared: e.Clocks.compared})
	return key.topology != old.topology || key.place != old.place
}

// touchedLinks lists the peers whose Link or PeerState may differ from the View. It keeps the cost
// of a step independent of the size of the cluster.
type touchedLinks struct {
	ids   []ring.NodeID
	isAll bool
}

// Touch makes the next Publish examine the link of a peer. Env.Link calls it, so it is needed only
// by code that changes a PeerState without calling Env.Link.
func (e *Env) Touch(id ring.NodeID) {
	if e.Shard == Control {
		e.touch(id, e.Links[id])
	}
}

func (e *Env) touch(id ring.NodeID, l *Link) {
	if l != nil && !l.isTouched {
		l.isTouched = true
		e.touched.ids = append(e.touched.ids, id)
	}
}

// linksToPublish returns copies of the links. It returns old if none of them has changed.
func (e *Env) linksToPublish(old map[ring.NodeID]*Link,
	r RepairState) (links map[ring.NodeID]*Link, hasChanged bool) {
	if e.touched.isAll {
		for id, l := range e.Links {
			e.touch(id, l)
		}
		for id := range old {
			if e.Links[id] == nil {
				e.touched.ids = append(e.touched.ids, id)
			}
		}
	}

	links = old
	for _, id := range e.touched.ids {
		l := e.Links[id]
		published := old[id]
		var current Link
		if l != nil {
			current = e.copyLink(id, l, r)
			l.isTouched = false
		}

		isStillAbsent := published == nil && l == nil
		isUnchanged := published != nil && *published == current
		if isStillAbsent || isUnchanged {
			continue
		}

		if !hasChanged { // the published map is immutable
			links = make(map[ring.NodeID]*Link, len(e.Links))
			hasChanged = true
			maps.Copy(links, old)
		}

		if l == nil {
			delete(links, id)
		} else {
			links[id] = new(current)
		}
	}
	e.touched = touchedLinks{ids: e.touched.ids[:0]}
	return links, hasChanged
}

// copyLink returns a link as a View publishes it.
func (e *Env) copyLink(id ring.NodeID, l *Link, r RepairState) Link {
	c := *l
	c.isTouched = false
	// These change often, and no request needs them, so they must not cause a new View.
	c.EqualAt = 0
	c.PullAt = 0
	c.NextPullSlot = 0
	c.State = r.DescribePeer(id, PeerState{Liveness: e.Members.Verdict(id)})
	return c
}

// Refresh makes a shard other than the control shard adopt the latest View. It reports whether that
// is a new one.
func (e *Env) Refresh() bool {
	v := e.shared.view.Load()
	if v == e.view {
		return false
	}

	e.view = v
	e.slow = v.slow
	e.Known = v.known
	e.Topology = v.topology
	e.Encoded = v.encoded
	e.Place = v.place
	e.Stored = v.stored
	e.Mark = v.mark
	e.Ready = v.ready
	e.Losses = v.losses
	e.Links = v.links
	e.Clocks.readings = v.clocks
	e.Clocks.compared = v.compared
	e.Clocks.isConfirmed = false
	return true
}

// policy implements Config.Policy on the shards other than the control shard. It uses the bucket
// rules of the shard's View, because those of the replica may already belong to the next View.
func (e *Env) policy(key []byte) version.Policy { return e.Replica.PolicyUnder(e.view.rules, key) }

// FollowsDiskLoss is CatchUp.FollowsDiskLoss in the shard's View.
func (e *Env) FollowsDiskLoss() bool { return e.view.followsDiskLoss }

// IsOutdatedCopy reports whether, in the shard's View, this node runs on a restored disk while
// another member may have later writes; see IsReplaced.
func (e *Env) IsOutdatedCopy() bool { return e.view.isOutdatedCopy }

// IsCatchingUp reports whether, in the shard's View, local reads of a partition do not count toward
// a quorum.
func (e *Env) IsCatchingUp(part ring.Partition, isSloppy bool) bool {
	if isSloppy {
		return e.view.catchingUpForSloppy.Has(int(part))
	}
	return e.view.catchingUp.Has(int(part))
}
