package server

import (
	"context"
	"time"

	"kvd/netquic"
	"kvd/replication/cluster"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// peerHandler passes transport events to the Cluster and the address book, and signals when a peer
// refuses this node's certificate, as peers do after its removal. The refusal carries no reason, so
// watchMembership has to query for it. A rejection is different: the peer accepts the certificate,
// but does not admit the node, and says why; see netquic.PeerGate.
type peerHandler struct {
	*cluster.Cluster
	refused chan struct{} // wakes watchMembership
	book    *addressBook  // the addresses at which the members are reached
	// A restored copy at a new address ignores rejections until searchesUntil. It looks for the
	// other copies, and meanwhile dials the recorded addresses, where the originals may be running.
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

// AdmitPeer implements netquic.PeerGate, which describes the parameters. The Cluster decides. It
// knows only the addresses in the topology, so an address that Config.Cluster overrides is
// translated first.
func (h *peerHandler) AdmitPeer(name, addr, rival string, claim []byte) string {
	rejection := h.Cluster.AdmitPeer(name, h.book.inTopology(name, addr), rival, claim)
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

// The transport calls AdmitPeer only if its handler implements this optional interface. It would
// otherwise silently admit every node with a valid certificate.
var _ netquic.PeerGate = (*peerHandler)(nil)

func (h *peerHandler) PeerRefused(name string, byPeer bool, err error) {
	h.Cluster.PeerRefused(name, byPeer, err)
	if byPeer {
		signal(h.refused)
	}
}

func signal(to chan<- struct{}) {
	select {
	case to <- struct{}{}:
	default: // a signal is already pending
	}
}

// volumeHint completes the advice of removedError, which tells a removed node to empty its data
// directory. A Kubernetes pod template sets both Config.Cluster and Config.Join, so such a node
// gets advice for a pod.
func (s *settings) volumeHint() string {
	if s.initial == "" || s.Join == "" {
		return ""
	}
	return "; on Kubernetes, delete the pod's PersistentVolumeClaim and then the pod"
}

// refusedPause is the interval between queries to the peers that refuse this node.
const refusedPause = 2 * time.Second

// watchMembership queries the peers that refuse this node, as an ordinary client, to find out
// whether it is still a member. A node that was declared dead while it was unreachable must stop,
// because it may hold data that has since been deleted.
func (c *memberStartup) watchMembership(ctx context.Context, n *servedNode, refused chan struct{}) {
	isRemoved := func(by []ring.Member) bool {
		for _, addr := range c.book.addressesOf(by) {
			// A node of another cluster with the same CA knows nothing about this one.
			if r := c.ringAt(ctx, addr); r == nil || r.Cluster != n.cluster.Ring().Cluster {
				continue
			}
			if m, err := c.membersAt(ctx, addr); err == nil && c.isRemoved(n, &m) {
				return true
			}
		}
		return false
	}
	if awaitRemoval(ctx, refused, n.cluster.RefusedBy, isRemoved) {
		n.removed <- c.s.removedError()
	}
}

// awaitRemoval returns true when the peers that refuse this node report that it was removed, and
// false when ctx is canceled. It keeps querying for as long as they refuse: a refusal is signalled
// only once, and the peer that responds may not yet know that this node has joined or was removed.
func awaitRemoval(ctx context.Context, refused <-chan struct{}, refusedBy func() []ring.Member,
	isRemoved func(by []ring.Member) bool) bool {
	for {
		select {
		case <-refused:
		case <-ctx.Done():
			return false
		}

		for by := refusedBy(); len(by) > 0; by = refusedBy() {
			if isRemoved(by) {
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

// membersAt returns the membership according to the node at addr.
func (c *memberStartup) membersAt(ctx context.Context, addr string) (m wire.ClusterMembers,
	err error) {
	cluster, err := c.nodeClient(addr)
	if err != nil {
		return m, err
	}
	defer cluster.Close()
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return cluster.Members(ctx, nil, false) // without a change, this is only a query
}

// isRemoved reports whether m shows that this node was removed or declared dead. The node's
// absence from m counts only if m is newer than its own topology, because the responder may be
// stale or excluded by a recovery. Topologies are ordered by their generation, which
// increases with each forced recovery, and then by their epoch.
func (c *memberStartup) isRemoved(n *servedNode, m *wire.ClusterMembers) bool {
	generation := n.cluster.Generation()
	if m.Generation < generation {
		return false
	}
	for _, x := range m.Members {
		if string(x.ID) == c.s.ID {
			return x.State == "lost"
		}
	}
	return m.Generation > generation || m.Epoch > n.cluster.Ring().Epoch
}
