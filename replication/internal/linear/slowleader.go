package linear

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The members judge whether one of them is slow; see package verdict. Requests then replace a slow
// leader as they do a silent one. This file covers the two cases in which no request would move the
// leadership: only the leader knows that it is slow, or a slow node has recovered and should lead
// again.

// returnDelay is how long a recovered node waits before it leads again, so that the other members
// stop considering it slow too.
const returnDelay = 3 * time.Second

// slowLeader is what a shard remembers of the verdicts.
type slowLeader struct {
	current   ring.NodeID   // the node that is slow, if any
	recovered ring.NodeID   // the node that was slow, until its partitions have returned to it
	returnAt  time.Duration // when they return
}

// followVerdict acts on a change of the slow node. Its result is the time of the next call.
func (lm *Mode) followVerdict() time.Duration {
	e := lm.env
	s := &lm.slow
	if slow := ring.NodeID(e.Slow().Node); slow != s.current {
		if s.current != "" {
			// The shards take turns, so that the new rounds do not queue ahead of requests.
			turn := returnDelay / 2 * time.Duration(e.Shard) / env.DataShards
			s.recovered = s.current
			s.returnAt = e.Now.Since + returnDelay + turn
		}
		s.current = slow
		if slow == e.Self {
			lm.moveLeaders(func(from, _ ring.NodeID) bool { return from == e.Self })
		}
	}

	switch {
	case s.recovered == "" || e.IsLost(s.recovered):
		return env.Never
	case e.Now.Since < s.returnAt:
		// It is too early to return the partitions.
	case !isHealthy(e, s.recovered):
		s.returnAt = e.Now.Since + returnDelay
	default:
		lm.moveLeaders(func(_, to ring.NodeID) bool { return to == s.recovered })
		s.recovered = ""
		return env.Never
	}
	return s.returnAt
}

func isHealthy(e *env.Env, id ring.NodeID) bool { return isUsableLeader(e, id) && !e.IsSuspect(id) }

// moveLeaders nominates the first healthy owner of each partition of the shard, which asks that
// owner to take over (failover.go). It does so only if isWanted approves the change from the
// current leader to that owner.
func (lm *Mode) moveLeaders(isWanted func(from, to ring.NodeID) bool) {
	e := lm.env
	for part := range ring.Partition(ring.Partitions) {
		if env.ShardOf(part) != e.Shard {
			continue
		}
		leader := lm.promisedLeader(part)
		best := firstHealthyOwner(e, part)
		if leader == "" || best == "" || best == leader || !isWanted(leader, best) {
			continue
		}

		if best == e.Self {
			// The actor names the leader to replace. Only its node number is compared.
			lm.nominated(part, version.MakeActor(leader.Number(), 0))
		} else {
			e.Nominate(best, part, leader)
		}
	}
}

func firstHealthyOwner(e *env.Env, part ring.Partition) ring.NodeID {
	for _, id := range e.Place.Owners(part) {
		if isHealthy(e, id) {
			return id
		}
	}
	return ""
}

// promisedLeader returns the leader of the local acceptor's round, or else the last reported one.
func (lm *Mode) promisedLeader(part ring.Partition) ring.NodeID {
	e := lm.env
	m, isKnown := e.Place.ByNumber(e.Replica.PromisedTo(part).Node())
	if isKnown && e.Place.Owns(e.Self, part) {
		return m.ID
	}
	return lm.knownLeaders[part]
}
