package core

import (
	"cmp"
	"fmt"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// reportedSilence delays the report of a silent peer. A request turns to another replica much
// sooner, but moving clients to another node breaks their connections.
const reportedSilence = time.Second - env.CheckInterval

// Ring describes the cluster as this node sees it: the members, their state, and the owners of each
// partition. Clients route their requests by it.
func (c *Core) Ring() wire.Ring {
	r := wire.Ring{Epoch: c.Env.Place.Epoch, Cluster: fmt.Sprintf("%016x", c.Env.Config.Cluster),
		Replicas: c.Env.Place.N, Self: c.Env.Self, Objects: c.Env.Replica.ObjectCount(),
		Level: c.Env.Level(), Buckets: c.Env.Topology.Buckets, Generation: new(c.Env.Generation()),
		Restored: c.Env.IsRestored()}

	r.TakesAttempts = true
	r.TakesSpans = true
	index := map[ring.NodeID]int{}
	for i, m := range c.Env.Place.Members {
		index[m.ID] = i
		rm := wire.RingMember{ID: m.ID, Addr: cmp.Or(m.ClientAddr, m.Addr), Zone: m.Zone,
			Weight: max(m.Weight, 1), State: c.Env.Liveness(m.ID).String(),
			Connected:   m.ID == c.Env.Self,
			Incarnation: c.Env.Members.Incarnation(m.ID),
			Hints:       replica.PendingHints(c.Env.Replica, m.ID.Number())}

		rm.Level, rm.HoldsLevel = c.Topology.Reports.AllowedLevel(m.ID)
		if rm.HoldsLevel {
			r.MaxLevel = new(rm.Level)
		}

		rm.Duplicates = c.duplicatesOf(m.ID) // the addresses of nodes that use the same ID
		if s := c.Env.Slow(); s.Node == string(m.ID) {
			rm.Slow = &wire.Slowness{Work: s.Kind.String(), LatencySeconds: s.Latency.Seconds(),
				OthersSeconds: s.Others.Seconds(), ForSeconds: (s.Last - s.First).Seconds(),
				AgoSeconds: (c.Env.Now.Since - s.Last).Seconds()}
		}

		if l := c.Env.Links[m.ID]; l != nil {
			rm.Connected = l.Up
			rm.Refuses = l.Standing == env.Rejecting
			// The peer's last reply must be at least a second old.
			rm.Silent = c.Env.IsSilent(m.ID) && !l.HasJustReplied(c.Env.Now.Since-reportedSilence)
			rm.TooOld = l.IsTooOld
			if l.EqualAt > 0 {
				ago := (c.Env.Now.Since - l.EqualAt).Seconds()
				rm.EqualSeconds = &ago
			}
		}
		r.Members = append(r.Members, rm)
	}

	for p := range ring.Partitions {
		var owners []int
		for i, id := range c.Env.Place.Owners(ring.Partition(p)) {
			owners = append(owners, index[id])
			r.Members[index[id]].Partitions++
			if i == 0 {
				r.Members[index[id]].Primaries++
			}
		}
		r.Owners = append(r.Owners, owners)
	}
	return r
}

// duplicateID holds the addresses of nodes that use the same ID.
type duplicateID struct {
	addrs []string
	seen  time.Duration // when last reported
}

// duplicateTTL is how long a duplicate ID is shown after it was last reported. The transport
// reports it every few seconds.
const duplicateTTL = 30 * time.Second

// duplicatesOf returns the addresses of the nodes that use id, if there are several.
func (c *Core) duplicatesOf(id ring.NodeID) []string {
	if t, ok := c.duplicates[id]; ok && c.Env.Now.Since < t.seen+duplicateTTL {
		return t.addrs
	}
	return nil
}

// NoteDuplicate records that several nodes use id, and reports whether that is news.
func (c *Core) NoteDuplicate(id ring.NodeID, addrs []string, now time.Duration) (isNew bool) {
	old, isKnown := c.duplicates[id]
	c.duplicates[id] = duplicateID{addrs, now}
	return !isKnown || now >= old.seen+duplicateTTL
}
