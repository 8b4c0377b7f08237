package cluster

import (
	"errors"
	"slices"
	"sync"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// ErrReplaced stops a node whose disk has been replaced by another one. The old disk may hold data
// that has since been deleted, so the node can rejoin only with an empty data directory.
var ErrReplaced = errors.New("the disk of this node was replaced by another one; empty the data " +
	"directory to use it again. If it is a restored copy, run it isolated from the original " +
	"cluster, or restore all nodes and run: kvd node recover")

// ErrGivenUp stops a node that was declared dead.
var ErrGivenUp = errors.New("this node was declared dead and its replicas were rebuilt on other " +
	"nodes; empty its data directory to join again")

// removalPause is how long a removed member keeps its connections, so that it learns of its
// removal.
const removalPause = 2 * time.Second

// publishedMembers is the member list that the transport was last given. It includes a removed
// member until removalPause has passed.
type publishedMembers struct {
	mu      sync.Mutex
	members []ring.Member
}

// Gone returns a channel that receives one value when the node is no longer a member and must stop.
// The value is nil if the node was decommissioned and holds no data, and otherwise the reason.
func (c *Cluster) Gone() <-chan error { return c.gone }

// followMembers passes the current members to the transport, and signals Gone if this node must
// stop.
func (c *Cluster) followMembers() {
	c.logLevelRise()
	switch m, isMember := c.placement().Member(c.options.Self); {
	case !isMember && !c.isDeclaredDead():
		c.signalGone(nil)
	case !isMember, m.State == ring.Lost:
		c.signalGone(ErrGivenUp)
	case c.isReplaced():
		c.signalGone(ErrReplaced)
	}

	c.published.mu.Lock()
	defer c.published.mu.Unlock()

	present := c.Members()
	gone := notAmong(c.published.members, present)
	if len(gone) > 0 {
		time.AfterFunc(removalPause, func() {
			c.published.mu.Lock()
			defer c.published.mu.Unlock()
			gone = notAmong(gone, c.Members()) // the members may have changed again
			c.publish(notAmong(c.published.members, gone))
		})
	}
	c.publish(append(present, gone...))
}

// logLevelRise tells the operator when the feature level has risen.
func (c *Cluster) logLevelRise() {
	c.mu.Lock()
	level := c.core.Env.Level()
	before := c.loggedLevel.Swap(level)
	c.mu.Unlock()
	if level > before {
		c.options.Logger.Info("the feature level was raised; versions without it can no longer "+
			"be members", "from", before, "to", level)
	}
}

// notAmong returns the members that are not among others.
func notAmong(members, others []ring.Member) []ring.Member {
	return slices.DeleteFunc(slices.Clone(members), func(m ring.Member) bool {
		return slices.ContainsFunc(others, func(o ring.Member) bool { return o.ID == m.ID })
	})
}

func (c *Cluster) isDeclaredDead() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Topology.Manager.DeclaredDead
}

func (c *Cluster) isReplaced() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Topology.Reports.IsDiskReplaced()
}

// Line returns the topology generation, [ring.Topology.Generation]. It is 0 until the first forced
// recovery and increases with each one. A node with a lower generation was excluded by a recovery.
func (c *Cluster) Line() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Env.Generation()
}

// RefusedBy returns the members that are known to reject this node.
func (c *Cluster) RefusedBy() []ring.Member {
	c.mu.Lock()
	by := c.core.Env.RejectedBy()
	c.mu.Unlock()
	return slices.DeleteFunc(c.Members(), func(m ring.Member) bool {
		return !slices.Contains(by, m.ID)
	})
}

// Members returns the members that have not been declared dead, including this node.
func (c *Cluster) Members() []ring.Member {
	return slices.DeleteFunc(slices.Clone(c.placement().Members), func(m ring.Member) bool {
		return m.State == ring.Lost
	})
}

// Buckets returns the bucket rules in the format of Options.Buckets. To follow their
// changes, call it again whenever the callback Options.Members has run.
func (c *Cluster) Buckets() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Env.Topology.Buckets
}

// publish passes a member list to the transport. The caller holds published.mu.
func (c *Cluster) publish(members []ring.Member) {
	c.published.members = members
	if c.options.Members != nil {
		c.options.Members(members)
	}
}

// signalGone signals Gone with the given reason. Only one reason is kept until it is received.
func (c *Cluster) signalGone(why error) {
	select {
	case c.gone <- why:
	default: // already signaled
	}
}

// Settings returns the cluster-wide settings as this node knows them. The caller must not modify
// them.
func (c *Cluster) Settings() ring.Settings {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Topology.Manager.Settings()
}

// Ring describes the cluster as this node sees it.
func (c *Cluster) Ring() wire.Ring {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Ring()
}
