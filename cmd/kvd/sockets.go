package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"time"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
)

// The transport would do without, unnoticed.
var _ netquic.HostWatcher = (*replication.Cluster)(nil)

// takePort opens the port as soon as it can be had, and makes the node behind it.
func (s *serveSettings) takePort(ctx context.Context, before *succession, db *lsm.DB,
	log *slog.Logger) (n *servedNode, err error) {
	if s.inCluster() {
		n, err = s.takeMember(ctx, before, db, log)
	} else { // it is told of a mistake in the name at once
		n, err = take(ctx, before, func() (*servedNode, error) { return s.listenAlone(db, log) })
	}
	if err == nil {
		n.warnOfBuffer(log)
	}
	return n, err
}

// awaitName waits until the name in an address is known: where containers are started together that
// may be later than the node.
func awaitName(ctx context.Context, addr string, log *slog.Logger) error {
	host, _, _ := net.SplitHostPort(addr)
	if host == "" {
		return nil
	}
	const pause, reminder = 200 * time.Millisecond, time.Minute
	var told time.Time
	for {
		_, err := net.DefaultResolver.LookupIPAddr(ctx, host)
		if _, unknown := errors.AsType[*net.DNSError](err); !unknown {
			return nil
		}
		if ctx.Err() == nil && time.Since(told) > reminder {
			told = time.Now()
			log.Warn("waiting for a host name to resolve", "address", addr, "error", err)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("stopped while waiting for %s to resolve: %w", addr, ctx.Err())
		case <-time.After(pause):
		}
	}
}

// warnOfBuffer tells the operator once when the system gives the node's socket too little room.
func (n *servedNode) warnOfBuffer(log *slog.Logger) {
	if size := n.server.Buffer(); size > 0 && size < netquic.BufferWanted {
		log.Warn("UDP socket buffers are small, so bursts of packets may be dropped; raise "+
			"net.core.rmem_max and net.core.wmem_max with sysctl", "bytes", size, "wanted",
			netquic.BufferWanted)
	}
}

// take serves at addr as soon as that can be had.
func (a *admin) take(ctx context.Context, before *succession, addr string) error {
	_, err := take(ctx, before, func() (*admin, error) { return a, a.listen(addr) })
	return err
}

// portAfter is where the admin of a node is found that was told no place for it: beside the port
// for clients, on this machine only.
func portAfter(addr net.Addr) string {
	_, port, _ := net.SplitHostPort(addr.String())
	n, _ := strconv.Atoi(port) // it is one that the system gave
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(min(n+1, 1<<16-1)))
}
