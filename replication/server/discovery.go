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
	"strings"
	"time"

	"kvd/lsm/shellword"
	"kvd/replication/cluster"
	"kvd/replication/internal/member/topology"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file lets nodes that have the same settings, except for their IDs, find their cluster or
// create it. It is the only way to bootstrap a cluster of several nodes, and has two settings:
//
//   - Config.Cluster is "the list": the IDs and addresses of the initial members of a new cluster.
//     Its first entry is "the first node".
//   - Config.Join may have seeds, which are further addresses at which running members may be
//     found.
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
// It has the highest feature level that all of them allow, and the disks on which they have
// confirmed, so that any later disk is known to replace a lost one. The bootstrap is incomplete
// until they have agreed on version 2.
//
// A caller is a member of a running cluster that connects to this node as its peer, which shows
// that the cluster exists. If it calls only after the bootstrap, the new cluster stops serving; see
// dispute.go in package cluster. discoverypoll.go has the sessions and the poll, and member.go has
// the rest of the startup (memberStartup).

const (
	firstPollPause = 20 * time.Millisecond
	lastPollPause  = time.Second
	// firstPollWarning is how long an ordinary start may take before the wait is logged.
	firstPollWarning = 5 * time.Second
)

// callerWait is how long a node listens for members that are in neither setting before it confirms.
// It exceeds the pause between two attempts of a node to reach a member, in which a second cluster
// would deny the keys of one that is running. Each node must wait, because the members may know or
// reach only one of them. Tests shorten it.
var callerWait = defaultCallerWait

const defaultCallerWait = 4 * time.Second

// splitInitial copies the member list to s.initial. Without Join, the list also stays in s.Cluster,
// where it overrides the recorded addresses of the members at every start. With Join, a node finds
// members that have moved through the seeds instead; see relocate.go.
func (s *settings) splitInitial() {
	s.initial = s.Cluster
	if s.Join != "" {
		s.Cluster = ""
		s.applyListEntry()
	}
}

// checkInitial validates the settings of a node that has a member list.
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

	if _, err := parseMembers(s.initial); err != nil {
		return err
	}
	_, err := s.placement()
	if err != nil {
		return &ConfigError{Err: err}
	}

	// The bucket rules in the settings apply only to a new cluster. A node that restarts uses those
	// of its stored topology.
	if !hasDatabase(s.Dir) {
		_, err = ring.CheckRules(s.Buckets)
	}
	return err
}

// newTopology returns the first topology of a new cluster of the listed nodes, with the addresses,
// zones, weights and disks that they have reported. Its ID is random, so that members and clients
// of an earlier cluster with the same settings do not mistake it for their own.
func (s *settings) newTopology(listed []ring.Member,
	empty map[ring.NodeID]emptyNode) (*ring.Topology, error) {
	var members []ring.Member
	level := uint64(ring.Features)
	for _, m := range listed {
		n := empty[m.ID]
		level = min(level, n.Level)
		members = append(members, ring.Member{ID: m.ID, Addr: cmp.Or(n.Addr, m.Addr),
			ClientAddr: n.ClientAddr, Zone: n.Zone, Weight: n.Weight, Disk: n.Disk})
	}
	return firstTopology(members, cmp.Or(s.Replicas, defaultReplicas), ring.WithAtomic(s.Buckets),
		rand.Uint64(), level)
}

func firstTopology(members []ring.Member, replicas int, buckets string,
	clusterID, level uint64) (*ring.Topology, error) {
	if !ring.HasNewFeatures(level) { // a node of version 1.2 derives this topology without disks
		for i := range members {
			members[i].Disk = 0
		}
	}
	place, err := firstPlacement(members, replicas)
	if err != nil {
		return nil, err
	}
	t := ring.Bootstrap(place, clusterID, buckets)
	t.Replicas = replicas
	t.Level = max(t.Level, level)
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
			Zone: x.Zone, Weight: x.Weight, Disk: x.Disk})
	}
	return firstTopology(members, m.Replicas, m.Buckets, clusterID, r.Level)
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
//
// Both are nil if the node resumes a bootstrap that an earlier version has begun. That version has
// stored no topology, but has derived it, with the cluster ID, from the list at every start.
func (c *memberStartup) discover(ctx context.Context, isFirstStart bool) error {
	c.s.applyListEntry()
	listed, _ := parseMembers(c.s.initial) // validated by Config.Check
	// A node that has run on this directory may have stored writes, so it cannot confirm.
	if !c.isEmpty {
		for _, addr := range c.others(listed) {
			c.seeds = append(c.seeds, addr)
		}
		if cluster.HasMemberList(c.db) {
			c.seeds = nil
		}
		return nil
	}

	c.log.Info("this node has no data; looking for its cluster", "cluster", c.s.initial, "join",
		c.s.Join)
	for {
		addr, empty, err := c.awaitCluster(ctx, listed, isFirstStart)
		if err != nil {
			return err
		}
		if addr == "" {
			c.log.Info("all nodes have confirmed that they have no data; bootstrapping a cluster",
				"nodes", len(empty))
			c.seeds = nil
			c.first, err = c.s.newTopology(listed, empty)
			return err
		}
		err = c.enterThrough(ctx, addr)
		if _, isPermanent := errors.AsType[*ConfigError](err); err == nil || isPermanent {
			return err
		}

		c.log.Warn("cannot fetch the topology from a member; retrying", "address", addr, "error",
			err)
		select {
		case <-ctx.Done():
			return stoppedWaiting(ctx)
		case <-time.After(lastPollPause):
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
	if at < 0 && c.s.Join == "" { // it may have been removed, and must not return by itself
		return &ConfigError{fmt.Errorf("%s is not a member of the cluster at %s", c.s.ID, addr),
			"to join that cluster, add --join " + shellword.Quote(addr)}
	}

	// The bootstrap is complete once the version of the topology exceeds 1. Until then, an initial
	// member reconstructs the first topology. In every other case the node joins.
	if m.Version > 1 || at < 0 {
		c.log.Info("found a running cluster; joining it", "address", addr, "cluster", r.Cluster)
		// The member that has responded may be leaving, and the listed ones may have left.
		c.seeds = append([]string{addr}, c.seeds...)
		for _, x := range m.Members {
			if string(x.ID) != c.s.ID && x.State != "lost" && !slices.Contains(c.seeds, x.Addr) {
				c.seeds = append(c.seeds, x.Addr)
			}
		}
		if at < 0 {
			return nil
		}
		return c.rememberMember(addr)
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
// may bootstrap the cluster instead, it returns "" and the nodes that have confirmed that.
// isFirstStart means that no member can know this node, so that it need not wait for callers.
func (c *memberStartup) awaitCluster(ctx context.Context, listed []ring.Member,
	isFirstStart bool) (member string, empty map[ring.NodeID]emptyNode, err error) {
	session, err := c.startSession(ctx, isFirstStart)
	if err != nil {
		return "", nil, err
	}
	defer func() { err = errors.Join(err, session.end()) }()
	return c.pollUntilDecided(ctx, session, listed)
}

// pollUntilDecided is awaitCluster within a session.
func (c *memberStartup) pollUntilDecided(ctx context.Context, session *emptySession,
	listed []ring.Member) (member string, empty map[ring.NodeID]emptyNode, err error) {
	// The node needs no poll of itself, which may be unable to reach its own listed address.
	others := slices.DeleteFunc(slices.Clone(listed), func(m ring.Member) bool {
		return m.ID == session.self.ID
	})
	// Warnings repeat once a minute (joinReminder). The time of the last one is backdated, so that
	// the first comes after firstPollWarning.
	warned := time.Now().Add(firstPollWarning - joinReminder)
	var previous map[ring.NodeID]emptyNode
	callers := strings.Fields(c.former)
	for pause := firstPollPause; ; pause = min(2*pause, lastPollPause) {
		hasListened := session.hasListened()
		member, results := session.poll(ctx, others, slices.Concat(c.seeds, callers))
		if member != "" {
			return member, nil, nil
		}

		advice := discoveryAdvice
		empty, reason := confirmEmpty(append(results, pollResult{node: session.self}))
		switch {
		case c.former != "":
			reason = fmt.Errorf("the cluster of the node at %s has it as a member", c.former)
			advice = rejoinAdvice
		case reason != nil:
			// A cluster may exist, so keep polling.
		case listed[0].ID != session.self.ID:
			reason = fmt.Errorf("%s has not bootstrapped the cluster yet", listed[0].ID)
		case !maps.Equal(empty, previous):
			pause = firstPollPause // the next poll can confirm this one
		case hasListened && !session.isKnown.Load():
			// This poll has found the same sessions as the last one, and no member has called
			// meanwhile.
			return "", empty, nil
		default:
			pause = max(min(pause, time.Until(session.listensUntil)), firstPollPause)
		}

		previous = empty
		session.waiting.explain(reason, advice)
		if reason != nil && time.Since(warned) > joinReminder {
			warned = time.Now()
			c.log.Warn("waiting for the cluster", "reason", reason, "to_end_the_wait", advice)
		}

		select {
		case <-ctx.Done():
			return "", nil, stoppedWaiting(ctx)
		case addr := <-session.callers:
			if !slices.Contains(callers, addr) {
				callers = append(callers, addr)
			}
			if err := c.rememberMember(addr); err != nil {
				return "", nil, err
			}
		case <-time.After(pause):
		}
	}
}

// confirmEmpty returns the nodes of a poll by ID if every address has confirmed that its node has
// no data. Otherwise it returns the reason why a cluster may exist. A confirmation counts
// only if it comes from the node that the settings mean. Each result has:
//
//   - name, the polled address as the settings spell it;
//   - id, the node that the list expects at that address, or "" for a seed or a caller;
//   - isOwnName, which is set if name is a host name that stands for one particular node;
//   - node, what the responding node has said about itself.
func confirmEmpty(results []pollResult) (map[ring.NodeID]emptyNode, error) {
	empty := map[ring.NodeID]emptyNode{}
	var silent []string
	for _, r := range results {
		other, isKnown := empty[r.node.ID]
		switch {
		case r.err != nil:
			silent = append(silent, fmt.Sprintf("%s (%v)",
				strings.TrimPrefix(string(r.id)+" at "+r.name, " at "), r.err))
			continue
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

	if silent != nil {
		return nil, fmt.Errorf("no confirmation from %s", strings.Join(silent, ", "))
	}
	return empty, nil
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
