package server

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"

	"kvd/netquic"
)

// hasProvidedCertificates reports whether another program manages the certificate directory. The
// node cannot leave a trace there, so the directory does not show whether the node has run before.
func (s *settings) hasProvidedCertificates() bool { return netquic.IsProvided(s.TLSDir) }

// loadIdentity loads the node's certificate. If the node issues it from a provided CA, it is stored
// in the data directory, and TLSDir is changed to point there.
func (s *settings) loadIdentity(name string) (*netquic.ClusterIdentity, error) {
	id, err := netquic.LoadNode(s.TLSDir, s.ownCertificates(), name)
	if err == nil {
		s.TLSDir = id.Dir()
	}
	return id, err
}

// nameFromCertificates returns the name of a joining node that has no --id.
func (s *settings) nameFromCertificates() (string, error) {
	if !s.hasProvidedCertificates() {
		return chooseName(s.TLSDir)
	}
	names, err := netquic.NodeNames(s.TLSDir)
	if err != nil {
		return "", err
	}
	if len(names) != 1 {
		return "", &ConfigError{
			fmt.Errorf("--id is required, because %s does not identify a single node", s.TLSDir),
			"add --id NAME; in a StatefulSet, use the name of the pod"}
	}
	return names[0], nil
}

// extraHosts returns the entries of Config.TLSHosts.
func (s *settings) extraHosts() []string {
	return strings.FieldsFunc(s.TLSHosts, func(r rune) bool { return r == ',' || r == ' ' })
}

func (s *settings) checkExtraHosts() error {
	for _, host := range s.extraHosts() {
		if err := netquic.CheckHost(host); err != nil && !isWildcard(host) {
			return configErrorf("--tls-hosts: %w", err)
		}
	}
	return nil
}

func isWildcard(host string) bool { return isAnyHost(net.JoinHostPort(host, "0")) }

// coverHosts reissues the node's certificate if it lacks a host under which clients reach the node.
// advertised is the node's address in its cluster, or "". A failure does not stop the node, because
// nodes and native clients do not check host names.
func (s *settings) coverHosts(id *netquic.ClusterIdentity, advertised string) {
	named := s.extraHosts()
	for _, addr := range []string{advertised, s.AdvertiseClients, s.Listen} {
		if host, _, err := net.SplitHostPort(addr); err == nil {
			named = append(named, host)
		}
	}

	hostname, _ := os.Hostname() // an empty name is dropped
	missing, err := id.CoverHosts(certificateHosts(named, hostname, s.interfaceAddresses))
	if err != nil {
		s.Logger.Warn("cannot reissue the node's certificate for its current addresses", "hosts",
			strings.Join(missing, ","), "error", err)
		return
	}

	missing = slices.DeleteFunc(missing, func(host string) bool {
		return !slices.Contains(named, host) || netquic.IsLoopback(net.JoinHostPort(host, "0"))
	})
	if len(missing) > 0 {
		s.Logger.Info("the node's certificate is not valid for some of its addresses, so HTTP, "+
			"Redis and memcached clients cannot verify it there", "hosts",
			strings.Join(missing, ","), "to_change_it", "kvd cert node "+id.Name()+" --host HOST")
	}
}

// certificateHosts returns the hosts for a node's certificate. A wildcard address in named stands
// for the machine's addresses. Names that a certificate cannot hold are dropped.
func certificateHosts(named []string, hostname string, addresses func() []string) []string {
	all := append(slices.Clone(named), hostname, "localhost", "127.0.0.1")
	if slices.ContainsFunc(named, isWildcard) {
		all = append(all, addresses()...)
	}
	var hosts []string
	for _, host := range all {
		if netquic.CheckHost(host) == nil && !slices.Contains(hosts, host) {
			hosts = append(hosts, host)
		}
	}
	return hosts
}

// interfaceAddresses returns the IP addresses at which other machines may reach this one. There are
// at most 16, so that the certificate stays small on a machine with many virtual interfaces.
func (s *settings) interfaceAddresses() (hosts []string) {
	addrs, err := net.InterfaceAddrs()
	if err != nil {
		s.Logger.Warn("cannot list this machine's addresses for the node's certificate", "error",
			err, "to_change_it", "allow AF_NETLINK sockets, or list the addresses in --tls-hosts")
	}
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr().IsGlobalUnicast() {
			hosts = append(hosts, p.Addr().String())
		}
	}
	return hosts[:min(len(hosts), 16)]
}
