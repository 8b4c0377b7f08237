package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// clusterView is what can be seen of a cluster from outside at one moment.
type clusterView struct {
	ring       *replication.Ring // as the node that was reached sees it
	members    *wire.ClusterMembers
	membersErr error                              // why members is nil; nil for a fixed list
	nodes      map[replication.NodeID]*nodeStatus // of those that have answered
	errs       map[replication.NodeID]error       // why others have not
	clocks     map[replication.NodeID]clockReading
	probes     map[replication.NodeID]error // the result of a quorum read through each node
	now        time.Time
}

// health returns what a node reports about itself. It is nil if the node has not answered, or runs
// a version that does not report it.
func (v *clusterView) health(id replication.NodeID) *replication.NodeHealth {
	if s := v.nodes[id]; s != nil {
		return s.Health
	}
	return nil
}

// probeKey is read, and never written, to see whether a node can coordinate a request.
const probeKey = "kvd-health-probe"

// viewCluster queries all nodes of a cluster concurrently. Silent nodes take half of the time.
func (p *program) viewCluster(ctx context.Context, n *reachedNode,
	c *replication.ClusterClient) (*clusterView, error) {
	r, err := n.client().Ring(ctx)
	if err != nil {
		return nil, err
	}
	v := &clusterView{ring: &r}
	statusCtx, cancel := half(ctx)
	defer cancel()
	var members sync.WaitGroup
	members.Go(func() {
		switch m, err := c.Members(statusCtx, nil, false); {
		case err == nil:
			v.members = &m
		case !errors.Is(err, client.ErrFixedMembers):
			v.membersErr = err
		}
	})
	conns := p.queryNodes(statusCtx, v, n)
	defer closeOthers(conns, n)
	members.Wait()
	if v.now = time.Now(); len(v.quorumTroubles()) == 0 { // else the reads would only time out
		probeCtx, cancel := half(ctx)
		defer cancel()
		v.probes = probeNodes(probeCtx, conns)
	}
	return v, nil
}

// queryNodes fills a view with the status of each member of its ring, and returns the connections
// to those that have answered. It reuses the connection to n, which may be nil.
func (p *program) queryNodes(ctx context.Context, v *clusterView,
	n *reachedNode) map[replication.NodeID]*netquic.Client {
	v.nodes, v.errs = map[replication.NodeID]*nodeStatus{}, map[replication.NodeID]error{}
	v.clocks = map[replication.NodeID]clockReading{}
	conns := map[replication.NodeID]*netquic.Client{}
	var mu sync.Mutex
	var all sync.WaitGroup
	for _, m := range v.ring.Members {
		if m.Addr == "" { // a dead member whose address has gone to its successor
			continue
		}
		all.Go(func() {
			var conn *netquic.Client
			var s nodeStatus
			var err error
			if n != nil && m.ID == v.ring.Self {
				conn = n.conn
			} else {
				conn, err = p.dialOne(ctx, m.Addr)
			}
			sent := time.Now()
			if err == nil {
				s, err = statusOf(ctx, replication.NewClient(conn, nil))
			}
			clock := readClock(s.Time, sent, time.Now())
			if err == nil {
				err = checkResponder(&s, m.ID, v.ring)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				v.errs[m.ID] = err
				closeOthers(map[replication.NodeID]*netquic.Client{m.ID: conn}, n)
				return
			}
			v.nodes[m.ID], conns[m.ID] = &s, conn
			if !s.Time.IsZero() {
				v.clocks[m.ID] = clock
			}
		})
	}
	all.Wait()
	return conns
}

// checkResponder fails if the node that answered at a member's address is not that member of the
// cluster that r describes. What r does not state is not compared.
func checkResponder(s *nodeStatus, id replication.NodeID, r *wire.Ring) error {
	switch {
	case s.Cluster == nil:
		return errors.New("a standalone node responds at its address")
	case s.Cluster.Self != id:
		return fmt.Errorf("%s responds at its address", s.Cluster.Self)
	case r.Cluster != "" && s.Cluster.Cluster != r.Cluster:
		return errors.New("a node of another cluster responds at its address")
	case r.Generation != nil && s.Cluster.Generation != nil &&
		*s.Cluster.Generation != *r.Generation:
		return errors.New("the node at its address did not take part in the same forced recovery")
	}
	return nil
}

// closeOthers closes all connections but that of n, which may be nil.
func closeOthers(conns map[replication.NodeID]*netquic.Client, n *reachedNode) {
	for _, conn := range conns {
		if conn != nil && (n == nil || conn != n.conn) {
			_ = conn.Close() // nothing was written through it
		}
	}
}

// probeNodes has each node coordinate a quorum read. That finds a node that refuses requests for a
// reason that its status does not show.
func probeNodes(ctx context.Context,
	conns map[replication.NodeID]*netquic.Client) map[replication.NodeID]error {
	results := map[replication.NodeID]error{}
	var mu sync.Mutex
	var all sync.WaitGroup
	for id, conn := range conns {
		all.Go(func() {
			_, err := replication.NewClient(conn, nil).Get(ctx, []byte(probeKey), nil)
			if errors.Is(err, lsm.ErrNotFound) {
				err = nil
			}
			mu.Lock()
			defer mu.Unlock()
			results[id] = err
		})
	}
	all.Wait()
	return results
}

// heardCluster is what a node knows of its cluster without asking the others: those that it hears
// are taken to be well.
func heardCluster(own *nodeStatus, m *wire.ClusterMembers, now time.Time) *clusterView {
	v := &clusterView{ring: own.Cluster, members: m, now: now,
		nodes: map[replication.NodeID]*nodeStatus{own.Cluster.Self: own}}
	for _, x := range own.Cluster.Members {
		if x.State != "down" && x.ID != own.Cluster.Self {
			heard := new(nodeStatus)
			heard.Engine.State = "healthy"
			v.nodes[x.ID] = heard
		}
	}
	return v
}
