package client

import (
	"errors"
	"fmt"
	"slices"

	"kvd/replication/internal/sender"
	"kvd/replication/wire"
)

// A certificate proves only that a node shares the cluster's CA. That is also true of a node that
// lost its disk and bootstrapped a second cluster, and of a restored copy of the cluster. A client
// therefore stays with the cluster whose ring it learned first, and checks every connection against
// that ring.

// ErrOtherCluster means that a node belongs to a different cluster than the client's other nodes,
// or to a restored copy of their cluster. The client has sent that node no reads or writes.
var ErrOtherCluster = errors.New("the nodes belong to different clusters")

// checkedCaller is a Caller that reconnects by itself, and can run a check on each new connection
// before it sends requests on it.
type checkedCaller interface {
	CheckServer(check func(call func(req []byte) ([]byte, error)) (final bool, err error))
}

// withServerCheck wraps dial so that every new connection must pass checkNode.
func (c *ClusterClient) withServerCheck(
	dial func(addr string) (Caller, error)) func(addr string) (Caller, error) {
	return func(addr string) (Caller, error) {
		conn, err := dial(addr)
		if checked, ok := conn.(checkedCaller); ok && err == nil {
			checked.CheckServer(func(call func([]byte) ([]byte, error)) (bool, error) {
				return c.checkNode(addr, call)
			})
		}
		return conn, err
	}
}

// checkNode checks that the node behind a connection belongs to the client's cluster. final says
// that the connection needs no further check.
func (c *ClusterClient) checkNode(addr string, call func([]byte) ([]byte, error)) (final bool,
	err error) {
	known := c.table().ring
	if known == nil || known.IsStandalone {
		// The client knows no cluster yet, so there is nothing to compare with, and it sends only
		// requests for the ring so far. If it has a single seed, that node defines the cluster and
		// needs no check. With several seeds, the connection is checked again before its next
		// request.
		return len(slices.Compact(slices.Clone(c.seeds))) == 1, nil
	}

	resp, err := call((&wire.Op{Kind: wire.KindRing}).AppendTo(nil))
	if err != nil {
		return false, err
	}

	r, err := decodeRing(resp)
	if sender.IsAccessError(err) {
		return false, err // the request that waits for this check would be refused too
	}
	if err != nil {
		// The request that waits for this check was not sent, so its caller must not mistake this
		// error for the outcome of that request. Only the text of the error is therefore kept.
		return false, errors.New(err.Error())
	}
	return true, c.checkRing(addr, r)
}

// checkRing checks that a ring from the node at addr describes the client's cluster.
func (c *ClusterClient) checkRing(addr string, r *wire.Ring) error {
	known := c.table().ring
	switch {
	case known == nil || known.IsStandalone:
		// The client knows no cluster yet, so any ring is acceptable.
	case r.Cluster != known.Cluster:
		return fmt.Errorf("%w: %s at %s is in cluster %s, and this client uses cluster %s",
			ErrOtherCluster, r.Self, addr, r.Cluster, known.Cluster)
	case !slices.Contains(c.seeds, addr) && isOtherCopy(known, r):
		// A copy lists the addresses of the original until it has recorded its own. Seeds are
		// exempt: the cluster behind them may have been restored in place.
		return fmt.Errorf("%w: %s at %s and %s are in different copies of cluster %s",
			ErrOtherCluster, r.Self, addr, known.Self, r.Cluster)
	}
	return nil
}

// isOtherCopy reports whether two rings of one cluster ID come from different copies of it. known
// is the client's ring, and r the one that has just arrived.
//
// The incarnation of a node increases with each start. If r shows a lower one, its node is the
// original, and the client knows a clone that was started later. The generation increases with each
// forced recovery, so a later one is the same cluster, and an earlier one is not.
func isOtherCopy(known, r *wire.Ring) bool {
	if onlyOneIsRestored(known, r) || r.Incarnation(r.Self) < known.Incarnation(r.Self) {
		return true
	}
	return known.Generation != nil && r.Generation != nil && *r.Generation < *known.Generation
}

// onlyOneIsRestored reports whether one ring comes from a restored copy and the other from the
// original cluster. Nodes that are connected to each other are one cluster, as when an empty node
// runs beside restored ones.
func onlyOneIsRestored(a, b *wire.Ring) bool {
	isConnected := func(from, to *wire.Ring) bool {
		return slices.ContainsFunc(from.Members, func(m wire.RingMember) bool {
			return m.ID == to.Self && m.Connected && m.Incarnation == to.Incarnation(to.Self)
		})
	}
	return a.Restored != b.Restored && !(isConnected(a, b) && isConnected(b, a))
}

// checkSeeds fails if two seeds disagree. The client cannot know which of them is meant.
func checkSeeds(a, b ringResponse) error {
	if a.ring.Cluster == b.ring.Cluster && !onlyOneIsRestored(a.ring, b.ring) {
		return nil
	}
	describe := func(x ringResponse) string {
		if x.ring.Restored {
			return fmt.Sprintf("%s at %s is a restored copy of a node of cluster %s", x.ring.Self,
				x.addr, x.ring.Cluster)
		}
		return fmt.Sprintf("%s at %s is in cluster %s", x.ring.Self, x.addr, x.ring.Cluster)
	}
	return &finalError{fmt.Errorf("%w: %s, but %s; give addresses of one cluster only",
		ErrOtherCluster, describe(a), describe(b))}
}
