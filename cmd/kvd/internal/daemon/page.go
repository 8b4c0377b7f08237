package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvd/page"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// nodePage supplies the content of the node's web page.
type nodePage struct {
	*page.Page
	history page.History
	node    atomic.Pointer[collector] // nil until the database is open
	// the node that members is a client of; a conversion replaces it
	asked   *servedNode
	members *client.ClusterClient
}

func newNodePage(log *slog.Logger) *nodePage {
	p := new(nodePage)
	p.Page = page.New(page.Options{State: p.state, Key: p.key, History: &p.history, Logger: log})
	return p
}

// show attaches the open node to the page, and samples its request counts until ctx is canceled.
func (p *nodePage) show(ctx context.Context, c *collector) {
	p.node.Store(c)
	go func() {
		for {
			p.history.Add(time.Now(), countsOf(c.n.Load().node))
			if !cli.Sleep(ctx, page.Tick) {
				return
			}
		}
	}()
}

// countsOf returns the counts and latencies of data requests. The latencies exclude scans, whose
// duration depends on their length.
func countsOf(n *replication.Node) (c page.Counts) {
	for _, op := range n.Metrics().Ops {
		switch op.Kind {
		case wire.KindScan, wire.KindPage, wire.KindGet, wire.KindPut, wire.KindDelete,
			wire.KindApply, wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange:
			c.Answered += op.OK + op.Failed
			c.Failed += op.Failed
		}
	}
	c.Times = n.RequestTimes(wire.KindGet, wire.KindPut, wire.KindDelete, wire.KindApply,
		wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange)
	return c
}

func (p *nodePage) state(ctx context.Context) page.State {
	s := page.State{Version: cli.Version(), Address: "kvd"}
	c := p.node.Load()
	if c == nil {
		s.Waits = "The node is opening its database and does not serve requests yet."
		return s
	}
	n := c.n.Load()
	nodeState := n.node.Status()
	if nodeState.Draining {
		s.Waits = "The node is shutting down and waits for requests in flight to finish."
		return s
	}
	own := &status.Node{Status: nodeState, Transport: n.server.Metrics()}
	s.Address, s.Engine, s.Free = n.server.Addr().String(), own.Engine, own.DiskFreeBytes
	s.Keys = noteKeys(own.Keys)
	s.Up = time.Duration(own.UptimeSeconds * float64(time.Second))
	if b, ok := own.Status.Backup.(status.Backup); ok {
		own.Backup = &b
		s.Backup = &page.Backup{URL: b.URL, Error: b.Error}
		if b.Last != nil {
			s.Backup.Last = *b.Last
		}
		if b.Running {
			s.Backup.Done, s.Backup.Total = b.Done, b.Total
		}
	}
	if n.cluster == nil {
		s.KeyCount = new(n.node.EstimateKeys())
		s.Troubles = pageIssues(status.NodeIssues(status.StandaloneTitle, own, time.Now()))
		return s
	}
	r := n.cluster.Ring()
	own.Cluster, s.Ring, s.Name = &r, &r, string(r.Self)
	s.KeyCount = estimateClusterKeys(&r, own.Health)
	if p.asked != n {
		p.asked, p.members = n, n.client()
	}
	if m, err := p.members.Members(ctx, nil, false); err == nil {
		s.Members = &m
		if text := status.DescribeMoves(&m, status.MoveRate{}); text != "" {
			s.Moves = append(s.Moves, text)
		}
	}
	s.Troubles = pageIssues(status.ClusterFromGossip(own, s.Members, time.Now()).Issues())
	return s
}

// estimateClusterKeys extrapolates the number of keys in a cluster from the count that one node
// keeps in its Merkle trees. It returns nil if that count is incomplete.
func estimateClusterKeys(r *wire.Ring, h *replication.NodeHealth) *uint64 {
	if h != nil && (h.Starting || h.BuildingTrees || h.CatchUp.Missing > 0) {
		return nil
	}
	for _, m := range r.Members {
		if m.ID == r.Self && m.Partitions > 0 {
			return new(uint64(r.Objects) * ring.Partitions / uint64(m.Partitions))
		}
	}
	return nil
}

// noteKeys describes the hottest and the largest keys.
func noteKeys(f *replication.KeyFigures) (all []page.KeyNote) {
	const most = 3
	if f == nil {
		return nil
	}
	add := func(key []byte, why string) {
		all = append(all, page.KeyNote{Name: display.Abbreviate(key), Typed: display.Printable(key),
			Why: why})
	}
	for _, k := range f.Hot[:min(len(f.Hot), most)] {
		add(k.Key(), fmt.Sprintf("hot key: %.0f%% of requests", 100*k.Share))
	}
	for _, k := range f.Large[:min(len(f.Large), most)] {
		add(k.Key(), "large value: "+display.Bytes(int64(k.Bytes)))
	}
	return all
}

// pageIssues converts issues for the page, the most severe first.
func pageIssues(troubles []status.Issue) (all []page.Trouble) {
	for _, t := range status.NewReport(0, 0, troubles).Troubles {
		all = append(all, page.Trouble{What: t.What, Do: t.Do})
	}
	return all
}
