package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"kvd/replication/internal/member/topology"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file lets nodes that have the same settings, except for their IDs, find their cluster or
// create it. It applies if both of these settings are given:
//
//   - Config.Cluster is "the list": the IDs and addresses of the initial members of a new cluster.
//     Its first entry is "the first node".
//   - Config.Join has the seeds, which are addresses at which running members may be found.
//
// A node without data polls all addresses in both settings, and joins the cluster of any member
// that responds. Only the first node may bootstrap a new cluster, and only on evidence: every
// address must confirm that its node has no data. Silence is never evidence, so no timeout leads to
// a second cluster.
//
// The confirmations have to hold at the same moment. A node therefore confirms within a session: a
// period, identified by a random number, in which it has no topology. It ends the session before it
// fetches one. If two consecutive polls find the same sessions, no node at these addresses had a
// topology between the polls, and none can have obtained one from the others.
//
// A bootstrap begins with the first topology, which has version 1 and names the initial members.
// The bootstrap is incomplete until all of them have started and have agreed on version 2.
//
// A caller is a member of a running cluster that connects to this node as its peer, which shows
// that the cluster exists. discoverypoll.go has the sessions and the poll, and member.go has the
// rest of the startup (memberStartup).

const (
	firstPollPause = 100 * time.Millisecond
	lastPollPause  = time.Second
	// firstPollWarning is how long an ordinary start may take before the wait is logged.
	firstPollWarning = 5 * time.Second
)

// callerWait is how long the first node listens for members that are in neither setting before it
// bootstraps: 4 s (see bootstrap.go). Tests shorten it.
var callerWait = formerClusterWait

// splitInitial moves the list from s.Cluster to s.initial if s.Join is set too, so that the rest of
// the package treats the node as one that joins. The node's own entry in the list supplies defaults
// for its address, zone and weight. An invalid list is left for checkInitial to report.
func (s *settings) splitInitial() {
	if s.Cluster == "" || s.Join == "" {
		return
	}
	s.initial = s.Cluster
	s.Cluster = ""
	listed, _ := parseMembers(s.initial)
	if at := indexOfMember(listed, s.ID); at >= 0 {
		s.Advertise = cmp.Or(s.Advertise, listed[at].Addr)
		s.Zone = cmp.Or(s.Zone, listed[at].Zone)
		s.Weight = cmp.Or(s.Weight, listed[at].Weight)
	}
}

func indexOfMember(members []ring.Member, id string) int {
	return slices.IndexFunc(members, func(m ring.Member) bool { return string(m.ID) == id })
}

// checkInitial validates the settings of a node that has both Cluster and Join.
func (s *settings) checkInitial() error {
	switch {
	case s.initial == "":
		return nil
	case s.ID == "":
		return configErrorf("--id is required with --cluster: the name of this node")
	case s.Replace != "" || s.isInvited():
		return configErrorf("--cluster cannot be combined with --replace or an invitation; omit " +
			"--cluster")
	}

	listed, err := parseMembers(s.initial)
	if err != nil {
		return err
	}
	if _, err := s.newTopology(listed); err != nil {
		return &ConfigError{Err: err}
	}

	// The bucket rules in the settings apply only to a new cluster. A node that restarts uses those
	// of its stored topology.
	if !hasDatabase(s.Dir) {
		_, err = ring.CheckRules(s.Buckets)
	}
	return err
}

// newTopology returns the first topology of a new cluster. Its ID is random, so that members and
// clients of an earlier cluster with the same settings do not mistake it for their own.
func (s *settings) newTopology(members []ring.Member) (*ring.Topology, error) {
	return firstTopology(members, cmp.Or(s.Replicas, defaultReplicas), ring.WithAtomic(s.Buckets),
		rand.Uint64())
}

func firstTopology(members []ring.Member, replicas int, buckets string,
	clusterID uint64) (*ring.Topology, error) {
	place, err := ring.NewPlacement(1, members, min(replicas, len(members)))
	if err != nil {
		return nil, err
	}
	t := ring.Bootstrap(place, clusterID, buckets)
	t.Replicas = replicas
	return t, nil
}

// firstTopologyOf reconstructs the first topology of a cluster whose bootstrap is incomplete, from
// the ring and the members that one of its nodes has reported. An initial member cannot get that
// topology by a join request, because the cluster needs all initial members to process one.
func firstTopologyOf(r *wire.Ring, m *wire.ClusterMembers) (*ring.Topology, error) {
	clusterID, err := strconv.ParseUint(r.Cluster, 16, 64)
	if err != nil {
		return nil, fmt.Errorf("invalid cluster ID: %w", err)
	}
	var members []ring.Member
	for _, x := range m.Members {
		members = append(members, ring.Member{ID: x.ID, Addr: x.Addr, ClientAddr: x.ClientAddr,
			Zone: x.Zone, Weight: x.Weight})
	}
	return firstTopology(members, m.Replicas, m.Buckets, clusterID)
}

// encodeFirst returns a first topology in the form of ClusterOptions.Topology.
func encodeFirst(t *ring.Topology) []byte {
	value := topology.BootstrapValue(t)
	return value.AppendTo(nil)
}

// discover waits until a node without a stored topology has a cluster. It leaves one of two results
// for the rest of the startup:
//
//   - The node is an initial member of a new cluster. c.first is then the first topology of that
//     cluster, and c.seeds is nil.
//   - The node must ask a running cluster to add it. c.first is then nil, and c.seeds has the
//     addresses to ask.
func (c *memberStartup) discover(ctx context.Context) error {
	// A node that has run on this directory without storing a topology was started from a member
	// list alone, and has not seen the bootstrap complete. It may have stored writes, so it cannot
	// confirm that it has no data.
	if !c.isEmpty {
		return &ConfigError{
			fmt.Errorf("%s belongs to a cluster whose bootstrap is incomplete", c.s.Dir),
			"start all nodes with --cluster alone until kvd health passes, and then add --join"}
	}

	c.log.Info("this node has no data; looking for its cluster", "cluster", c.s.initial, "join",
		c.s.Join)
	for {
		addr, err := c.awaitCluster(ctx)
		if err != nil {
			return err
		}
		if c.first != nil {
			c.seeds = nil
			return nil
		}
		if err = c.enterThrough(ctx, addr); err == nil {
			return nil
		}

		c.log.Warn("cannot fetch the topology from a member; retrying", "address", addr, "error",
			err)
		if err := pauseDiscovery(ctx, lastPollPause); err != nil {
			return err
		}
	}
}

// enterThrough prepares the node to start in the cluster of the member at addr. The node's session
// must have ended.
func (c *memberStartup) enterThrough(ctx context.Context, addr string) error {
	r := c.ringAt(ctx, addr)
	if r == nil {
		return errors.New("it does not respond")
	}

	m, err := c.membersAt(ctx, addr)
	if err != nil {
		return err
	}

	at := slices.IndexFunc(m.Members, func(x wire.MemberState) bool {
		return string(x.ID) == c.s.ID
	})
	// The bootstrap is complete once the version of the topology exceeds 1. Until then, an initial
	// member reconstructs the first topology. In every other case the node joins.
	if m.Version > 1 || at < 0 {
		c.log.Info("found a running cluster; joining it", "address", addr, "cluster", r.Cluster)
		c.seeds = append([]string{addr}, c.seeds...)
		return nil
	}

	c.first, err = firstTopologyOf(r, &m)
	if err != nil {
		return err
	}

	c.log.Info("starting as an initial member of a new cluster", "cluster", r.Cluster)
	c.seeds = nil
	c.s.Advertise = cmp.Or(c.s.Advertise, m.Members[at].Addr)
	return nil
}

// awaitCluster runs one session, and returns the address of a running member. If this node
// bootstraps the cluster instead, it returns "" and stores the first topology in c.first.
func (c *memberStartup) awaitCluster(ctx context.Context) (member string, err error) {
	listed, _ := parseMembers(c.s.initial) // validated by Config.Check
	isFirst := string(listed[0].ID) == c.s.ID
	session, err := c.startSession(ctx, isFirst)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, session.end()) }()

	began := time.Now()
	// Warnings repeat once a minute (joinReminder). The time of the last one is backdated, so that
	// the first comes after firstPollWarning.
	warned := began.Add(firstPollWarning - joinReminder)
	var previous map[ring.NodeID]emptyNode
	for pause := firstPollPause; ; pause = min(2*pause, lastPollPause) {
		hasListened := time.Since(began) >= callerWait
		callers := session.callers()
		member, results := c.poll(ctx, listed, slices.Concat(c.seeds, callers))
		if member != "" {
			return member, nil
		}

		empty, reason := confirmEmpty(results)
		switch {
		case reason != nil:
			// A cluster may exist, so keep polling.
		case !isFirst:
			reason = fmt.Errorf("%s has not bootstrapped the cluster yet", listed[0].ID)
		case hasListened && maps.Equal(empty, previous) && len(session.callers()) == len(callers):
			// This poll has found the same sessions as the last one, and no member has called
			// meanwhile.
			c.log.Info("all nodes have confirmed that they have no data; bootstrapping a cluster",
				"nodes", len(empty))
			c.first, err = c.s.newTopology(initialMembers(listed, empty))
			return "", err
		}

		previous = empty
		if reason != nil && time.Since(warned) > joinReminder {
			warned = time.Now()
			c.log.Warn("waiting for the cluster: no member responds, and a new cluster is "+
				"bootstrapped only when all nodes have confirmed that they have no data", "reason",
				reason)
		}

		if err := pauseDiscovery(ctx, pause); err != nil {
			return "", err
		}
	}
}

func pauseDiscovery(ctx context.Context, pause time.Duration) error {
	select {
	case <-ctx.Done():
		return fmt.Errorf("stopped while waiting for the cluster: %w", ctx.Err())
	case <-time.After(pause):
		return nil
	}
}

// confirmEmpty returns the nodes of a poll by ID if every address has confirmed that its node has
// no data. Otherwise it returns the first reason why a cluster may exist. A confirmation counts
// only if it comes from the node that the settings mean. Each result has:
//
//   - name, the polled address as the settings spell it;
//   - id, the node that the list expects at that address, or "" for a seed or a caller;
//   - isOwnName, which is set if name is a host name that stands for one particular node;
//   - node, what the responding node has said about itself.
func confirmEmpty(results []pollResult) (map[ring.NodeID]emptyNode, error) {
	empty := map[ring.NodeID]emptyNode{}
	for _, r := range results {
		other, isKnown := empty[r.node.ID]
		switch {
		case r.err != nil:
			return nil, fmt.Errorf("%s: %w", r.name, r.err)
		case r.id != "" && r.id != r.node.ID:
			return nil, fmt.Errorf("%s is the address of %s in --cluster, but %s responds there",
				r.name, r.id, r.node.ID)
		case r.isOwnName && hasHostName(r.node.Addr) && r.node.Addr != r.name:
			return nil, fmt.Errorf("%s resolves to the node that advertises %s; the DNS record is "+
				"stale, or --join must use the advertised address", r.name, r.node.Addr)
		case isKnown && other != r.node:
			return nil, fmt.Errorf("two nodes use the ID %s", r.node.ID)
		}
		empty[r.node.ID] = r.node
	}

	return empty, nil
}

// initialMembers returns the listed nodes with the addresses, zones and weights that they report.
func initialMembers(listed []ring.Member, empty map[ring.NodeID]emptyNode) (all []ring.Member) {
	for _, m := range listed {
		n := empty[m.ID]
		all = append(all, ring.Member{ID: m.ID, Addr: cmp.Or(n.Addr, m.Addr),
			ClientAddr: n.ClientAddr, Zone: n.Zone, Weight: n.Weight})
	}
	return all
}

// mayAdmitLater reports whether a cluster with the members m may refuse the join request of node id
// only temporarily, so that the node should keep asking. There are two such cases:
//
//   - The members have never changed (epoch 1). The first change needs all initial members, and
//     some of them may not have started yet.
//   - The node was declared dead ("lost"). It can return once its replicas have been rebuilt.
func mayAdmitLater(m *wire.ClusterMembers, id ring.NodeID) bool {
	return m.Epoch == 1 || slices.ContainsFunc(m.Members, func(x wire.MemberState) bool {
		return x.ID == id && x.State == "lost"
	})
}
