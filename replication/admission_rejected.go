package replication

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node that most others do not take for one of their cluster is an outsider: it was given up or
// removed, or its list or buckets are others than theirs. It would tell clients of owners that are
// none, who would serve a part of the requests and refuse the rest. So it refuses all of them.

// standing is what a peer makes of this node.
type standing uint8

const (
	unheard   standing = iota
	accepting          // it lets this node in, or has sent a message of this cluster
	refusing           // it refuses the certificate, or its messages are of another cluster
)

// setStanding notes what a peer makes of this node.
func (c *Core) setStanding(id ring.NodeID, s standing) {
	l := c.links[id]
	if l == nil || l.standing == s {
		return
	}
	c.standings[l.standing]--
	c.standings[s]++
	l.standing = s
}

// isRejected reports whether those who refuse this node are more than those who do not.
func (c *Core) isRejected() bool { return c.standings[refusing] > c.standings[accepting] }

// refusedBy lists the nodes that refuse this one.
func (c *Core) refusedBy() (ids []ring.NodeID) {
	for _, m := range c.place.Members {
		if l := c.links[m.ID]; l != nil && l.standing == refusing {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// rejectedError refuses clients. They ask another node, as when one shuts down.
type rejectedError struct{ by []ring.NodeID }

func (e *rejectedError) Error() string {
	return fmt.Sprintf("this node is rejected by %s. Possible causes: it was declared dead or "+
		"removed (join again with an empty data directory); its --cluster list, --buckets or "+
		"certificate does not match the cluster's; or it is a copy of a running node",
		joinIDs(e.by))
}

func (e *rejectedError) Unwrap() error { return wire.ErrDraining }

func joinIDs(ids []ring.NodeID) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = string(id)
	}
	return strings.Join(names, ", ")
}

// closed is why requests of clients are refused, nil while they are not.
func (c *Cluster) closed() error {
	if c.node.draining.Load() {
		return wire.ErrDraining
	}
	if e := c.outside.Load(); e != nil {
		return e
	}
	return c.secondCluster()
}

// exclusion is what the log has been told of a node that the others refuse.
type exclusion struct {
	since  time.Time
	isTold bool
}

// exclusionPause is how long that lasts before it is logged as an error. Who has just joined is
// refused until the others have heard of it.
const exclusionPause = 2 * time.Second

// judgeSelf begins or ends to refuse clients.
func (c *Cluster) judgeSelf() {
	c.mu.Lock()
	defer c.mu.Unlock()
	was, is := c.outside.Load(), c.core.isRejected()
	x := &c.exclusion
	switch {
	case is && was == nil:
		*x = exclusion{since: time.Now()}
	case is && !x.isTold && time.Since(x.since) > exclusionPause:
		x.isTold = true
		c.options.Logger.Error("rejecting client requests: the other members reject this node",
			"reason", was)
	case !is && was != nil && x.isTold:
		c.options.Logger.Info("serving client requests again: the other members accept this node")
	}
	switch {
	case is && (was == nil || len(was.by) != c.core.standings[refusing]):
		c.outside.Store(&rejectedError{c.core.refusedBy()})
	case !is && was != nil:
		c.outside.Store(nil)
	}
}

// duplicateID are nodes that use one id.
type duplicateID struct {
	addrs []string
	seen  time.Duration // last
}

// duplicateTTL is how long after they were last noticed they are told of: they are every few
// seconds.
const duplicateTTL = 30 * time.Second

// duplicatesOf returns where the nodes are that use an id, when there are several.
func (c *Core) duplicatesOf(id ring.NodeID) []string {
	if t, ok := c.duplicates[id]; ok && c.now.Since < t.seen+duplicateTTL {
		return t.addrs
	}
	return nil
}

// PeerTwins is called repeatedly while two nodes use the same ID, with their addresses. If the ID
// is this node's own, the other node's address is unknown.
func (c *Cluster) PeerTwins(name string, addrs []string) {
	id := ring.NodeID(name)
	if id == c.options.Self {
		self, _ := c.placement().Member(id)
		addrs = []string{self.Addr, "elsewhere"}
	}
	slices.Sort(addrs)
	c.mu.Lock()
	now := c.instant()
	old, known := c.core.duplicates[id]
	c.core.duplicates[id] = duplicateID{addrs, now.Since}
	c.mu.Unlock()
	if !known || now.Since >= old.seen+duplicateTTL {
		c.options.Logger.Error("two nodes use the same ID; stop one of them, or writes will be "+
			"lost", "node", name, "addresses", strings.Join(addrs, ", "))
	}
}
