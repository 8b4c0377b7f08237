package server

import (
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"kvd/netquic"
	"kvd/replication/ring"
)

// addressBook tells the transport where the other members are. That is normally their recorded
// address, the one in the topology. Recording a new address takes a majority of the voters, the
// members that decide on the topology. If most of them have moved, they must therefore reach each
// other first. findMembers (relocate.go) searches for them, and an address at which a member was
// found takes precedence while it works.
type addressBook struct {
	recorded func(members []ring.Member) map[string]string // addresses of the others, by name
	log      *slog.Logger
	changed  chan struct{} // signalled when a connection comes or goes

	mu        sync.Mutex
	update    func(addrs map[string]string) error // of the transport; nil before start
	members   []ring.Member
	found     map[string]string // addresses that take precedence, by name
	callers   map[string]string // remote addresses of admitted connections, by name
	connected map[string]bool   // the member has admitted this node
}

func newAddressBook(recorded func([]ring.Member) map[string]string, log *slog.Logger) *addressBook {
	return &addressBook{recorded: recorded, log: log, changed: make(chan struct{}, 1),
		found: map[string]string{}, callers: map[string]string{}, connected: map[string]bool{}}
}

// start attaches the transport, which was started with the recorded addresses of members.
func (b *addressBook) start(update func(map[string]string) error, members []ring.Member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.update = update
	b.members = members
}

func (b *addressBook) setMembers(members []ring.Member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.members = members
	b.publish()
}

// setFound replaces the found addresses of all members that are not connected.
func (b *addressBook) setFound(found map[string]string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for name, recorded := range b.recorded(b.members) {
		switch addr := found[name]; {
		case b.connected[name], addr == b.found[name]:
			// The present address works, or the search has found the same one.
		case addr == "" || addr == recorded:
			delete(b.found, name)
		default:
			b.found[name] = addr
			b.log.Info("found a member at a new address", "node", name, "address", addr)
		}
	}
	b.publish()
}

// publish gives the transport the current addresses. The caller holds mu.
func (b *addressBook) publish() {
	err := b.update(b.addresses(b.members))
	if err != nil && !errors.Is(err, netquic.ErrClosed) { // the node may be stopping
		b.log.Error("cannot update the addresses of the cluster's members", "error", err)
	}
}

// addresses returns where some members are, by name. The caller holds mu.
func (b *addressBook) addresses(members []ring.Member) map[string]string {
	addrs := b.recorded(members)
	for name, recorded := range addrs {
		switch found := b.found[name]; found {
		case "":
			// The member has not been found elsewhere.
		case recorded:
			delete(b.found, name)
		default:
			addrs[name] = found
		}
	}
	return addrs
}

func (b *addressBook) addressesOf(members []ring.Member) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Collect(maps.Values(b.addresses(members)))
}

// inTopology translates the address of a member for the admission rules, which know only the
// topology. Config.Cluster may override a member's address. If addr is that override, inTopology
// returns the address in the topology, and otherwise addr.
func (b *addressBook) inTopology(name, addr string) string {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, m := range b.members {
		if string(m.ID) == name && b.recorded(b.members)[name] == addr {
			return m.Addr
		}
	}
	return addr
}

// isAnyMissing reports whether some member is not connected.
func (b *addressBook) isAnyMissing() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for name := range b.recorded(b.members) {
		if !b.connected[name] {
			return true
		}
	}
	return false
}

// unreachableCallers returns the source addresses of members that have connected to this node, but
// that this node cannot reach.
func (b *addressBook) unreachableCallers() (addrs []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for name := range b.recorded(b.members) {
		if addr := b.callers[name]; addr != "" && !b.connected[name] {
			addrs = append(addrs, addr)
		}
	}
	return addrs
}

func (b *addressBook) setConnected(name string, isUp bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.connected[name] = isUp
	b.signal()
}

// calledFrom records the address from which a member has connected, as a place to look for it.
func (b *addressBook) calledFrom(name, addr string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.callers[name] != addr {
		b.callers[name] = addr
		b.signal()
	}
}

func (b *addressBook) signal() {
	select {
	case b.changed <- struct{}{}:
	default:
	}
}
