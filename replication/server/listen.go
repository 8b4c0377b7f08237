package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/cluster"
)

// The transport detects this optional interface at run time, so a mismatch would go unnoticed.
var _ netquic.HostWatcher = (*cluster.Cluster)(nil)

// openTransport binds the node's port, waiting briefly if it is in use, and creates the node.
func (s *settings) openTransport(ctx context.Context, db *lsm.DB) (n *servedNode, err error) {
	if s.inCluster() {
		n, err = s.openMember(ctx, db)
	} else { // unlike a member, it does not wait for its host name to resolve
		err = RetryInUse(ctx, func() (err error) {
			n, err = s.openStandalone(db)
			return err
		})
	}
	if err == nil {
		n.warnOfSmallBuffer(s.Logger)
	}
	return n, err
}

// awaitHostName waits until the host in addr resolves. When containers start together, the DNS
// record can appear later than the process.
func awaitHostName(ctx context.Context, addr string, log *slog.Logger) error {
	host, _, _ := net.SplitHostPort(addr)
	if host == "" {
		return nil
	}

	const pause, reminder = 200 * time.Millisecond, time.Minute
	var loggedAt time.Time
	for {
		_, err := net.DefaultResolver.LookupIPAddr(ctx, host)
		if _, unknown := errors.AsType[*net.DNSError](err); !unknown {
			return nil
		}
		if ctx.Err() == nil && time.Since(loggedAt) > reminder {
			loggedAt = time.Now()
			log.Warn("waiting for a host name to resolve", "address", addr, "error", err)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("stopped while waiting for %s to resolve: %w", addr, ctx.Err())
		case <-time.After(pause):
		}
	}
}

// warnOfSmallBuffer logs a warning if the operating system limits the size of the socket buffers.
func (n *servedNode) warnOfSmallBuffer(log *slog.Logger) {
	if size := n.server.Buffer(); size > 0 && size < netquic.BufferWanted {
		log.Warn("UDP socket buffers are small, so bursts of packets may be dropped; raise "+
			"net.core.rmem_max and net.core.wmem_max with sysctl", "bytes", size, "wanted",
			netquic.BufferWanted)
	}
}
