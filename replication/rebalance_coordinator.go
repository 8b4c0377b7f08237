package replication

import (
	"errors"
	"slices"
	"time"

	"kvd/replication/register"
	"kvd/replication/ring"
)

// steering is the state of the rebalance coordinator, which is the first voter that is up. The
// coordinator advances partition moves. Each step is a compare-and-set of the topology, so two
// nodes that both act as coordinator only delay each other.
type steering struct {
	due        bool          // there is news to evaluate
	next       time.Duration // earliest time of the next evaluation
	nextPoll   time.Duration // latest time of the next evaluation
	inProgress bool          // a proposal is pending
	voted      uint64        // version of the last value that this voter accepted
	votedAt    time.Duration // when it did; 0 if in an earlier incarnation
	bucket     bool          // a bucketOp is querying the members
	waitFor    string        // what the first blocked move waits for, or ""
}

const (
	steerPause = 100 * time.Millisecond // between proposals
	steerPoll  = time.Second            // between evaluations without news
	steerTime  = 10 * time.Second       // timeout of a proposal
	voteKnown  = 2 * time.Second        // time in which a voter should learn the outcome
	voterLost  = 10 * time.Minute       // a voter that is down this long is replaced
)

// errMoved rejects a step that was computed from an earlier topology.
var errMoved = errors.New("the topology was changed concurrently")

// rebalanceCoordinator returns the first reachable voter that supports membership changes, or "".
func (c *Core) rebalanceCoordinator() ring.NodeID {
	for _, v := range c.known.Voters {
		if v.Node == c.self || c.reachable(v.Node) && !c.link(v.Node).older {
			return v.Node
		}
	}
	return ""
}

// nextStep returns the next time at which rebalancing needs a tick.
func (c *Core) nextStep() time.Duration {
	if c.topology == nil {
		return never
	}
	next := min(c.reports.repeat, c.steering.nextPoll)
	if c.storeNext > 0 {
		next = min(next, c.storeNext)
	}
	if c.reports.due {
		next = min(next, c.reports.next)
	}
	if c.steering.due {
		next = min(next, c.steering.next)
	}
	return next
}

func (c *Core) tickRebalance() {
	s := &c.steering
	if c.topology == nil || c.now.Since < s.next || !s.due && c.now.Since < s.nextPoll {
		return
	}
	s.due, s.next, s.nextPoll = false, c.now.Since+steerPause, c.now.Since+steerPoll
	if !c.ready || c.fence != 0 || s.inProgress || s.bucket || len(c.proposing) > 0 {
		return
	}
	if s.voted > c.known.Turn && c.now.Since > s.votedAt+voteKnown {
		// The value that this voter accepted may have been chosen, and its proposer may have
		// stopped before announcing it.
		c.steer(register.Read)
		return
	}
	if c.rebalanceCoordinator() != c.self {
		return
	}
	base := c.topology
	if closed := base.Closed(); len(closed) > 0 {
		c.openBucket(closed[0])
		return
	}
	next, why := ring.Steer(base, c.view())
	if s.waitFor = why; next != nil {
		c.take(base, next, c.known.Voters)
		return
	}
	if next := base.WithDisks(c.newDisk); next != base {
		c.take(base, next, c.known.Voters)
	} else if voters := c.wantedVoters(); voters != nil {
		c.take(base, base, voters)
	} else if len(c.known.Before) > 0 {
		c.steer(register.Read) // complete an unfinished change of the voters
	}
}

// newDisk returns the disk ID to record for a member, or 0. A disk with data never supersedes the
// recorded disk, because it is itself a disk that was replaced.
func (c *Core) newDisk(id ring.NodeID) uint64 {
	switch r := c.reports.of[id]; {
	case id == c.self && !c.isReplaced(id, c.cfg.Disk, c.startedEmpty):
		return c.cfg.Disk
	case r != nil && !r.isPast && !c.isReplaced(id, r.disk, r.flags&reportsFresh != 0):
		return r.disk
	}
	return 0
}

// take proposes next and voters, on the condition that the topology is still base.
func (c *Core) take(base, next *ring.Topology, voters []register.Voter) {
	data := next.AppendTo(nil)
	c.steer(func(v register.Value) (register.Value, error) {
		if v.Turn != base.Turn {
			return v, errMoved
		}
		v.Data, v.Voters = data, voters
		return v, nil
	})
}

// steer proposes a change, and schedules another evaluation when it ends.
func (c *Core) steer(change register.Change) {
	began := c.now.Since
	c.steering.inProgress = true
	c.propose(began+steerTime, change, func(c *Core, _ register.Value, err error) {
		c.steering.inProgress, c.steering.due = false, true
		if err == nil && c.steering.votedAt <= began {
			c.steering.voted = 0 // an earlier accepted value can no longer be chosen
		}
	})
}

// view returns this node's knowledge of the members, as input for ring.Steer.
func (c *Core) view() ring.View {
	size := c.partitionBytes()
	return ring.View{
		Alive: func(id ring.NodeID) bool {
			return id == c.self || c.reachable(id) && c.verdict(id) == Alive
		},
		Down: func(id ring.NodeID) bool { return id != c.self && c.verdict(id) == Down },
		Stored: func(id ring.NodeID) uint64 {
			if id == c.self {
				return c.stored
			}
			if r := c.reportOf(id); r != nil {
				return r.stored
			}
			return 0
		},
		KeepsHints: func(id ring.NodeID) bool {
			if id == c.self {
				return c.replica.Hints().Total() > 0
			}
			r := c.reportOf(id)
			return r == nil || r.flags&reportsHints != 0
		},
		Votes: func(id ring.NodeID) bool {
			return slices.ContainsFunc(slices.Concat(c.known.Voters, c.known.Before),
				func(v register.Voter) bool { return v.Node == id })
		},
		Covered: c.isCovered,
		Dropped: func(part ring.Partition, who ring.NodeID) bool {
			p := c.progressOf(part, who)
			return p != nil && p.dropped
		},
		Faulty: func(part ring.Partition, who ring.NodeID) ring.NodeID {
			if p := c.progressOf(part, who); p != nil && p.faulty != 0 {
				m, _ := c.place.ByNumber(p.faulty)
				return m.ID
			}
			return ""
		},
		Bytes: func(ring.Partition) int64 { return size },
	}
}

// partitionBytes estimates the size of a partition, assuming that keys are evenly distributed.
func (c *Core) partitionBytes() int64 {
	if c.cfg.DataBytes == nil {
		return 0
	}
	return c.cfg.DataBytes() / int64(max(len(c.place.Owned(c.self)), 1))
}

// wantedVoters returns the voters that the cluster should have, or nil if no change is due.
func (c *Core) wantedVoters() (voters []register.Voter) {
	var now []ring.NodeID
	for _, v := range c.known.Voters {
		now = append(now, v.Node)
	}
	view := c.view()
	downLong := func(id ring.NodeID) bool {
		l := c.links[id]
		return id != c.self &&
			(l == nil || c.verdict(id) == Down && c.now.Since > l.since+voterLost)
	}
	wanted := ring.WantedVoters(c.topology, now, view.Alive, downLong)
	for _, id := range wanted {
		at := slices.Index(now, id)
		switch r := c.reportOf(id); {
		case at >= 0 && !c.hasOther(c.known.Voters[at]):
			voters = append(voters, c.known.Voters[at])
		case id == c.self:
			voters = append(voters, c.voter())
		case r == nil:
			return nil // its disk ID is not known yet
		default:
			voters = append(voters, register.Voter{Node: id, Disk: r.disk})
		}
	}
	isNew := func(v register.Voter) bool { return !slices.Contains(c.known.Voters, v) }
	if len(voters) == len(c.known.Voters) && !slices.ContainsFunc(voters, isNew) {
		return nil
	}
	return voters
}

// hasOther reports whether a voter now runs on a disk other than the one registered to vote.
func (c *Core) hasOther(v register.Voter) bool {
	if v.Node == c.self {
		return v.Disk != c.cfg.Disk
	}
	r := c.reportOf(v.Node)
	return r != nil && r.disk != v.Disk
}
