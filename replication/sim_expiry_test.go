package replication

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Values that expire in a simulation live for up to simTTL, those of the first client for simLongTTL:
// longer than the replicas take to agree when all is well again.
const (
	simTTL     = 15 * time.Second
	simLongTTL = 4 * time.Minute
)

// ttl draws how long a value lives, in ms.
func (c *simClient) ttl() uint64 {
	if c.number == 0 {
		return uint64(simLongTTL.Milliseconds())
	}
	return uint64(1 + c.rng.Int64N(simTTL.Milliseconds()))
}

// livesLong reports whether the first client wrote a value.
func (x *simWritten) livesLong() bool { return strings.HasPrefix(x.value, "c0-") }

// wrong is how far the clock of a node is off now.
func (n *simNode) wrong() time.Duration {
	return n.clock + time.Duration(float64(n.sim.net.Now())*n.drift)
}

func (n *simNode) isHonest() bool { return n.clock == 0 && n.drift == 0 }

// mayBeWrong reports whether the clock of a node may jump: those of the most stay right.
func (n *simNode) mayBeWrong() bool {
	return slices.Index(n.sim.nodes, n) < (n.sim.setup.nodes-1)/2
}

// clockLag is how far a node may judge expiry behind its own clock, in ms: not at all while the majority
// confirms that clock, else back to the earliest clock that it knows of.
func (n *simNode) clockLag() (lag int64) {
	if !n.up {
		return 0
	}
	if v, _ := n.core.env.Clocks.Assess(); v != env.ClockOK {
		for _, theirs := range env.PeerClocks(n.core.env) {
			lag = max(lag, n.instant().WallMillis-n.instant().Since.Milliseconds()-theirs+env.ClockJump.Milliseconds())
		}
	}
	return lag
}

// hasPassed reports whether a value that ends at a time has ended by an honest clock.
func (s *simulation) hasPassed(expires uint64) bool {
	return expires > 0 && uint64(simWall+s.net.Now().Milliseconds()) >= expires
}

// ends checks S14: while most clocks are right a value gets the end that was asked for.
func (k *checker) ends(n *simNode, x *simWritten) {
	if x.expires == 0 || !k.sim.setup.expires {
		return
	}
	honest, members := 0, 0
	for _, m := range n.core.env.Place.Members {
		if n.core.env.Clocks.KeepsTime(&m) {
			members++
			if k.sim.byID[m.ID].isHonest() {
				honest++
			}
		}
	}
	if 2*honest <= members {
		return
	}
	lives := time.Duration(int64(x.expires)-simWall)*time.Millisecond - k.sim.net.Now()
	const slack = env.ClockOff + env.ClockDelay + time.Second // a write may wait for the disk
	isLate := lives < -slack && !k.disturbed(n, k.sim.net.Now()-simTimeout)
	most := simTTL
	if x.livesLong() {
		most = simLongTTL
	}
	if isLate || lives > most+slack {
		k.sim.failf("S14: %s gives %v of %s %v", n.id, x.dot, x.key, lives)
	}
}

// unexpired checks S14: no node returns what had expired by its checked clock when it was asked.
func (k *checker) unexpired(n *simNode, key string, a wire.Answer, asked int64) {
	for _, v := range a.Values {
		if x := k.values[string(v)]; x != nil && x.expires > 0 && x.expires <= uint64(asked) {
			k.sim.failf("S14: %s returns %q of %s, which had ended", n.id, v, key)
		}
	}
}

// emptied checks S14: the bytes of a value stay until its end has come by every honest clock.
func (k *checker) emptied(n *simNode, w *Work) {
	for _, e := range w.Result.Entries {
		k.sim.figures["values emptied"]++
		for _, sib := range n.disk.live.object(e.Part, e.Key).Siblings {
			if !sib.Emptied || k.sim.hasPassed(sib.Expires) {
				continue
			}
			for _, m := range n.core.env.Place.Members {
				if o := k.sim.byID[m.ID]; o.isHonest() && n.core.env.Clocks.KeepsTime(&m) {
					k.sim.failf("S14: %s empties %q, which has not ended at %s", n.id, e.Key, m.ID)
				}
			}
		}
	}
}

// living checks S14: what had not ended by an honest clock is read, with its bytes, from each member,
// whatever the clocks of others have said.
func (s *simulation) living() {
	for _, key := range slices.Sorted(maps.Keys(s.checker.writes)) {
		part := ring.PartitionOf([]byte(key))
		var want []string
		for _, sib := range s.byID[s.place.Owners(part)[0]].disk.live.object(part, []byte(key)).Siblings {
			if sib.Expires > 0 && !s.hasPassed(sib.Expires-uint64(time.Minute.Milliseconds())) {
				want = append(want, s.checker.byDot[fmt.Sprint(key, sib.Dot)].value)
			}
		}
		s.figures["values that lived on"] += int64(len(want))
		for _, n := range s.nodes {
			if len(want) == 0 || n.lost || n.isSpare() {
				continue
			}
			a, err := s.get(n, key, ring.One)
			for _, v := range want {
				if !slices.ContainsFunc(a.Values, func(b []byte) bool { return string(b) == v }) {
					s.failf("S14: %s has lost %q of %s, which has not ended: %q, %v", n.id, v, key, a.Values, err)
				}
			}
		}
	}
}

// expire waits, with clocks that are right again, until nothing is left of what had an end.
func (s *simulation) expire() {
	for _, n := range s.nodes {
		n.clock, n.drift = 0, 0
	}
	s.living()
	end := s.net.Now() + 10*time.Minute
	for s.failure == "" {
		indexed, _, _ := s.left()
		if indexed == 0 {
			break
		}
		if s.net.Now() > end {
			s.failf("S14: %d values that ended still have their bytes", indexed)
		}
		s.net.Run(s.net.Now() + 5*time.Second)
	}
	if s.failure == "" {
		s.collect()
	}
}

func drawExpiring(s *simSetup) {
	s.founds, s.moves, s.expires, s.clocks = true, true, true, true
	s.length += time.Minute
	if s.nodes%2 == 0 {
		drawMoves(s)
	} else {
		s.wipes = false
	}
}

// TestExpirySimulation lives through seeds in which values expire while the clocks of some nodes jump
// and drift, and in half of them members come and go.
func TestExpirySimulation(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	seeds := byForm[uint64](1, 2, 6)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 200
	}
	runSeeds(t, "expiring", seeds, 8, drawExpiring)
}
