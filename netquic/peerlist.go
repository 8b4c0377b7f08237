package netquic

import (
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
)

// peerList says who the peers are. Immutable, so that Send can look into it without a lock.
type peerList struct {
	names  []string // sorted
	byName map[string]*peer
}

// Update makes these the other nodes of the cluster: their addresses by their names, as in
// PeerOptions. A new one is connected to. Whoever is gone is let in no more, and its connections
// are closed with ReasonRemoved. One with another address is connected to there, and the connection
// to the old address ends. The others notice nothing. A connection that ends loses what is queued
// on it, and PeerDown is told of one that PeerUp was told of.
//
// When Update returns, the handler may still be at work on messages of a node that is gone, or be
// about to be told of it. A handler may call Update. A bad name or address is an error that leaves
// all as it was.
func (p *Peers) Update(peers map[string]string) error {
	if err := p.check(peers); err != nil {
		return err
	}
	p.s.mu.Lock()
	if p.ctx.Err() != nil {
		p.s.mu.Unlock()
		return ErrClosed
	}
	removed := p.changeLocked(peers)
	p.s.mu.Unlock()
	for _, c := range removed {
		c.close(ReasonRemoved, "")
	}
	return nil
}

// check tells what is wrong with a list of peers.
func (p *Peers) check(peers map[string]string) error {
	for name, addr := range peers {
		if err := CheckName(name); err != nil {
			return err
		}
		if name == p.s.o.Cluster.name {
			return fmt.Errorf("node %s is listed among its own peers", name)
		}
		if err := checkAddr(addr); err != nil {
			return fmt.Errorf("peer %s: %w", name, err)
		}
	}
	return nil
}

// checkAddr refuses what can be nobody's address, whatever the resolver knows.
func checkAddr(addr string) error {
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return err
	}
	if n, err := strconv.Atoi(port); port == "" || err == nil && (n < 0 || n > 65535) {
		return &net.AddrError{Err: "invalid port", Addr: addr}
	}
	return nil
}

// changeLocked exchanges the list, and returns the connections of those who are not in it any more,
// for the caller to close. The server's mu is held: so accept lets nobody in meanwhile, and
// Shutdown waits for all who are connected to from now on.
func (p *Peers) changeLocked(addrs map[string]string) (removed []*peerConn) {
	old := p.list.Load().byName
	next := &peerList{slices.Sorted(maps.Keys(addrs)), make(map[string]*peer, len(addrs))}
	p.mu.Lock()
	defer p.mu.Unlock()
	for name, pr := range old {
		addr, stays := addrs[name]
		switch {
		case !stays:
			p.endLocked(pr, &CloseError{Reason: ReasonRemoved})
			if c := p.incoming[name]; c != nil {
				delete(p.incoming, name)
				removed = append(removed, c)
			}
		case addr != pr.addr:
			p.endLocked(pr, &CloseError{Reason: ReasonDone, Detail: "the peer's address has " +
				"changed"})
		default:
			next.byName[name] = pr
		}
	}
	var begun []*peer
	for name, addr := range addrs {
		if next.byName[name] == nil {
			pr := newPeer(p, name, addr, p.ending[name])
			next.byName[name] = pr
			begun = append(begun, pr)
		}
	}
	p.list.Store(next)
	for _, pr := range begun {
		p.s.wg.Add(1)
		go pr.run()
	}
	return removed
}

// endLocked gives a peer up. The next one of its name begins when it has ended, so that PeerUp and
// PeerDown alternate.
func (p *Peers) endLocked(pr *peer, why *CloseError) {
	p.ending[pr.name] = pr.done
	pr.end(why)
	p.refusals.forget(pr.name)
	p.twins.forget(pr.name)
}

// ended is called when nothing of a peer that was given up is under way any more.
func (p *Peers) ended(pr *peer) {
	close(pr.done)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ending[pr.name] == pr.done { // and not another one's that had the name after it
		delete(p.ending, pr.name)
	}
}
