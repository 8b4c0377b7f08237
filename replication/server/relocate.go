package server

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node that starts at a new address has its cluster record that address, and looks for members
// that have moved as well.
//
// The node may also be a copy of a member that has not moved at all. A restored copy knows that its
// data comes from another disk (wire.Ring.Restored). A clone, such as a copied volume, does not
// know it, and is detected only if the original still responds. Neither may take the original's
// place in the topology.
//
// This file also compares the generations of topologies. Each forced recovery begins a new one, so
// a node of another generation is neither a member to connect to, nor an original to protect.

const (
	firstRelocatePause = 100 * time.Millisecond
	lastRelocatePause  = 5 * time.Second
	// copySearchTime is how long a restored copy looks for the other copies: see peerHandler.
	copySearchTime = time.Minute
)

// findMembers looks for members that are not at their recorded addresses, until ctx ends. It asks
// at the addresses of --join and at those from which members have connected, and passes its
// findings to c.book; see addressbook.go.
func (c *memberStartup) findMembers(ctx context.Context, n *servedNode) {
	seeds, invitation, _ := parseJoin(c.s.Join)
	if invitation != nil {
		seeds = nil // its addresses are no newer than the recorded ones
	}

	for pause := firstRelocatePause; ; pause = min(2*pause, lastRelocatePause) {
		select {
		case <-ctx.Done():
			return
		case <-c.book.changed:
			pause = firstRelocatePause
		case <-time.After(pause):
		}

		if !c.book.isAnyMissing() {
			continue
		}

		candidates := append(resolveAll(ctx, seeds), c.book.unreachableCallers()...)
		if found := c.membersAmong(ctx, n.cluster.Ring(), candidates); ctx.Err() == nil {
			c.book.setFound(found)
		}
	}
}

// resolveAll expands host names to all their addresses: one name may stand for all nodes, as that
// of a headless Kubernetes service does.
func resolveAll(ctx context.Context, addrs []string) (all []string) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for _, addr := range addrs {
		host, port, _ := net.SplitHostPort(addr)            // validated by parseJoin
		ips, _ := net.DefaultResolver.LookupHost(ctx, host) // the caller retries
		for _, ip := range ips {
			all = append(all, net.JoinHostPort(ip, port))
		}
	}
	return all
}

// membersAmong returns, by node name, those of addrs at which a node of this cluster responds.
func (c *memberStartup) membersAmong(ctx context.Context, own wire.Ring,
	addrs []string) map[string]string {
	addrs = slices.Compact(slices.Sorted(slices.Values(addrs)))
	rings := make([]*wire.Ring, len(addrs))
	var queries sync.WaitGroup
	for i, addr := range addrs {
		queries.Go(func() { rings[i] = c.ringAt(ctx, addr) })
	}

	queries.Wait()
	found := map[string]string{}
	for i, r := range rings {
		if r == nil || r.Cluster != own.Cluster || r.Restored != own.Restored {
			continue
		}
		if r.Generation != nil && *r.Generation == *own.Generation {
			found[string(r.Self)] = addrs[i]
		}
	}
	return found
}

// errRestored delays an address change: a copy changes nothing before it is recovered.
var errRestored = errors.New("this node runs on restored data; when all nodes are running, run: " +
	"kvd node recover")

// announceAddress records the node's new address in the topology. It retries until it succeeds, and
// stops the node if it turns out to be a clone of one that is still running.
func (c *memberStartup) announceAddress(ctx context.Context, n *servedNode) {
	// Warnings repeat once a minute (joinReminder). The time of the last one is backdated, so that
	// the first comes after lastRelocatePause.
	warned := time.Now().Add(lastRelocatePause - joinReminder)
	for pause := firstRelocatePause; ; pause = min(2*pause, lastRelocatePause) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}

		err := errRestored
		if own := n.cluster.Ring(); !own.Restored {
			if clone := c.checkNoOriginal(ctx, &own); clone != nil {
				n.removed <- clone
				return
			}
			err = c.recordAddress(ctx, n, &own)
		}

		if err == nil {
			c.log.Info("the cluster has recorded this node's new address", "address", c.addr)
			return
		}

		if ctx.Err() == nil && time.Since(warned) > joinReminder {
			warned = time.Now()
			c.log.Warn("the cluster has not recorded this node's new address yet", "error", err)
		}
	}
}

// checkNoOriginal fails if another process with this node's name and disk responds at the recorded
// address. A cluster of one has no peers that its clone could disturb.
func (c *memberStartup) checkNoOriginal(ctx context.Context, own *wire.Ring) error {
	recorded := c.listedAddress()
	if len(own.Members) == 1 || recorded == c.addr {
		return nil
	}
	r := c.ringAt(ctx, recorded)
	if r == nil || r.Cluster != own.Cluster || r.Self != own.Self || isSameProcess(r, own) {
		return nil
	}
	if r.Generation != nil && *r.Generation != *own.Generation {
		return nil // a forced recovery has separated the two
	}

	return &ConfigError{
		fmt.Errorf("%s is running at %s, and %s is a copy of its data", own.Self, recorded,
			c.s.Dir),
		"to move the node, stop the original first; to test a copy, give it certificates from " +
			"another CA"}
}

// isSameProcess reports whether two rings come from one process. A clone that started in the same
// second as its original has the same incarnation and passes for it; the peers then reject it.
func isSameProcess(a, b *wire.Ring) bool {
	return a.Cluster == b.Cluster && a.Self == b.Self &&
		a.Incarnation(a.Self) == b.Incarnation(b.Self)
}

// recordAddress makes one attempt to change the address. The node asks another member to make the
// change, and only one that has admitted it as a peer, which no member does for a copy.
func (c *memberStartup) recordAddress(ctx context.Context, n *servedNode, own *wire.Ring) error {
	disk, err := c.db.Hooks().DiskNumber()
	if err != nil {
		return err
	}

	change := ring.Change{Do: ring.Set, Node: own.Self, Disk: disk}
	// With --cluster, that member list supplies the address for peers; see listedAddress.
	if c.s.Cluster == "" {
		change.Addr = c.addr
	}
	if c.s.AdvertiseClients != "" {
		change.ClientAddr = &c.s.AdvertiseClients
	}

	// If another member has the new address on record, the two may have exchanged addresses. With
	// Swap, that member gets this node's previous address. It is set only if this very process
	// responds at the new one.
	if slices.ContainsFunc(n.cluster.Members(), func(m ring.Member) bool {
		return m.ID != own.Self && m.Addr == change.Addr
	}) { // a mistyped --advertise must not take the address of a running member
		r := c.ringAt(ctx, c.addr)
		change.Swap = r != nil && isSameProcess(r, own)
	}

	var via *client.ClusterClient
	// Choose among the connected peers, at the address of their connection. The recorded address of
	// a peer is not used, because that peer may be a copy, and its original may respond there.
	peers := slices.DeleteFunc(n.peers.Status(), func(p netquic.PeerStatus) bool {
		return !p.Connected
	})
	if len(peers) > 0 {
		via, err = c.nodeClient(peers[rand.IntN(len(peers))].Addr)
	} else { // it may be the only voter
		via = n.localClient(c.addr)
	}

	if err != nil {
		return err
	}
	defer via.Close()

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, err = via.Members(ctx, &change, false) // false: apply the change instead of only planning it
	return err
}

// localClient returns a client that sends every request to this member, without the network.
func (n *servedNode) localClient(addr string) *client.ClusterClient {
	return client.NewClusterClient([]string{addr}, func(string) (client.Caller, error) {
		return cluster.LocalCaller{Cluster: n.cluster}, nil
	}, nil)
}
