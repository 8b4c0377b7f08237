package server

import (
	"context"
	"time"

	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// peerHandler tells, besides what a cluster does, when another node refuses this one. That does not
// say why to somebody whom it does not let in.
type peerHandler struct {
	*replication.Cluster
	refused chan struct{}
	book    *addressBook
	// Until then a restored copy at a new address ignores rejections: it looks for the other
	// copies, and meanwhile dials the recorded addresses, where the originals may be running.
	searchesUntil time.Time
}

func (h *peerHandler) PeerUp(name string) {
	h.book.setConnected(name, true)
	h.Cluster.PeerUp(name)
}

func (h *peerHandler) PeerDown(name string, err error) {
	h.book.setConnected(name, false)
	h.Cluster.PeerDown(name, err)
}

func (h *peerHandler) AdmitPeer(name, addr, rival string, claim []byte) string {
	rejection := h.Cluster.AdmitPeer(name, addr, rival, claim)
	if rejection == "" {
		h.book.calledFrom(name, addr)
	}
	return rejection
}

func (h *peerHandler) PeerRejected(name, rejection string) {
	if time.Now().After(h.searchesUntil) {
		h.Cluster.PeerRejected(name, rejection)
	}
}

// The transport would otherwise admit every node with a valid certificate, unnoticed.
var _ netquic.PeerGate = (*peerHandler)(nil)

func (h *peerHandler) PeerRefused(name string, byPeer bool, err error) {
	h.Cluster.PeerRefused(name, byPeer, err)
	if byPeer {
		select {
		case h.refused <- struct{}{}:
		default: // somebody is about to look
		}
	}
}

// refusedPause is the time between two questions to those who refuse this node.
const refusedPause = 2 * time.Second

// watchMembership asks those who refuse this node whether it is a member still, as any client can.
// One that was given up while it was away ends: what it has may have been deleted since.
func (c *clusterNode) watchMembership(ctx context.Context, n *servedNode, refused chan struct{}) {
	isOut := func(by []ring.Member) bool {
		for _, addr := range c.book.addressesOf(by) {
			// A node of another cluster with the same CA knows nothing about this one.
			if r := c.ringAt(ctx, addr); r == nil || r.Cluster != n.cluster.Ring().Cluster {
				continue
			}
			if m, err := c.membersAt(ctx, addr); err == nil && c.isDismissed(n, &m) {
				return true
			}
		}
		return false
	}
	if awaitDismissal(ctx, refused, n.cluster.RefusedBy, isOut) {
		n.dismissed <- c.s.dismissal()
	}
}

// awaitDismissal returns true when those who refuse this node say that it is out. It asks until
// they let it in: a refusal is told once, and whoever answers may not have heard yet that this node
// has joined, or that it was given up.
func awaitDismissal(ctx context.Context, refused <-chan struct{}, refusedBy func() []ring.Member,
	isOut func(by []ring.Member) bool) bool {
	for {
		select {
		case <-refused:
		case <-ctx.Done():
			return false
		}
		for by := refusedBy(); len(by) > 0; by = refusedBy() {
			if isOut(by) {
				return true
			}
			select {
			case <-time.After(refusedPause):
			case <-ctx.Done():
				return false
			}
		}
	}
}

// membersAt returns the members as the node at an address knows them.
func (c *clusterNode) membersAt(ctx context.Context, addr string) (m wire.ClusterMembers,
	err error) {
	cluster, err := c.nodeClient(addr)
	if err != nil {
		return m, err
	}
	defer cluster.Close() // it was only asked
	ctx, cancel := context.WithTimeout(ctx, joinTry)
	defer cancel()
	return cluster.Members(ctx, nil, false)
}

// isDismissed reports whether this node is missing in what another one says, unless that one knows
// less: it was left behind itself, or has yet to hear of something.
func (c *clusterNode) isDismissed(n *servedNode, m *wire.ClusterMembers) bool {
	line := n.cluster.Line()
	if m.Line < line {
		return false
	}
	for _, x := range m.Members {
		if string(x.ID) == c.s.ID {
			return x.State == "lost"
		}
	}
	return m.Line > line || m.Epoch > n.cluster.Ring().Epoch
}
