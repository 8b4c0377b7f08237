package sim

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file changes the membership of a simulated cluster, and checks the moves of partitions that
// follow. The topology is stored in a Paxos register (package register), whose acceptors are called
// voters. Env.Known is the latest value of that register that a node knows. A spare is a node that
// is not a member, but may join. Labels such as E1 in the messages name a guarantee of
// cmd/kvprove/guarantees.md.

// ChangeMembers proposes change at n and runs the simulation until it is committed or rejected.
func (s *Cluster) ChangeMembers(n *Node, change ring.Change) error {
	done := false
	var failed error
	n.Do(func(c *Core) {
		c.Topology.Manager.ChangeMembers(change, c.Env.Now.Since+10*time.Second,
			func(_, _ *ring.Topology, err error) {
				done = true
				failed = err
			})
	})
	for end := s.Net.Now() + 20*time.Second; !done && s.Net.Now() < end; {
		s.RunFor(time.Millisecond)
	}
	if !done {
		return ErrNoResponse
	}
	return failed
}

// AddSpare adds a node with an empty disk that is not yet a member.
func (s *Cluster) AddSpare(name string) *Node {
	n := &Node{Cluster: s, ID: ring.NodeID(name), Name: name, Disk: s.NewDisk(), spare: true}
	s.Nodes = append(s.Nodes, n)
	s.ByID[n.ID] = n
	return n
}

// IsSpare reports whether n is outside the cluster.
func (n *Node) IsSpare() bool { return n.spare }

// Leave stops a node that is no longer a member. It gets an empty disk, so that it can join again.
func (n *Node) Leave() {
	n.Cluster.Counters["nodes left"]++
	n.Crash()
	n.formerDisk = n.Disk
	n.Disk = n.Cluster.NewDisk()
	n.spare = true
	n.Lost = false
}

// AnyMember returns a random member, which may be down.
func (s *Cluster) AnyMember() *Node {
	var all []*Node
	for _, n := range s.Nodes {
		if !n.IsSpare() {
			all = append(all, n)
		}
	}
	return all[s.Rand.IntN(len(all))]
}

// Join adds n to the cluster through the member at, and starts n.
func (s *Cluster) Join(n, at *Node) error {
	if err := s.ChangeMembers(at, n.Joining()); err != nil {
		return err
	}
	n.Joined(at.Core.Env.Known)
	return nil
}

// Joining returns the membership change that adds n to the cluster.
func (n *Node) Joining() ring.Change {
	return ring.Change{Do: ring.Join, Node: n.ID, Addr: n.Name + ":1",
		Disk: n.Disk.Number, Empty: true, Level: ring.Features}
}

// Joined starts n as a member, with the topology that has admitted it.
func (n *Node) Joined(v register.Value) {
	if n.Up { // the node was proposed both as a new member and as a replacement
		return
	}
	n.spare = false
	n.joinTopology = v
	n.Start()
}

// Settle runs the simulation until no partition is moving, and returns how long that took.
func (s *Cluster) Settle(limit time.Duration) (time.Duration, error) {
	began := s.Net.Now()
	for s.Net.Now() < began+limit {
		s.RunFor(50 * time.Millisecond)
		isMoving := false
		var last uint64
		for _, n := range s.Nodes {
			if n.Up {
				last = max(last, n.Core.Env.Known.Version)
			}
		}

		for _, n := range s.Nodes {
			if !n.Up {
				continue
			}
			isMoving = isMoving || (n.Core.Env.Place.IsMoving() ||
				n.Core.Env.Known.Version != last ||
				topology.Inspect(n.Core.Topology).IsStepping ||
				topology.Inspect(n.Core.Topology).WaitFor != "")
			for _, m := range n.Core.Env.Place.Members {
				isMoving = isMoving || m.State == ring.Joining || m.State == ring.Leaving
			}
		}

		if !isMoving {
			return s.Net.Now() - began, nil
		}
	}

	n := s.ByID[s.AnyUp().Core.Topology.Rebalancer.Coordinator()]
	return 0, fmt.Errorf("partitions still move after %v: %s",
		limit, topology.Inspect(n.Core.Topology).WaitFor)
}

// AnyUp returns the first running node.
func (s *Cluster) AnyUp() *Node {
	return s.Nodes[slices.IndexFunc(s.Nodes, func(n *Node) bool { return n.Up })]
}

// drawChange proposes a random membership change at a random member.
func (s *Cluster) drawChange() {
	at := s.AnyMember()
	n := s.AnyMember()
	if !at.Up || at.Paused {
		return
	}

	change := ring.Change{Node: n.ID}
	var spares []*Node
	for _, o := range s.Nodes {
		if o.IsSpare() && !o.isJoining {
			spares = append(spares, o)
		}
	}

	k := s.Rand.IntN(25)
	if k >= 20 {
		s.declareDead(n, at, spares)
		return
	}
	if len(spares) > 0 && k < 9 {
		s.JoinSoon(spares[s.Rand.IntN(len(spares))])
		return
	}

	switch {
	case k < 11:
		change.Do = ring.Drain
	case k < 13:
		change.Do = ring.Remove
	case k < 15:
		change.Do = ring.Set
		change.Weight = 1 + s.Rand.IntN(3)
	case k < 17:
		change.Do = ring.Replicas
		change.Replicas = 1 + s.Rand.IntN(5)
	case k < 18:
		change.Do = ring.Pause
	case k < 19:
		change.Do = ring.Resume
	default:
		change.Do = ring.Abort
	}

	at.Do(func(c *Core) {
		c.Topology.Manager.ChangeMembers(change, c.Env.Now.Since+3*time.Second,
			func(_, _ *ring.Topology, err error) { s.changed(change, err) })
	})
}

// declareDead crashes n and proposes to remove it as dead, or to replace it with a spare. The node
// may later restart with its old disk. It does nothing if the loss of n could destroy acknowledged
// data, which no guarantee covers.
func (s *Cluster) declareDead(n, at *Node, spares []*Node) {
	if n == at || !n.Up || s.AnyWiped() || !s.allUp() || !s.toleratesDiskLoss() {
		return
	}

	s.Counters["nodes given up"]++
	n.Wiped = true
	n.wipedAt = s.Net.Now()
	n.Lost = true
	n.Crash()

	change := ring.Change{Do: ring.Remove, Node: n.ID, Dead: true}
	if len(spares) > 0 && s.Rand.IntN(2) == 0 {
		change = spares[0].Joining()
		change.Do = ring.Replace
		change.By = spares[0].ID
		change.Node = n.ID
		change.Dead = true
	}

	s.RetryChange(change)
	if s.Rand.IntN(2) == 0 {
		s.Net.After(time.Duration(s.Rand.IntN(20000))*time.Millisecond, func() {
			s.Counters["nodes that come back"]++
			if !n.Up && !n.spare {
				n.Start()
			}
		})
	}
}

// toleratesDiskLoss reports whether all acknowledged writes and the topology register would survive
// the loss of a disk.
func (s *Cluster) toleratesDiskLoss() bool {
	if !s.Setup.Moves {
		return true
	}
	if s.Checker.hasSingleCopyHint() {
		return false
	}

	for _, n := range s.Nodes {
		if !n.Up {
			continue
		}

		// At version 1, the bootstrap of the topology register is not complete.
		c := n.Core
		if c.Env.Known.Version == 1 || len(c.Env.Known.Voters) < 3 || c.Env.Place.IsMoving() ||
			s.Setup.WriteLevel == ring.One {
			return false
		}

		// A node that is about to become the only voter must not lose its disk.
		votes, err := replica.LoadVotes(n.Disk, n.Disk.Number)
		if err != nil || topology.Inspect(c.Topology).IsProposing {
			return false
		}
		if votes.Accepted.Round > 0 && len(votes.Value.Voters) < 3 {
			return false
		}

		for part := range ring.Partition(ring.Partitions) {
			if len(c.Env.Place.Owners(part)) < 3 {
				return false
			}
			if s.Setup.CAS && c.Env.Place.Owns(n.ID, part) && !n.Replica.CanVote(part) {
				return false
			}
		}
	}

	return true
}

// hasSingleCopyHint reports whether a write that was acknowledged at a replication factor of 1
// still exists only on its fallback replica. Raising the factor copies the data of the owners, not
// hints.
func (k *Checker) hasSingleCopyHint() bool {
	for key, writes := range k.writes {
		part := ring.PartitionOf([]byte(key))
		for _, x := range writes {
			if !x.Acked || len(x.hintTargets) == 0 || len(x.place.Owners(part)) > 1 {
				continue
			}
			copies := 0
			for _, n := range k.sim.Nodes {
				if n.Disk.Durable.Object(part, []byte(key)).Clock.Covers(x.dot) {
					copies++
				}
			}
			if copies == 1 {
				return true
			}
		}
	}

	return false
}

// RetryChange proposes change until it is committed or rejected. It is meant for the removal or
// replacement of a node that was declared dead. After a rejection, that node is restarted as a
// member, and after a replacement, the new node is started.
func (s *Cluster) RetryChange(change ring.Change) {
	at := s.AnyMember()
	again := func() { s.Net.After(500*time.Millisecond, func() { s.RetryChange(change) }) }
	if !at.Up || at.Paused || at.Lost {
		again()
		return
	}

	responded := false
	at.Do(func(c *Core) {
		c.Topology.Manager.ChangeMembers(change, c.Env.Now.Since+3*time.Second,
			func(_, after *ring.Topology, err error) {
				responded = true
				s.changed(change, err)
				_, joined := c.Env.Place.Member(change.By)
				old, isMember := c.Env.Place.Member(change.Node)
				if joined && (!isMember || old.State == ring.Lost) {
					err = nil // an earlier attempt succeeded, but its response was lost
				}

				_, isRefused := errors.AsType[*ring.ChangeError](err)
				switch {
				case isRefused && after == nil:
					// Rejected locally because others are down. An earlier attempt may have
					// succeeded.
					again()
				case isRefused:
					s.Counters["changes refused"]++
					n := s.ByID[change.Node]
					n.Lost = false
					if !n.Up && !n.spare {
						s.Net.After(0, n.Start)
					}
				case err != nil:
					again()
				case change.By != "":
					known := c.Env.Known
					s.Net.After(time.Millisecond, func() { s.ByID[change.By].Joined(known) })
				}
			})
	})
	s.onCrashBeforeResponse(at, &responded, again)
}

// changed counts the outcome of a proposed change.
func (s *Cluster) changed(change ring.Change, err error) {
	s.Counters["changes asked for"]++
	if err == nil {
		s.Counters["changes: "+string(change.Do)]++
	}
}

// JoinSoon asks random members to add n until one of them succeeds.
func (s *Cluster) JoinSoon(n *Node) {
	n.isJoining = true
	at := s.AnyMember()
	again := func() { s.Net.After(500*time.Millisecond, func() { s.JoinSoon(n) }) }
	if !at.Up || at.Paused {
		again()
		return
	}

	responded := false
	at.Do(func(c *Core) {
		c.Topology.Manager.ChangeMembers(n.Joining(), c.Env.Now.Since+3*time.Second,
			func(_, _ *ring.Topology, err error) {
				responded = true
				s.changed(n.Joining(), err)
				if err != nil {
					again()
					return
				}
				known := c.Env.Known
				s.Net.After(time.Millisecond, func() {
					n.isJoining = false
					n.Joined(known)
				})
			})
	})
	s.onCrashBeforeResponse(at, &responded, again)
}

// onCrashBeforeResponse polls a request to a node, and calls the given function if the node stops
// before *responded is set.
func (s *Cluster) onCrashBeforeResponse(at *Node, responded *bool, do func()) {
	var look func()
	process := at.Process
	look = func() {
		switch {
		case *responded: // the polling ends
		case at.Process != process:
			do()
		default:
			s.Net.After(5*time.Second, look)
		}
	}
	look()
}

// Unsettled describes a topology change that is in progress or pending. If there is none, it
// updates s.Place and returns "". It also resumes paused moves and drives a pending recovery, so
// that a caller that polls it makes progress. E1 requires that the nodes converge on one topology,
// and E5 that the moves end with the data only on its replicas.
func (s *Cluster) Unsettled() string {
	if !s.Setup.Moves {
		return ""
	}
	// loseMajority (recovery.go) destroys a majority of the voters at its first call. Later calls
	// drive the recovery, and return true once it is complete.
	if s.Setup.Recovers && !s.loseMajority() {
		return "E5: the cluster is not recovered"
	}

	var last *Core
	for _, n := range s.Nodes {
		if n.Up && (last == nil || n.Core.Env.Known.Version > last.Env.Known.Version) {
			last = n.Core
		}
	}

	t := last.Env.Topology
	if t.Paused {
		s.ByID[last.Env.Self].Do(func(c *Core) {
			c.Topology.Manager.ChangeMembers(ring.Change{Do: ring.Resume},
				c.Env.Now.Since+3*time.Second, func(*ring.Topology, *ring.Topology, error) {})
		})
		return "E5: moves are paused"
	}

	for _, n := range s.Nodes {
		if n.isJoining {
			return fmt.Sprintf("E5: %s still asks to join", n.ID)
		}
		if n.Up && topology.Inspect(n.Core.Topology).IsBootstrapping {
			return fmt.Sprintf("E5: %s has not completed the bootstrap", n.ID)
		}
		if n.Up && n.Core.Env.Known.Version != last.Env.Known.Version {
			return fmt.Sprintf("E1: %s is at version %d, want %d",
				n.ID, n.Core.Env.Known.Version, last.Env.Known.Version)
		}
	}

	coordinator := s.ByID[last.Topology.Rebalancer.Coordinator()].Core
	if topology.Inspect(coordinator.Topology).IsStepping ||
		topology.Inspect(coordinator.Topology).WaitFor != "" ||
		last.Env.Place.IsMoving() {
		return "E5: " + topology.Inspect(coordinator.Topology).WaitFor
	}

	s.Place = last.Env.Place
	for _, n := range s.Nodes {
		s.Counters["pairs ingested"] += int64(n.Disk.Ingested)
		n.Disk.Ingested = 0
	}
	return ""
}

// checkDurableQuorum checks E2: an acknowledged write is durable on a quorum according to the
// placement that its coordinator used or that a running node uses.
func (k *Checker) checkDurableQuorum(key string, op *wire.Op, x *issuedWrite) {
	part := ring.PartitionOf([]byte(key))
	var holds []ring.Held
	for _, n := range k.sim.Nodes {
		// A disk that is gone cannot be inspected, so it counts as if it had the write.
		isDestroyed := n.Lost && k.sim.Setup.Recovers
		isWipedSince := n.Wiped && n.wipedAt > x.made
		mayHaveHad := isDestroyed || isWipedSince
		has := func(d *simdisk.Disk) bool {
			return d != nil && d.Durable.Object(part, []byte(key)).Clock.Covers(x.dot)
		}
		if !mayHaveHad && !has(n.Disk) && !has(n.formerDisk) {
			continue
		}
		holds = append(holds, ring.Held{Node: n.ID, Owner: n.ID})
	}

	if op.Sloppy && len(holds) > 0 {
		return // a sloppy quorum may consist of fallback replicas
	}

	// The placement may have changed while the response was in flight. x.place is the coordinator's
	// placement when it made the write. If x.replier is set, it is the shard of the coordinator
	// that has responded directly. That shard still has the placement under which it counted the
	// quorum, which may be neither x.place nor the latest one.
	places := []*ring.Placement{x.place}
	if x.replier != nil {
		places[0] = x.replier.Place
	}

	for _, n := range k.sim.Nodes {
		if n.Up {
			places = append(places, n.Core.Env.Place)
		}
	}

	for _, place := range places {
		if _, enough := place.IsQuorum(part, op.Level, holds); enough {
			return
		}
	}
	k.sim.Failf("E2: %v of %s is durable on %v only", x.dot, key, holds)
}
