package sim

import (
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/simdisk"
)

// InjectFaults injects a fault at random intervals until the given time.
func (s *Cluster) InjectFaults(until time.Duration) {
	var next func()
	next = func() {
		if s.Net.Now() >= until {
			return
		}
		s.injectFault(until)
		s.Net.After(s.Setup.scaled(time.Duration(100+s.Rand.IntN(3000))*time.Millisecond), next)
	}
	s.Net.After(s.Setup.scaled(time.Duration(500+s.Rand.IntN(2000))*time.Millisecond), next)
}

// injectFault draws a member, a duration, and one of the faults that the setup and the state of the
// cluster allow. The duration ends no later than until.
func (s *Cluster) injectFault(until time.Duration) {
	n := s.AnyMember()
	length := time.Duration(50+s.Rand.IntN(8000)) * time.Millisecond
	if s.Rand.IntN(6) == 0 {
		length += 10 * time.Second // long enough to be marked down
	}

	// end is the time from now until the fault ends.
	end := min(s.Net.Now()+s.Setup.scaled(length), until) - s.Net.Now()
	c := &s.Setup
	var candidates []func()
	add := func(allowed bool, fn func()) {
		if allowed {
			candidates = append(candidates, fn)
		}
	}

	// Setup describes each fault. A disk is wiped only once, and only while all members run.
	add(c.Crashes && n.Up, func() { s.CrashFor(n, end, false) })
	add(c.Wipes && n.Up && !s.AnyWiped() && s.allUp() && s.toleratesDiskLoss(), func() {
		s.CrashFor(n, end, true)
	})
	add(c.Pauses && n.Up && !n.Paused, func() { s.PauseFor(n, end) })
	add(c.Cuts, func() { s.doCut(end, false) })
	add(c.OneWay, func() { s.doCut(end, true) })

	// Moves cost the most time, so a third of the seeds with transactions have none.
	skipsMoves := c.Transactions && s.seed%3 == 0
	add(c.Moves && !c.Recovers && !skipsMoves, s.drawChange)
	add(c.Recovers, func() { s.loseMajority() })
	add(c.Clocks && (!c.Expires || n.mayHaveBadClock()), func() {
		s.Counters["clock jumps"]++
		n.Clock += time.Duration(s.Rand.IntN(240)-120) * time.Second
	})
	add(c.Slow, func() {
		s.Counters["slow disks"]++
		n.Slow = time.Duration(s.Rand.IntN(300)) * time.Millisecond
		s.Net.After(end, func() { n.Slow = 0 })
	})

	add(c.Slow, func() { s.degradeFor(n, end) })
	add(c.FullDisks && n.Up, func() {
		s.Counters["full disks"]++
		n.Disk.Full = true
		s.Net.After(end, func() { n.Disk.Full = false })
	})

	add(c.Cold, func() { s.failObjectStores(n, end) })

	if len(candidates) > 0 {
		candidates[s.Rand.IntN(len(candidates))]()
	}
}

// AnyWiped reports whether a node has lost its disk.
func (s *Cluster) AnyWiped() bool {
	for _, n := range s.Nodes {
		if n.Wiped {
			return true
		}
	}
	return false
}

func (s *Cluster) allUp() bool {
	for _, n := range s.Nodes {
		if !n.IsSpare() && (!n.Up || n.Paused) {
			return false
		}
	}
	return true
}

// CrashFor stops or crashes n, and restarts it after down. With wipe, n loses its disk.
func (s *Cluster) CrashFor(n *Node, down time.Duration, wipe bool) {
	s.Counters["crashes"]++
	s.Net.Trace("crash", n.Name)
	if s.stops.IntN(2) == 0 { // stops is the random source for how nodes stop and start
		n.Stop()
	} else {
		n.Crash()
	}

	if wipe {
		s.Counters["wiped disks"]++
		n.Disk = s.NewDisk()
		n.Wiped = true
		n.wipedAt = s.Net.Now()
		// A node cannot choose a new incarnation if it loses its disk, its clock goes back to
		// before its last start, and no peer responds. Exclude that case.
		n.Clock = max(n.Clock, 0) + 2*time.Minute
		down += 2 * time.Second
	}

	s.Net.After(down, func() {
		if !n.Up && !n.IsSpare() && !n.Lost {
			n.maybeCrashDuringStart()
			n.Start()
		}
	})
}

// PauseFor suspends the process of n for the given time.
func (s *Cluster) PauseFor(n *Node, length time.Duration) {
	s.Counters["pauses"]++
	n.Paused = true
	process := n.Process
	s.Net.After(length, func() {
		if n.Process == process && n.Paused {
			n.Resume()
		}
	})
}

// Throttle pauses every node once in each period from now on, as a CPU quota or a busy host does.
// The pauses of different nodes begin at different times.
func (s *Cluster) Throttle(pause, period time.Duration) {
	for i, n := range s.Nodes {
		s.Net.After(period*time.Duration(i)/time.Duration(len(s.Nodes)),
			func() { s.PauseFor(n, pause) })
	}
	s.Net.After(period, func() { s.Throttle(pause, period) })
}

// doCut splits the nodes into two groups, or cuts one direction of one link.
func (s *Cluster) doCut(length time.Duration, oneWay bool) {
	s.Counters["partitions"]++
	var pairs [][2]*Node
	if oneWay {
		a, b := s.Rand.IntN(len(s.Nodes)), s.Rand.IntN(len(s.Nodes))
		if a == b {
			return
		}
		pairs = append(pairs, [2]*Node{s.Nodes[a], s.Nodes[b]})
	} else {
		side := make([]bool, len(s.Nodes))
		for i := range side {
			side[i] = s.Rand.IntN(2) == 0
		}
		for i, a := range s.Nodes {
			for j, b := range s.Nodes {
				if side[i] != side[j] {
					pairs = append(pairs, [2]*Node{a, b})
				}
			}
		}
	}

	for _, p := range pairs {
		s.Net.Cut(p[0].Name, p[1].Name)
	}

	// An idle connection is closed after five seconds.
	s.Net.After(5*time.Second, func() {
		for _, p := range pairs {
			if s.Net.IsCut(p[0].Name, p[1].Name) {
				p[0].LinkBreaks(p[1])
			}
		}
	})
	s.Net.After(length, func() { s.HealNetwork() })
}

// HealNetwork ends all network partitions and reconnects the running nodes.
func (s *Cluster) HealNetwork() {
	s.Net.Heal()
	for _, a := range s.Nodes {
		for _, b := range s.Nodes {
			if a != b && a.Up && b.Up {
				a.linkSoon(b)
			}
		}
	}
}

// Heal ends all faults.
func (s *Cluster) Heal() {
	s.HealNetwork()
	s.Net.Faults.Loss = 0
	s.Net.Faults.Double = 0
	for _, n := range s.Nodes {
		n.Slow = 0
		n.Disk.Full = false
		n.Degrade(Slowness{})
		n.Disk.Cold.Restore()
		switch {
		case !n.Up && (n.IsSpare() || n.Lost): // not a member, so it stays down
		case !n.Up:
			n.Start()
		case n.Paused:
			n.Resume()
		}
	}

	// HealNetwork connects only running nodes, so repeat it for those that have just started.
	s.HealNetwork()
}

// maybeCrashDuringStart occasionally simulates a start that crashes, before or after its first
// write is durable. That write records the node's new incarnation.
func (n *Node) maybeCrashDuringStart() {
	if n.Cluster.stops.IntN(4) > 0 {
		return
	}
	n.Cluster.Counters["starts in vain"]++
	last, err := replica.ClaimStore(n.Disk, n.ID)
	if err == nil {
		_, err = replica.BeginIncarnation(unsynced{n.Disk}, last, n.Disk.Number,
			n.Instant().WallMillis)
	}
	if err != nil {
		panic(err)
	}
	n.Disk.Crash(n.Cluster.stops)
}

// unsynced is a disk on which Sync does nothing, as if the node crashed before it completed.
type unsynced struct{ *simdisk.Disk }

func (unsynced) Sync(lsm.Durability) error { return nil }

// failObjectStores makes the object store of n, or those of all nodes, unavailable for length.
func (s *Cluster) failObjectStores(n *Node, length time.Duration) {
	lose := []*Node{n}
	if s.Rand.IntN(2) == 0 {
		lose = s.Nodes
	}
	for _, n := range lose {
		if tier := n.Disk.Cold; tier != nil {
			s.Counters["object stores away"]++
			tier.Unavailable = true
			s.Net.After(length, tier.Restore)
		}
	}
}
