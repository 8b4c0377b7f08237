package daemon

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/executor"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/memcached"
	"kvd/cmd/kvd/internal/redis"
	"kvd/netquic"
)

// Front ends serve the clients of other protocols: HTTP, Redis and memcached.

// openFrontEnds binds the ports of the front ends. They do not serve until startFrontEnds.
func (s *serveSettings) openFrontEnds(ctx context.Context, n *servedNode, log *slog.Logger) error {
	// n.requests is the node's memory budget for requests. It limits scripts here, because a member
	// runs them even without a Redis port.
	redis.LimitScripts(n.requests)
	n.executeCommands(log)

	// The front ends drop the writes of clients that have given up; see package abandon. A write
	// that has waited during a pause can replace a newer one only if other nodes accept writes
	// meanwhile, so a standalone node need not notice its pauses.
	if n.cluster != nil {
		n.pauses = abandon.StartDetector(log)
	} else {
		n.pauses = abandon.NewCounter(log)
	}
	if err := s.openHTTP(ctx, n, log); err != nil {
		n.pauses.Stop()
		return err
	}

	// The window limits the requests that the Redis and memcached connections have in flight.
	n.window = frontend.NewWindow(n.requests, n.cluster)
	var err error
	n.redis, err = s.redis.open(ctx, n, log, makeRedis)
	if err == nil {
		n.memcached, err = s.memcached.open(ctx, n, log, makeMemcached)
	}
	if err != nil {
		err = errors.Join(err, n.closeFrontEnds())
	}
	return err
}

// executeCommands makes a member execute the Redis and memcached commands that front ends send to
// it as the leader of a partition; see package executor. It does so even if it has no listener for
// their protocol, because another member may have one.
func (n *servedNode) executeCommands(log *slog.Logger) {
	if n.cluster != nil {
		o := frontend.Options{Cluster: n.cluster, Store: n.store(), Logger: log, Memory: n.requests}
		executor.Lead(o, map[byte]frontend.Decoder{
			frontend.Redis: redis.Decode, frontend.Memcached: memcached.Decode,
		})
	}
}

// certificateHosts returns --tls-hosts with the hosts of the node's TCP listeners added.
func (s *serveSettings) certificateHosts() string {
	hosts := []string{s.TLSHosts}
	for _, addr := range []string{s.http.addr, s.redis.addr, s.memcached.addr, s.admin} {
		host, _, err := net.SplitHostPort(addr)
		switch {
		case err != nil: // the listener is off
		case host == "" || net.ParseIP(host).IsUnspecified():
			hosts = append(hosts, "0.0.0.0")
		case netquic.CheckHost(host) == nil:
			hosts = append(hosts, host)
		}
	}
	return strings.Join(hosts, ",")
}

// store returns a new frontend.Store for the node. Each front end has its own and closes it.
func (n *servedNode) store() frontend.Store {
	if n.cluster != nil {
		return frontend.InCluster(n.cluster)
	}
	return frontend.Standalone(n.node)
}

// auth returns how the front end that listens on addr identifies its clients.
func (n *servedNode) auth(addr string) frontend.Auth {
	return frontend.Auth{Guard: n.guard, RejectAnonymous: !netquic.IsLoopback(addr),
		UsersOnly: n.daemon.s.Secure}
}

// encrypts reports whether a front end that listens on addr uses TLS.
func (s *serveSettings) encrypts(addr string) bool {
	if addr == "off" {
		return false
	}
	return s.Secure || (s.isMember && !netquic.IsLoopback(addr))
}

// frontEndTLS returns the TLS configuration of a front end. Without users, a client needs the front
// end's shared secret (its password or token) if there is one, and otherwise a certificate. With
// --secure, the handshake requires no certificate, so that the front end can explain a refusal.
func (n *servedNode) frontEndTLS(protocol, secret string) *tls.Config {
	return n.identity.TLSConfig(protocol, n.guard, secret == "" && !n.daemon.s.Secure)
}

func (n *servedNode) startFrontEnds() {
	if n.http != nil {
		n.http.Start()
	}
	// If --as-cache has yet to be applied, the Redis and memcached front ends start only after
	// that; see ascache.go.
	if !n.awaitsCaches {
		n.startTCPFrontEnds()
	}
}

// startTCPFrontEnds may be called more than once.
func (n *servedNode) startTCPFrontEnds() {
	n.tcpStarted.Do(func() {
		for _, d := range n.tcpFrontEnds() {
			d.Start()
		}
	})
}

// drainFrontEnds waits for the requests of the front ends, but for at most half of the remaining
// time, because some clients never finish theirs.
func (n *servedNode) drainFrontEnds(ctx context.Context, log *slog.Logger) {
	ctx, cancel := cli.HalfDeadline(ctx)
	defer cancel()

	n.tcpStarted.Do(func() {}) // those that still wait for their caches must not start now
	var all sync.WaitGroup
	drain := func(protocol string, shutdown func(ctx context.Context) error) {
		all.Go(func() {
			if err := shutdown(ctx); err != nil {
				log.Warn("aborted requests that did not finish before shutdown", "protocol",
					protocol, "error", err)
			}
		})
	}

	if n.http != nil {
		drain("HTTP", n.http.Shutdown)
	}
	for protocol, d := range n.tcpFrontEnds() {
		drain(protocol, d.Shutdown)
	}
	all.Wait()
}

func (n *servedNode) closeFrontEnds() error {
	var errs []error
	if n.http != nil {
		errs = append(errs, n.http.Close())
	}
	for _, d := range n.tcpFrontEnds() {
		errs = append(errs, d.Close())
	}
	n.pauses.Stop()
	return errors.Join(errs...)
}
