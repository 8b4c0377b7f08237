package replication

import (
	"fmt"
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// clocks compares the wall clock of this node with those of the other members, in a cluster whose
// values expire. A peer's reading is stored relative to this node's monotonic clock, so it stays
// valid while the peer is down, and a jump of the local wall clock is noticed at once.
//
// The reference is the majority of the members that hold data. A standby node is compared with
// them but has no say, so its absence cannot disable expiry. A node whose clock disagrees with the
// reference assigns no expiry times, purges nothing, and reads by the time of its peers.
type clocks struct {
	next   time.Duration         // when to query the members whose reading is missing
	round  time.Duration         // when to query all members
	of     map[ring.NodeID]int64 // their wall clock, in ms, at the start of this node
	own    int64                 // the same for this node, as of the current step
	steady time.Duration         // since when that has not jumped

	// isConfirmed caches the verdict clockRight until a reading changes, or the next round.
	isConfirmed bool
}

const (
	clockEvery = 10 * time.Second // between two rounds of queries
	// clockRetry is how soon a query is repeated while a connected member has no reading.
	clockRetry = 250 * time.Millisecond
	// clockDelay is the longest round trip of a usable reading.
	clockDelay = 500 * time.Millisecond
	// clockOff is the largest difference at which two clocks agree.
	clockOff = time.Second
	// clockJump is the deviation of the wall clock from the monotonic clock that counts as a jump.
	// It is measured between two steps, which are at most a second apart.
	clockJump = 500 * time.Millisecond
	// clockGrace is how long the clock must run without a jump before expired values are purged.
	clockGrace = 10 * time.Minute
)

// level returns the cluster's feature level.
func (c *Core) level() uint64 {
	if c.topology == nil {
		return 0
	}
	return c.topology.Level
}

// look records the time and detects jumps of the wall clock. It runs first in every step.
func (k *clocks) look(now Instant) {
	own := now.WallMillis - now.Since.Milliseconds()
	if jump := own - k.own; max(jump, -jump) > clockJump.Milliseconds() {
		k.steady, k.isConfirmed = now.Since, false
	}
	k.own = own
}

func (c *Core) tickClocks() {
	k := &c.clocks
	if c.level() < ring.Expiry || c.now.Since < k.next {
		return
	}
	isRound := c.now.Since >= k.round
	if isRound {
		k.round, k.isConfirmed = c.now.Since+clockEvery, false
	}
	k.next = k.round
	for _, m := range c.place.Members {
		if l := c.links[m.ID]; l == nil || !l.up {
			continue
		}
		_, known := k.of[m.ID]
		if !known {
			k.next = min(k.next, c.now.Since+clockRetry)
		}
		if (isRound || !known) && c.reachable(m.ID) {
			c.queryClock(m.ID)
		}
	}
}

func (c *Core) queryClock(id ring.NodeID) {
	c.send(id, ClassRequest, &peerMessage{kind: peerClock, id: uint64(c.now.Since)})
}

// clockLinkUp queries a member that has just connected, without waiting for the next round: writes
// with a TTL need the reading, and the member may have restarted with another clock.
func (c *Core) clockLinkUp(id ring.NodeID) {
	if c.level() >= ring.Expiry {
		c.queryClock(id)
		c.clocks.next = min(c.clocks.next, c.now.Since+clockRetry)
	}
}

// nextClocks is when tickClocks has something to do.
func (c *Core) nextClocks() time.Duration {
	if c.level() < ring.Expiry {
		return never
	}
	return c.clocks.next
}

// clockMessage responds to a clock query, or records a response. It ignores slow responses, which
// are imprecise.
func (c *Core) clockMessage(from ring.NodeID, m *peerMessage) {
	if m.flags&flagReply == 0 {
		c.send(from, ClassRequest, &peerMessage{kind: peerClock, id: m.id, flags: flagReply,
			millis: uint64(max(c.now.WallMillis, 0))})
		return
	}
	took := c.now.Since - time.Duration(m.id)
	if took < 0 || took > clockDelay || m.millis > wire.MaxExpires {
		return
	}
	if c.clocks.of == nil {
		c.clocks.of = make(map[ring.NodeID]int64)
	}
	c.clocks.of[from] = int64(m.millis) - (c.now.Since - took/2).Milliseconds()
	c.clocks.isConfirmed = false
}

// keepsTime reports whether the clock of a member is part of the reference.
func (c *Core) keepsTime(m *ring.Member) bool {
	return m.State != ring.Lost && c.place.HoldsData(m.ID)
}

// referenceClocks returns the known readings of the members that keep time, this node included if
// it does, in ascending order, and the number of such members without a reading.
func (c *Core) referenceClocks() (readings []int64, silent int) {
	for i := range c.place.Members {
		m := &c.place.Members[i]
		switch theirs, known := c.clocks.of[m.ID]; {
		case !c.keepsTime(m):
		case m.ID == c.self:
			readings = append(readings, c.clocks.own)
		case known:
			readings = append(readings, theirs)
		default:
			silent++
		}
	}
	slices.Sort(readings)
	return readings, silent
}

// expiryTime is the time by which reads judge expiry, in ms since 1970: the wall clock if it agrees
// with the reference, else the median of the reference clocks. Of two medians it takes the earlier,
// because serving a value for too long is a smaller harm than hiding it from a read or an export.
func (c *Core) expiryTime() int64 {
	k := &c.clocks
	if k.isConfirmed || c.level() < ring.Expiry {
		return c.now.WallMillis
	}
	v, _ := c.judgeClock()
	readings, _ := c.referenceClocks()
	if k.isConfirmed = v == clockRight; k.isConfirmed || len(readings) == 0 {
		return c.now.WallMillis
	}
	return readings[(len(readings)-1)/2] + c.now.Since.Milliseconds()
}

// clockVerdict is a node's assessment of its own clock.
type clockVerdict uint8

const (
	clockUnknown clockVerdict = iota // too few readings
	clockRight                       // a majority agrees with it
	clockWrong                       // a majority cannot agree with it
)

// judgeClock compares the clock of this node with the reference. It also returns how far it is
// ahead of the median of the other reference clocks that are known.
func (c *Core) judgeClock() (v clockVerdict, ahead time.Duration) {
	readings, silent := c.referenceClocks()
	members, same, own := len(readings)+silent, 0, c.clocks.own
	for _, theirs := range readings {
		if max(own-theirs, theirs-own) <= clockOff.Milliseconds() {
			same++
		}
	}
	if i := slices.Index(readings, own); i >= 0 && c.place.HoldsData(c.self) {
		readings = slices.Delete(readings, i, i+1)
	}
	if len(readings) > 0 {
		ahead = time.Duration(own-readings[(len(readings)-1)/2]) * time.Millisecond
	}
	switch {
	case 2*same > members:
		return clockRight, ahead
	case 2*(same+silent) > members:
		return clockUnknown, ahead
	}
	return clockWrong, ahead
}

// clockFault returns the reason why this node must not assign expiry times, or nil.
func (c *Core) clockFault() error {
	switch v, ahead := c.judgeClock(); {
	case v == clockRight:
		return nil
	case v == clockUnknown:
		return fmt.Errorf("%w: %s has not yet compared its clock with a majority of the nodes",
			wire.ErrClock, c.self)
	case ahead < 0:
		return fmt.Errorf("%w: %s is %v behind other nodes", wire.ErrClock, c.self, -ahead)
	default:
		return fmt.Errorf("%w: %s is %v ahead of other nodes", wire.ErrClock, c.self, ahead)
	}
}

// passed returns a time that the clock of this node and all reference clocks have passed, in ms
// since 1970. It is 0 while that is not known: until all readings are there, and for some minutes
// after a start or a jump of the local clock, which may be wrong and corrected soon.
func (c *Core) passed() int64 {
	if c.now.Since < c.clocks.steady+c.cfg.ClockGrace {
		return 0
	}
	readings, silent := c.referenceClocks()
	if silent > 0 {
		return 0
	}
	least := slices.Min(append(readings, c.clocks.own))
	return least + (c.now.Since - clockOff).Milliseconds()
}
