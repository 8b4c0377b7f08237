package sim

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file checks the invariant S14 of cmd/kvprove/guarantees.md: values expire on time and never
// return, even if a minority of the clocks is wrong. The members that keep time are those that hold
// data and have not been declared dead. Their clocks are the reference with which a node compares
// its own; see env.Env.Clocks. Purging an expired value removes its bytes, and leaves a sibling
// that is marked as Emptied.

// Simulated values have a TTL of up to simTTL. Those of the first client have simLongTTL, which is
// longer than the replicas take to converge after the faults end.
const (
	simTTL     = 15 * time.Second
	simLongTTL = 4 * time.Minute
)

// ttl returns a TTL for the next value, in milliseconds.
func (c *client) ttl() uint64 {
	if c.number == 0 {
		return uint64(simLongTTL.Milliseconds())
	}
	return uint64(1 + c.rng.Int64N(simTTL.Milliseconds()))
}

// hasLongTTL reports whether the first client wrote x.
func (x *issuedWrite) hasLongTTL() bool { return strings.HasPrefix(x.value, "c0-") }

// clockError returns the current error of the node's wall clock.
func (n *Node) clockError() time.Duration {
	return n.Clock + time.Duration(float64(n.Cluster.Net.Now())*n.drift)
}

func (n *Node) hasCorrectClock() bool { return n.Clock == 0 && n.drift == 0 }

// hasCorrectReference reports whether a majority of the members that keep time for n have correct
// clocks. Membership changes can leave a node with a bad clock as the only such member.
func (n *Node) hasCorrectReference() bool {
	correct := 0
	members := 0
	for _, m := range n.Core.Env.Place.Members {
		if n.Core.Env.Clocks.KeepsTime(&m) {
			members++
			if n.Cluster.ByID[m.ID].hasCorrectClock() {
				correct++
			}
		}
	}
	return 2*correct > members
}

// mayHaveBadClock reports whether the node's clock may jump or drift. A majority of the clocks
// stays correct.
func (n *Node) mayHaveBadClock() bool {
	return slices.Index(n.Cluster.Nodes, n) < (n.Cluster.Setup.Nodes-1)/2
}

// clockLag returns how many milliseconds the time by which n judges expiry may lag behind its own
// clock. While a majority confirms that clock, n uses it, and the lag is zero. Otherwise n may use
// a time as early as the earliest peer clock that it knows.
func (n *Node) clockLag() (lag int64) {
	if !n.Up {
		return 0
	}
	// A data shard notices a jump in the step that serves the read, which may be before the next
	// step of the control shard.
	clocks := n.Core.Env.Clocks
	clocks.Observe(n.Instant())
	if v, _ := clocks.Assess(); v != env.ClockOK {
		for _, theirs := range env.PeerClocks(n.Core.Env) {
			// Both clocks are expressed as the wall time at which n's monotonic clock was 0.
			ours := n.Instant().WallMillis - n.Instant().Since.Milliseconds()
			lag = max(lag, ours-theirs+env.ClockJump.Milliseconds())
		}
	}
	return lag
}

// hasPassed reports whether the expiry time has passed according to a correct clock.
func (s *Cluster) hasPassed(expires uint64) bool {
	return expires > 0 && uint64(fixture.WallMillis+s.Net.Now().Milliseconds()) >= expires
}

// checkExpiryTime checks S14: while a majority of the clocks is correct, a value gets the requested
// expiry time.
func (k *Checker) checkExpiryTime(n *Node, x *issuedWrite) {
	if x.expires == 0 || !k.sim.Setup.Expires {
		return
	}
	// The guarantee does not cover a node whose reference is wrong.
	if !n.hasCorrectReference() {
		return
	}

	ttl := time.Duration(int64(x.expires)-fixture.WallMillis)*time.Millisecond - k.sim.Net.Now()
	const slack = env.ClockOff + env.ClockDelay + time.Second // a write may wait for the disk
	isLate := ttl < -slack && !k.wasPaused(n, k.sim.Net.Now()-Timeout)
	maxTTL := simTTL
	if x.hasLongTTL() {
		maxTTL = simLongTTL
	}
	if isLate || ttl > maxTTL+slack {
		k.sim.Failf("S14: %s gives %v of %s a TTL of %v", n.ID, x.dot, x.key, ttl)
	}
}

// unexpired fails the simulation (S14) if the response a contains a value that had expired when the
// request arrived. The parameter arrived is that time in Unix milliseconds, by the clock of n minus
// its clockLag.
func (k *Checker) unexpired(n *Node, key string, a wire.Response, arrived int64) {
	for _, v := range a.Values {
		if x := k.values[string(v)]; x != nil && x.hasExpiredBy(uint64(arrived)) {
			k.sim.Failf("S14: %s returns the expired value %q of %s", n.ID, v, key)
		}
	}
}

// checkPurged checks S14: a value is not purged before it has expired by every correct clock.
func (k *Checker) checkPurged(n *Node, w *replica.Work) {
	for _, e := range w.Result.Entries {
		k.sim.Counters["values emptied"]++
		for _, sib := range n.Disk.Live.Object(e.Part, e.Key).Siblings {
			if !sib.Emptied || k.sim.hasPassed(sib.Expires) {
				continue
			}
			for _, m := range n.Core.Env.Place.Members {
				if o := k.sim.ByID[m.ID]; o.hasCorrectClock() && n.Core.Env.Clocks.KeepsTime(&m) {
					k.sim.Failf("S14: %s purges %q, which has not expired at %s", n.ID, e.Key, m.ID)
				}
			}
			// If no member that keeps time has a correct clock, the early purge is allowed. The
			// checker must then not report the value as lost.
			if x := k.byDot[fmt.Sprint(string(e.Key), sib.Dot)]; x != nil {
				x.purgedEarly = true
			}
		}
	}
}

// checkUnexpiredReadable checks S14: every member returns the values that have not expired by a
// correct clock, whatever the other clocks showed earlier.
func (s *Cluster) checkUnexpiredReadable() {
	for _, key := range slices.Sorted(maps.Keys(s.Checker.writes)) {
		part := ring.PartitionOf([]byte(key))
		var want []string
		stored := s.ByID[s.Place.Owners(part)[0]].Disk.Live.Object(part, []byte(key))
		for _, sib := range stored.Siblings {
			// The check covers only values that expire more than a minute from now.
			if sib.Expires > 0 && !s.hasPassed(sib.Expires-uint64(time.Minute.Milliseconds())) {
				want = append(want, s.Checker.byDot[fmt.Sprint(key, sib.Dot)].value)
			}
		}

		s.Counters["values that lived on"] += int64(len(want))
		for _, n := range s.Nodes {
			if len(want) == 0 || n.Lost || n.IsSpare() {
				continue
			}
			a, err := s.Get(n, key, ring.One)
			for _, v := range want {
				if !slices.ContainsFunc(a.Values, func(b []byte) bool { return string(b) == v }) {
					s.Failf("S14: %s has lost the unexpired value %q of %s: %q, %v",
						n.ID, v, key, a.Values, err)
				}
			}
		}
	}
}

// correctClocks corrects all clocks, and waits until the nodes can have noticed.
func (s *Cluster) correctClocks() {
	wasReferenceWrong := slices.ContainsFunc(s.Nodes, func(n *Node) bool {
		return n.Up && !n.hasCorrectReference()
	})
	for _, n := range s.Nodes {
		n.Clock = 0
		n.drift = 0
	}
	if wasReferenceWrong { // the nodes follow the wrong reference until they query it again
		s.RunFor(env.ClockEvery + env.ClockDelay)
	}
}

// expire corrects all clocks and waits until every value with a TTL is purged.
func (s *Cluster) expire() {
	s.correctClocks()
	// After a short run, the members of a new cluster may not serve reads yet.
	isCatchingUp := func(n *Node) bool { return n.Up && !n.Lost && n.Replica.IsCatchingUp() }
	s.RunAtMost(2*time.Minute, func() bool { return !slices.ContainsFunc(s.Nodes, isCatchingUp) })
	s.checkUnexpiredReadable()

	end := s.Net.Now() + 10*time.Minute
	for s.Failure == "" {
		indexed, _, _ := s.CountStored() // the entries of the expiry indexes on all disks
		if indexed == 0 {
			break
		}
		if s.Net.Now() > end {
			s.Failf("S14: %d expired values are not purged", indexed)
		}
		s.RunFor(5 * time.Second)
	}

	if s.Failure == "" {
		s.collect()
	}
}
