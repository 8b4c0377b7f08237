package replication

import (
	"errors"
	"slices"
	"time"

	"kvd/replication/register"
	"kvd/replication/ring"
)

// The steward is the first voter of the register that is up. It has partitions move: each step is a
// change of the topology by compare-and-set, so two that take themselves for the steward do no harm
// beyond the time that they cost each other.
type steering struct {
	due        bool          // somebody has reported something
	next       time.Duration // no look before
	nextPoll   time.Duration // a look in any case
	inProgress bool          // a change is on its way
	voted      uint64        // turn of the last value that this node has accepted as a voter
	votedAt    time.Duration // when; 0: in an earlier life
	bucket     bool          // the members are asked for a bucket that changes: see bucketOp
	waitFor    string        // what the first move that waits does so for; "" if none does
}

const (
	steerPause = 100 * time.Millisecond // between two changes
	steerPoll  = time.Second            // between two looks if nobody reports anything
	steerTime  = 10 * time.Second       // for a change
	voteKnown  = 2 * time.Second        // until voters know what was chosen
	voterLost  = 10 * time.Minute       // down for so long a voter gives its vote to another
)

// errMoved refuses a step that was thought out for an earlier topology.
var errMoved = errors.New("the topology was changed concurrently")

// rebalanceCoordinator returns who takes the steps, as far as this node can tell: nobody of an
// older version.
func (c *Core) rebalanceCoordinator() ring.NodeID {
	for _, v := range c.known.Voters {
		if v.Node == c.self || c.reachable(v.Node) && !c.link(v.Node).older {
			return v.Node
		}
	}
	return ""
}

// nextStep is when there is something to report or to look at for the moves of partitions.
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
		// It may be chosen, and whoever saw that may have stopped before anybody else knew.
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
		c.steer(register.Read) // whoever changed the voters has not ended that
	}
}

// newDisk returns the number of the disk of a member that is not in the topology yet. A disk with
// data does not take the place of one that is: it was replaced itself.
func (c *Core) newDisk(id ring.NodeID) uint64 {
	switch r := c.reports.of[id]; {
	case id == c.self && !c.isReplaced(id, c.cfg.Disk, c.startedEmpty):
		return c.cfg.Disk
	case r != nil && !r.isPast && !c.isReplaced(id, r.disk, r.flags&reportsFresh != 0):
		return r.disk
	}
	return 0
}

// take has a step chosen, unless the topology has changed since it was thought out.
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

// steer has a change chosen, after which there may be another one.
func (c *Core) steer(change register.Change) {
	began := c.now.Since
	c.steering.inProgress = true
	c.propose(began+steerTime, change, func(c *Core, _ register.Value, err error) {
		c.steering.inProgress, c.steering.due = false, true
		if err == nil && c.steering.votedAt <= began {
			c.steering.voted = 0 // what was accepted before that and not found is never chosen
		}
	})
}

// view is what this node knows of the members.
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

// partitionBytes is about what a partition takes: keys are spread evenly.
func (c *Core) partitionBytes() int64 {
	if c.cfg.DataBytes == nil {
		return 0
	}
	return c.cfg.DataBytes() / int64(max(len(c.place.Owned(c.self)), 1))
}

// wantedVoters returns who should vote from now on, nil if those who do.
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
			return nil // nobody knows its disk yet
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

// hasOther reports whether a voter has another disk than the one that votes.
func (c *Core) hasOther(v register.Voter) bool {
	if v.Node == c.self {
		return v.Disk != c.cfg.Disk
	}
	r := c.reportOf(v.Node)
	return r != nil && r.disk != v.Disk
}
