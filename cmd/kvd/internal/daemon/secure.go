package daemon

import (
	"fmt"
	"net"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/netquic"
)

// A secure node is one that runs with --secure. It uses TLS on every port and serves only users, so
// it refuses all clients until the operator has enabled authentication.

// checkSecure rejects the settings that would admit clients other than users to a secure node.
func (s *serveSettings) checkSecure() error {
	for _, other := range []struct {
		flag  string
		isSet bool
	}{
		{"insecure-any-admin", s.anyAdmin},
		{"http-token", s.http.tokenFile != ""},
		{"redis-password", s.redis.passwordFile != ""},
		{"memcached-password", s.memcached.passwordFile != ""},
	} {
		if s.Secure && other.isSet {
			return cli.Usagef("--secure and --%s cannot be combined, because a secure node serves "+
				"only users; omit --%[1]s, and create users with: kvd user add", other.flag)
		}
	}
	return nil
}

// printSecureReady prints how to use a secure node, or how to create its first user.
func (n *servedNode) printSecureReady() error {
	env := n.daemon.env
	dir := n.identity.Dir()
	flags := fmt.Sprintf("--tls %s --cert %s", display.ShellQuote(dir), n.identity.Name())
	addr := n.addr
	if host, port, _ := net.SplitHostPort(addr); net.ParseIP(host).IsUnspecified() {
		addr = net.JoinHostPort("127.0.0.1", port)
	}
	if addr != cli.DefaultListen {
		flags += " --addr " + display.ShellQuote(addr)
	}

	next := fmt.Sprintf("To check the node, run on this machine:\n\n  kvd status %s", flags)
	if !n.guard.Enabled() {
		next = fmt.Sprintf("It refuses all clients until you run these commands on this "+
			"machine:\n\n  kvd user add ops --admin --token-out ops.token %s\n"+
			"  kvd auth enable %[1]s", flags)
	}

	_, err := fmt.Fprintf(env.Stdout, "kvd is serving %s at %s (HTTP: %s).\n%s\n\n"+
		"Clients need a token and the CA certificate, %s.\n", n.daemon.s.Dir, n.addr, n.httpURL(),
		next, netquic.AuthorityPath(dir))
	if err == nil && n.notice != "" {
		_, err = fmt.Fprintln(env.Stdout, n.notice)
	}
	return err
}
