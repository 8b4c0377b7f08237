package replication

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node that most of its peers reject has been declared dead or removed, or has another member
// list or other bucket rules than they have. It would give clients a wrong ring, with which some
// requests would succeed and others fail. It therefore rejects all client requests.

// standing is whether a peer accepts this node.
type standing uint8

const (
	unheard   standing = iota
	accepting          // it has admitted this node, or sent a message of this cluster
	refusing           // it rejects the certificate, or belongs to another cluster
)

// setStanding records whether a peer accepts this node.
func (c *Core) setStanding(id ring.NodeID, s standing) {
	l := c.links[id]
	if l == nil || l.standing == s {
		return
	}
	c.standings[l.standing]--
	c.standings[s]++
	l.standing = s
}

// isRejected reports whether more peers reject this node than accept it.
func (c *Core) isRejected() bool { return c.standings[refusing] > c.standings[accepting] }

// refusedBy returns the peers that reject this node.
func (c *Core) refusedBy() (ids []ring.NodeID) {
	for _, m := range c.place.Members {
		if l := c.links[m.ID]; l != nil && l.standing == refusing {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// rejectedError rejects a client request. It wraps ErrDraining, so that clients try another node.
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

// closed returns the reason why client requests are rejected, or nil if they are served.
func (c *Cluster) closed() error {
	if c.node.draining.Load() {
		return wire.ErrDraining
	}
	if e := c.outside.Load(); e != nil {
		return e
	}
	return c.secondCluster()
}

// exclusion tracks how long this node has been rejected, and whether that has been logged.
type exclusion struct {
	since  time.Time
	isTold bool
}

// exclusionPause is how long a rejection lasts before it is logged as an error. A node that has
// just joined is rejected until the other members learn of it.
const exclusionPause = 2 * time.Second

// judgeSelf starts or stops rejecting clients, according to Core.isRejected.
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
