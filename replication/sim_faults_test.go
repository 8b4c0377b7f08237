package replication

import (
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
)

// injectFaults injects a fault at random intervals until the given time.
func (s *simulation) injectFaults(until time.Duration) {
	var next func()
	next = func() {
		if s.net.Now() >= until {
			return
		}
		s.injectFault(until)
		s.net.After(s.setup.scaled(time.Duration(100+s.rng.IntN(3000))*time.Millisecond), next)
	}
	s.net.After(s.setup.scaled(time.Duration(500+s.rng.IntN(2000))*time.Millisecond), next)
}

func (s *simulation) injectFault(until time.Duration) {
	n := s.anyMember()
	length := time.Duration(50+s.rng.IntN(8000)) * time.Millisecond
	if s.rng.IntN(6) == 0 {
		length += 10 * time.Second // long enough to be marked down
	}
	end := min(s.net.Now()+s.setup.scaled(length), until) - s.net.Now()
	c := &s.setup
	var can []func()
	add := func(allowed bool, fn func()) {
		if allowed {
			can = append(can, fn)
		}
	}
	add(c.crashes && n.up, func() { s.doCrash(n, end, false) })
	add(c.wipes && n.up && !s.anyWiped() && s.allUp() && s.toleratesDiskLoss(), func() { s.doCrash(n, end, true) })
	add(c.pauses && n.up && !n.paused, func() { s.doPause(n, end) })
	add(c.cuts, func() { s.doCut(end, false) })
	add(c.oneWay, func() { s.doCut(end, true) })
	add(c.moves && !c.recovers && (!c.transactions || s.seed%3 != 0), s.drawChange) // moves cost the most time
	add(c.recovers, func() { s.loseMajority() })
	add(c.clocks && (!c.expires || n.mayHaveBadClock()), func() {
		s.counters["clock jumps"]++
		n.clock += time.Duration(s.rng.IntN(240)-120) * time.Second
	})
	add(c.slow, func() {
		s.counters["slow disks"]++
		n.slow = time.Duration(s.rng.IntN(300)) * time.Millisecond
		s.net.After(end, func() { n.slow = 0 })
	})
	add(c.fullDisks && n.up, func() {
		s.counters["full disks"]++
		n.disk.full = true
		s.net.After(end, func() { n.disk.full = false })
	})
	add(c.cold, func() { s.failObjectStores(n, end) })
	if len(can) > 0 {
		can[s.rng.IntN(len(can))]()
	}
}

func (s *simulation) anyWiped() bool {
	for _, n := range s.nodes {
		if n.wiped {
			return true
		}
	}
	return false
}

func (s *simulation) allUp() bool {
	for _, n := range s.nodes {
		if !n.isSpare() && (!n.up || n.paused) {
			return false
		}
	}
	return true
}

func (s *simulation) doCrash(n *simNode, down time.Duration, wipe bool) {
	s.counters["crashes"]++
	s.net.Trace("crash", n.name)
	if s.stops.IntN(2) == 0 {
		n.stop()
	} else {
		n.crash()
	}
	if wipe {
		s.counters["wiped disks"]++
		n.disk, n.wiped, n.wipedAt = s.newDisk(), true, s.net.Now()
		// A node cannot choose a new incarnation if it loses its disk, its clock goes back to
		// before its last start, and no peer responds. Exclude that case.
		n.clock, down = max(n.clock, 0)+2*time.Minute, down+2*time.Second
	}
	s.net.After(down, func() {
		if !n.up && !n.isSpare() && !n.lost {
			n.maybeCrashDuringStart()
			n.start()
		}
	})
}

func (s *simulation) doPause(n *simNode, length time.Duration) {
	s.counters["pauses"]++
	n.paused = true
	process := n.process
	s.net.After(length, func() {
		if n.process == process && n.paused {
			n.resume()
		}
	})
}

// doCut splits the nodes into two groups, or cuts one direction of one link.
func (s *simulation) doCut(length time.Duration, oneWay bool) {
	s.counters["partitions"]++
	var pairs [][2]*simNode
	if oneWay {
		a, b := s.rng.IntN(len(s.nodes)), s.rng.IntN(len(s.nodes))
		if a == b {
			return
		}
		pairs = append(pairs, [2]*simNode{s.nodes[a], s.nodes[b]})
	} else {
		side := make([]bool, len(s.nodes))
		for i := range side {
			side[i] = s.rng.IntN(2) == 0
		}
		for i, a := range s.nodes {
			for j, b := range s.nodes {
				if side[i] != side[j] {
					pairs = append(pairs, [2]*simNode{a, b})
				}
			}
		}
	}
	for _, p := range pairs {
		s.net.Cut(p[0].name, p[1].name)
	}
	// An idle connection is closed after five seconds.
	s.net.After(5*time.Second, func() {
		for _, p := range pairs {
			if s.net.IsCut(p[0].name, p[1].name) {
				p[0].linkBreaks(p[1])
			}
		}
	})
	s.net.After(length, func() { s.healNetwork() })
}

func (s *simulation) healNetwork() {
	s.net.Heal()
	for _, a := range s.nodes {
		for _, b := range s.nodes {
			if a != b && a.up && b.up {
				a.linkSoon(b)
			}
		}
	}
}

// heal ends all faults.
func (s *simulation) heal() {
	s.healNetwork()
	s.net.Faults.Loss, s.net.Faults.Double = 0, 0
	for _, n := range s.nodes {
		n.slow, n.disk.full = 0, false
		n.disk.cold.restore()
		switch {
		case !n.up && (n.isSpare() || n.lost):
		case !n.up:
			n.start()
		case n.paused:
			n.resume()
		}
	}
	s.healNetwork()
}

// maybeCrashDuringStart occasionally simulates a start that crashes, before or after its first
// write is durable.
func (n *simNode) maybeCrashDuringStart() {
	if n.sim.stops.IntN(4) > 0 {
		return
	}
	n.sim.counters["starts in vain"]++
	last, err := replica.ClaimStore(n.disk, n.id)
	if err == nil {
		_, err = replica.BeginIncarnation(unsynced{n.disk}, last, n.disk.number, n.instant().WallMillis)
	}
	if err != nil {
		panic(err)
	}
	n.disk.crash(n.sim.stops)
}

// unsynced is a disk on which Sync does nothing, as if the node crashed before it completed.
type unsynced struct{ *simDisk }

func (unsynced) Sync(lsm.Durability) error { return nil }
