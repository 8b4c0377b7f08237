package main

import (
	"net"
	"net/url"
	"slices"
	"strings"
)

// urlOptions are the options of [kvd/replication/connect.Dial]. Each has a flag of the same name.
var urlOptions = []string{"tls", "cert", "pin", "known-nodes", "token-file", "timeout", "zone"}

// parseTarget sets scheme and addrs, and moves the options of a URL from the target to the flags.
// Its errors do not quote the target, which may contain a password.
func (s *settings) parseTarget() error {
	invalid := usagef("--target must be kvd://HOST[:PORT][,...][?OPTIONS], quic://HOST:PORT, " +
		"cluster://HOST:PORT or embedded:DIR")
	if kind, dir, _ := strings.Cut(s.target, ":"); kind == "embedded" {
		s.scheme = kind
		if dir == "" {
			return invalid
		}
		return nil
	}

	target, query, _ := strings.Cut(strings.TrimSpace(s.target), "?")
	if strings.Contains(target, "@") {
		return usagef("--target cannot contain a user name or password; use --token-file or --cert")
	}

	scheme, hosts, hasScheme := strings.Cut(target, "://")
	if !hasScheme {
		scheme = "kvd"
		hosts = target
	}

	s.target = target
	s.scheme = strings.ToLower(scheme)
	for addr := range strings.SplitSeq(strings.TrimSuffix(hosts, "/"), ",") {
		addr = strings.TrimSpace(addr)
		if s.scheme == "kvd" && (!strings.Contains(addr, ":") || strings.HasSuffix(addr, "]")) {
			addr += ":7400"
		}
		host, port, err := net.SplitHostPort(addr)
		n, portErr := net.LookupPort("udp", port)
		isValidHost := host != "" && !strings.ContainsAny(host, "/=# ")
		isValidPort := portErr == nil && (n != 0 || s.scheme != "kvd")
		if err != nil || !isValidHost || !isValidPort {
			return invalid
		}
		s.addrs = append(s.addrs, addr)
	}

	options, err := url.ParseQuery(query)
	isSingleNode := s.scheme == "quic" && len(s.addrs) == 1
	isKnown := s.scheme == "kvd" || s.scheme == "cluster" || isSingleNode
	if err != nil || !isKnown || strings.Contains(query, "#") {
		return invalid
	}

	for name, values := range options {
		if !slices.Contains(urlOptions, name) || len(values) > 1 || values[0] == "" {
			return usagef("--target has an unknown, repeated or empty option; the options are %s",
				strings.Join(urlOptions, ", "))
		}
		if !s.flags.Changed(name) && s.flags.Set(name, values[0]) != nil {
			return usagef("--target has an invalid value for the option %s", name)
		}
	}
	return nil
}
