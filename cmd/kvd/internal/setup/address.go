package setup

import (
	"net"
	"net/netip"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/cli"
)

// network describes the addresses of a machine.
type network struct {
	local []netip.Addr // those that other machines can reach
	// source returns the local address that routes to host, or the zero value if there is none.
	source func(host string) netip.Addr
}

func localNetwork() (network, error) {
	all, err := net.InterfaceAddrs()
	n := network{source: routeSource}
	for _, a := range all {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr().IsGlobalUnicast() {
			n.local = append(n.local, p.Addr())
		}
	}
	return n, err
}

// routeSource consults the routing table. It sends no packet to host.
func routeSource(host string) netip.Addr {
	c, err := net.Dial("udp", net.JoinHostPort(host, "7400"))
	if err != nil {
		return netip.Addr{}
	}
	defer c.Close()
	return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}

// choose returns the address of the node on this machine. flag is the value of --address, which
// takes precedence. Without it, the result is the first of these that exists: a local address among
// own, which are the hosts in the node's invitation; the local address that routes to the hosts in
// peers; the only local address. An ambiguous choice is an error. port applies unless flag has one.
func (n network) choose(flag string, own, peers []string, port uint16) (netip.AddrPort, error) {
	if flag != "" {
		return n.parse(flag, port)
	}

	var named, candidates []netip.Addr
	for _, host := range own {
		if ip, err := netip.ParseAddr(host); err == nil && ip.IsGlobalUnicast() {
			named = append(named, ip)
		}
	}

	if i := slices.IndexFunc(named, n.isLocal); i >= 0 {
		return netip.AddrPortFrom(named[i], port), nil
	}
	if len(named) > 0 {
		return netip.AddrPort{}, refusef("use the invitation of this machine, or choose one of "+
			"its addresses with --address", "the invitation is for %s, but this machine has %s",
			joinAddrs(named), joinAddrs(n.local))
	}

	for _, host := range peers {
		if ip := n.source(host); n.isLocal(ip) && !slices.Contains(candidates, ip) {
			candidates = append(candidates, ip)
		}
	}

	if len(candidates) == 0 {
		candidates = n.local
	}
	if len(candidates) != 1 {
		return netip.AddrPort{}, refusef("set --address to the one that the other machines reach",
			"cannot choose the node's address: this machine has %s", joinAddrs(n.local))
	}
	return netip.AddrPortFrom(candidates[0], port), nil
}

func (n network) isLocal(ip netip.Addr) bool { return slices.Contains(n.local, ip) }

// parse parses the value of --address.
func (n network) parse(flag string, port uint16) (netip.AddrPort, error) {
	addr, err := netip.ParseAddrPort(flag)
	if ip, ipErr := netip.ParseAddr(flag); ipErr == nil {
		addr = netip.AddrPortFrom(ip, port)
		err = nil
	}
	if err != nil || addr.Port() == 0 {
		return addr, cli.Usagef("address %q: must be an IP address, optionally with a port", flag)
	}
	if !n.isLocal(addr.Addr()) {
		return addr, refusef("for a node behind NAT, set listen and advertise in the "+
			"configuration file instead; see docs/deployment.md",
			"address %q: other machines can reach this machine only at %s", flag,
			joinAddrs(n.local))
	}
	return addr, nil
}

func joinAddrs(addrs []netip.Addr) string {
	if len(addrs) == 0 {
		return "no network address"
	}
	var texts []string
	for _, ip := range addrs {
		texts = append(texts, ip.String())
	}
	return strings.Join(texts, ", ")
}

// hostsOf returns the hosts of host:port addresses.
func hostsOf(addrs []string) (hosts []string) {
	for _, addr := range addrs {
		if host, _, err := net.SplitHostPort(addr); err == nil {
			hosts = append(hosts, host)
		}
	}
	return hosts
}
