package daemon

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"kvd/cmd/internal/release"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/page"
	"kvd/cmd/kvd/internal/status"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// monitor collects the status of the node for the admin port. The metrics, the readiness probe and
// the web page all render a status.Node from servedNode.status.
type monitor struct {
	// node is nil until the database is open. A conversion to a cluster replaces it.
	node    atomic.Pointer[servedNode]
	history page.History
	synced  syncGate
	notices atomic.Pointer[[]status.Notice] // as of the last call of logNotices
	// members is the client of pageStatus, which is never called concurrently.
	members *client.ClusterClient
}

// status returns the status of the node. The receiver is nil while the database is being opened.
func (n *servedNode) status() (s status.Node) {
	if n == nil {
		s.Version = release.Version()
		s.Local.Phase = status.Opening
		return s
	}

	s.Status = n.node.Status()
	s.Transport, _ = s.Status.Transport.(netquic.Metrics) // the server always reports this type
	s.Exposure, _ = s.Status.Exposure.(*status.Exposure)
	s.Resources, _ = s.Status.Resources.(*status.Resources)
	s.Backup = new(n.backups.Snapshot())
	s.Local = status.Local{Phase: status.Phase(n.phase.Load()), Address: n.addr,
		Requests: n.node.Metrics()}
	s.Local.MemtableLimit = n.memtableLimit
	if n.cluster != nil {
		s.Local.Counts = n.cluster.Counts()
		s.Local.Peers = n.peerMetrics()
	}
	return s
}

// pageStatus returns the status with the additions that only the web page needs.
func (m *monitor) pageStatus(ctx context.Context) status.Node {
	n := m.node.Load()
	s := n.status()
	switch {
	case n == nil || s.Draining:
		// A node that is opening or shutting down is not queried for more.
	case n.cluster == nil:
		s.Local.StandaloneKeys = n.node.EstimateKeys()
	default:
		s.Cluster = new(n.cluster.Ring()) // with the owners of the partitions

		if m.members == nil { // a member is never replaced, so its client stays valid
			m.members = n.client()
		}
		if members, err := m.members.Members(ctx, nil, false); err == nil {
			s.Local.Members = &members
		}
	}
	return s
}

// sample adds the request counts of the open node to the history, and logs new notices, until ctx
// is canceled.
func (m *monitor) sample(ctx context.Context, log *slog.Logger) {
	for ok := true; ok; ok = cli.Sleep(ctx, page.Tick) {
		m.logNotices(log)
		m.history.Add(time.Now(), countsOf(m.node.Load().node))
	}
}

// countsOf returns the counts and latencies of data requests. The latencies exclude scans, whose
// duration depends on their length.
func countsOf(n *node.Node) (c page.Counts) {
	for _, op := range n.Metrics().Ops {
		switch op.Kind {
		case wire.KindScan, wire.KindPage, wire.KindGet, wire.KindPut, wire.KindDelete,
			wire.KindApply, wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange,
			wire.KindTransact:
			c.Requests += op.OK + op.Failed
			c.Failed += op.Failed
		}
	}
	c.Times = n.RequestTimes(wire.KindGet, wire.KindPut, wire.KindDelete, wire.KindApply,
		wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange, wire.KindTransact)
	return c
}
