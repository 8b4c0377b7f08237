package netquic

import (
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
)

// peerList is the set of peers. It is immutable, so Send can read it without a lock.
type peerList struct {
	names  []string // sorted
	byName map[string]*peer
}

// Update replaces the set of peers, given as addresses by name as in PeerOptions. It connects to
// new peers. It closes the connections of removed peers with ReasonRemoved and rejects them from
// then on. If a peer's address has changed, it closes the old connection and connects to the new
// address. Other peers are not affected. Messages queued on a closed connection are lost, and
// PeerDown is called for it if PeerUp was.
//
// After Update returns, the handler may still be processing messages from a removed peer, or
// receive a notification about it. A handler may call Update. If a name or address is invalid,
// Update returns an error and changes nothing.
func (p *Peers) Update(peers map[string]string) error {
	if err := p.check(peers); err != nil {
		return err
	}
	p.server.mu.Lock()
	if p.ctx.Err() != nil {
		p.server.mu.Unlock()
		return ErrClosed
	}
	removed := p.changeLocked(peers)
	p.server.mu.Unlock()
	for _, c := range removed {
		c.close(ReasonRemoved, "")
	}
	return nil
}

// check validates the names and addresses of peers.
func (p *Peers) check(peers map[string]string) error {
	for name, addr := range peers {
		if err := CheckName(name); err != nil {
			return err
		}
		if name == p.server.o.Cluster.name {
			return fmt.Errorf("node %s is listed among its own peers", name)
		}
		if err := checkAddr(addr); err != nil {
			return fmt.Errorf("peer %s: %w", name, err)
		}
	}
	return nil
}

// checkAddr rejects a syntactically invalid address. It does not resolve names.
func checkAddr(addr string) error {
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return err
	}
	n, err := strconv.Atoi(port) // fails for the name of a service, which is valid
	isOutOfRange := err == nil && (n < 0 || n > 65535)
	if port == "" || isOutOfRange {
		return &net.AddrError{Err: "invalid port", Addr: addr}
	}
	return nil
}

// changeLocked replaces the peer list and returns the incoming connections of removed peers, which
// the caller must close. Server.mu must be held, so that no connection is registered during the
// change and Shutdown waits for the goroutines of all new peers.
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
		p.server.wg.Add(1)
		go pr.run()
	}
	return removed
}

// endLocked stops a peer, which is the goroutine that maintains the connection to one node. A later
// peer with the same name starts only after this one has finished, so that PeerUp and PeerDown
// alternate.
func (p *Peers) endLocked(pr *peer, why *CloseError) {
	p.ending[pr.name] = pr.done
	pr.cancel(why)
	p.refusals.forget(pr.name)
	p.duplicates.forget(pr.name)
}

// ended is called when a stopped peer has finished all its work.
func (p *Peers) ended(pr *peer) {
	close(pr.done)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ending[pr.name] == pr.done { // the entry may belong to a later peer with the same name
		delete(p.ending, pr.name)
	}
}
