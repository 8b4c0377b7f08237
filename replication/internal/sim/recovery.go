package sim

import (
	"fmt"
	"slices"
	"time"

	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

// The topology is stored in a Paxos register, whose acceptors are called voters. If a majority of
// them is lost, an operator forces a recovery, which continues the topology in a new generation;
// see ring.Topology.Recover. A cluster that was never recovered has generation 0.

// Recover starts a cluster recovery at n and runs the simulation until n responds.
func (s *Cluster) Recover(n *Node, change ring.Change) (topology.RecoveryResult, error) {
	change.Do = ring.Recover
	var r topology.RecoveryResult
	err := ErrNoResponse
	n.Do(func(c *Core) {
		c.Topology.Manager.Recover(change, false, c.Env.Now.Since+9*time.Second,
			func(got topology.RecoveryResult, e error) {
				r = got
				err = e
			})
	})
	for end := s.Net.Now() + 10*time.Second; err == ErrNoResponse && s.Net.Now() < end; {
		s.RunFor(time.Millisecond)
	}
	return r, err
}

// AcceptLoss does what an operator does who accepts every loss: it asks a running node to accept
// it, or forces a recovery if the lost disks were a majority of the voters. It does nothing if no
// running node knows of a loss. A recovery needs all members that were not declared dead.
func (s *Cluster) AcceptLoss() error {
	for _, n := range s.Nodes {
		if !n.Up || n.Paused || n.Lost || n.Core.Env.Losses.Count() == 0 {
			continue
		}
		var present []register.Voter
		for _, other := range s.Nodes {
			present = append(present, register.Voter{Node: other.ID, Disk: other.Disk.Number})
		}
		if !n.Core.Env.Known.CanChange(present) {
			_, err := s.Recover(n, ring.Change{})
			return err
		}

		s.RunAtMost(10*time.Second, func() bool {
			return !n.Up || n.Core.Env.Losses == n.Core.Env.Topology.Losses
		})
		return s.ChangeMembers(n, ring.Change{Do: ring.AcceptLoss})
	}
	return nil
}

// LoseVoters crashes the given number of voters, and wipes their disks unless comeBack is set. It
// returns their IDs and the remaining nodes.
func (s *Cluster) LoseVoters(lost int, comeBack bool) (dead []ring.NodeID, left []*Node) {
	voters := s.Nodes[0].Core.Env.Known.Voters
	for _, n := range s.Nodes {
		isVoter := slices.ContainsFunc(voters, func(v register.Voter) bool {
			return v.Node == n.ID
		})
		if isVoter && len(dead) < lost {
			dead = append(dead, n.ID)
			n.Lost = true
			n.Crash()
			if !comeBack {
				n.Disk = s.NewDisk()
			}
		} else {
			left = append(left, n)
		}
	}

	return dead, left
}

// loseMajority takes the next step of a simulation with Setup.Recovers. The first step destroys up
// to three voters, a majority, with their disks. Later calls start a recovery at a random node. It
// reports whether the recovery is complete.
func (s *Cluster) loseMajority() bool {
	var dead []ring.NodeID
	var up []*Node
	for _, n := range s.Nodes {
		if n.Lost {
			dead = append(dead, n.ID)
		}
		if n.Up && !n.Paused {
			up = append(up, n)
		}
	}

	if len(up) == 0 {
		return false
	}

	at := up[s.Rand.IntN(len(up))]
	switch {
	case len(dead) > 0 && at.Core.Env.Generation() != 0:
		return true
	case len(dead) > 0:
		at.Do(func(c *Core) {
			c.Topology.Manager.Recover(ring.Change{Do: ring.Recover, Lost: dead, AcceptLoss: true},
				false, c.Env.Now.Since+3*time.Second,
				func(_ topology.RecoveryResult, err error) {
					s.Counters[fmt.Sprintf("recoveries: %v", err == nil)]++
				})
		})
	case s.allUp() && at.Core.Env.Known.Version > 1:
		s.LoseVoters(3, false)
	}

	return false
}
