package topology_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// registerSim is a bootstrapped cluster whose nodes concurrently change the topology register,
// including its voters, under the usual faults and successive disk losses. A setting holds the
// names of all committed changes in order.
type registerSim struct {
	*sim.Cluster
	draw    *rand.Rand
	changes int
	history []string        // the longest history that any node has seen
	made    map[string]bool // true: reported as committed; false: reported as definitely failed
	named   []namedVoters
}

// namedVoters are the voters of a proposal that may be in flight until the given time.
type namedVoters struct {
	voters []register.Voter
	until  time.Duration
}

const registerTimeout = 3 * time.Second

var errChange = errors.New("not wanted")

func newRegisterSim(t testing.TB, seed uint64) *registerSim {
	s := sim.New(t, seed, func(c *sim.Setup) {
		c.Clients, c.Wipes, c.Off.Rebalancer = 0, false, true
		c.Faults.Jitter = min(c.Faults.Jitter, 5*time.Millisecond)
		c.Length = min(c.Length, 12*time.Second)
	})
	return &registerSim{Cluster: s, draw: rand.New(rand.NewPCG(seed, 3)), made: map[string]bool{}}
}

func (s *registerSim) change(name string) register.Change {
	voters := s.drawVoters()
	return func(v register.Value) (register.Value, error) {
		if len(voters) > 0 {
			v.Voters = voters
		}
		return appending(name + " ")(v)
	}
}

// drawVoters returns a new set of voters for one in four changes, and nil otherwise.
func (s *registerSim) drawVoters() (voters []register.Voter) {
	if s.draw.IntN(4) > 0 {
		return nil
	}
	for _, i := range s.draw.Perm(len(s.Nodes))[:1+s.draw.IntN(min(5, len(s.Nodes)))] {
		voters = append(voters, register.Voter{Node: s.Nodes[i].ID, Disk: s.Nodes[i].Disk.Number})
	}
	s.named = append(s.named, namedVoters{voters, s.Net.Now() + registerTimeout + time.Second})
	return voters
}

// propose starts a change, a read, or a change that fails its own check, at n.
func (s *registerSim) propose(n *sim.Node) {
	s.changes++
	name, before := fmt.Sprint(s.changes), len(s.history)
	change := s.change(name)
	kind := s.draw.IntN(8)
	switch kind {
	case 0:
		change = register.Read
	case 1:
		change = func(register.Value) (register.Value, error) { return register.Value{}, errChange }
	}
	n.Do(func(c *sim.Core) {
		c.Topology.Manager.Propose(c.Env.Now.Since+registerTimeout, change, func(v register.Value, err error) {
			s.Counters[fmt.Sprintf("ended with %v", err)]++
			switch {
			case errors.Is(err, register.ErrInDoubt):
				return
			case errors.Is(err, ring.ErrNoMajority):
				s.made[name] = false
				return
			case kind > 1:
				s.made[name] = true
			}
			s.saw(n, v, before, name, kind > 1)
		})
	})
}

// saw checks a value that n received: it includes all changes that were known when the request
// began, and is consistent with a single history.
func (s *registerSim) saw(n *sim.Node, v register.Value, before int, name string, isMade bool) {
	got := strings.Fields(appended(v))
	short, long := got, s.history
	if len(short) > len(long) {
		short, long = long, short
	}
	count := 0
	for _, c := range got {
		if c == name {
			count++
		}
	}
	switch {
	case !slices.Equal(short, long[:len(short)]):
		s.Failf("%s sees %v, but another node has seen %v", n.ID, got, s.history)
	case len(got) < before:
		s.Failf("%s sees %v, but %d changes were committed before its request", n.ID, got, before)
	case isMade != (count == 1):
		s.Failf("%s sees %v: %s is there %d times", n.ID, got, name, count)
	}
	s.history = long
}

// tell passes the register value that from knows to another node.
func (s *registerSim) tell(from, to *sim.Node) {
	if v := from.Core.Env.Known; v.Version > to.Core.Env.Known.Version && v.Version > 1 {
		to.Do(func(c *sim.Core) { c.Topology.Manager.Learn(v) })
	}
}

// mayLose reports whether the register survives the loss of n's disk: every voter set that may be
// in use must keep a majority.
func (s *registerSim) mayLose(n *sim.Node) bool {
	var values []register.Value
	last := uint64(1)
	for _, m := range s.Nodes {
		v := m.Known()
		if m.Up {
			v = m.Core.Env.Known
		}
		values, last = append(values, v), max(last, v.Version)
	}
	for _, m := range s.Nodes {
		if r, err := replica.LoadVotes(m.Disk, m.Disk.Number); err == nil && r.Value.Version >= last {
			values = append(values, r.Value)
		}
	}
	for _, named := range s.named {
		if s.Net.Now() < named.until {
			values = append(values, register.Value{Voters: named.voters})
		}
	}
	for _, v := range values {
		for _, list := range [][]register.Voter{v.Voters, v.Before} {
			left := 0
			for _, voter := range list {
				if m := s.ByID[voter.Node]; m != n && (voter.Disk == 0 || voter.Disk == m.Disk.Number) {
					left++
				}
			}
			if left*2 <= len(list) && len(list) > 0 && list[0].Disk != 0 {
				return false
			}
		}
	}
	return true
}

// runWorkload schedules random proposals, value exchanges and disk losses until the given time.
func (s *registerSim) runWorkload(until time.Duration) {
	s.Net.After(time.Duration(s.draw.IntN(400))*time.Millisecond, func() {
		if s.Net.Now() >= until {
			return
		}
		n, m := s.Nodes[s.draw.IntN(len(s.Nodes))], s.Nodes[s.draw.IntN(len(s.Nodes))]
		switch isUp := n.Up && !n.Paused; {
		case s.draw.IntN(12) == 0 && n.Up && s.mayLose(n):
			s.CrashFor(n, time.Duration(s.draw.IntN(3000))*time.Millisecond, true)
		case isUp && m.Up && s.draw.IntN(3) == 0:
			s.tell(m, n)
		case isUp:
			s.propose(n)
		}
		s.runWorkload(until)
	})
}

// wait runs the simulation until cond holds or the timeout passes, and reports whether cond holds.
func (s *registerSim) wait(maximum time.Duration, cond func() bool) bool {
	for end := s.Net.Now() + maximum; !cond() && s.Net.Now() < end; {
		s.RunFor(100 * time.Millisecond)
	}
	return cond()
}

func (s *registerSim) run() {
	s.InjectFaults(s.Setup.Length)
	s.runWorkload(s.Setup.Length)
	s.Net.Run(s.Setup.Length)
	s.Heal()
	s.RunFor(registerTimeout)
	s.wait(topology.MaxBootstrapPause, func() bool {
		return !slices.ContainsFunc(s.Nodes, func(n *sim.Node) bool { return n.Core.Env.Known.Version < 2 })
	})
	last := slices.MaxFunc(s.Nodes, func(a, b *sim.Node) int {
		return int(a.Core.Env.Known.Version) - int(b.Core.Env.Known.Version)
	})
	for _, n := range s.Nodes {
		s.tell(last, n)
	}
	ended := 0
	for _, n := range s.Nodes {
		before := len(s.history)
		n.Do(func(c *sim.Core) {
			c.Topology.Manager.Propose(c.Env.Now.Since+10*time.Second, register.Read,
				func(v register.Value, err error) {
					if err != nil {
						s.Failf("%s cannot read after the faults have ended: %v", n.ID, err)
						return
					}
					ended++
					s.saw(n, v, before, "", false)
				})
		})
	}
	if !s.wait(11*time.Second, func() bool { return ended == len(s.Nodes) }) {
		s.Failf("%d of %d reads ended", ended, len(s.Nodes))
	}
	for name, isMade := range s.made {
		if isMade != slices.Contains(s.history, name) {
			s.Failf("change %s: made is %v, and the history is %v", name, isMade, s.history)
		}
	}
}

func TestTopologyRegisterSimulation(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	first, seeds := uint64(1), testform.Size[uint64](8, 40, 200)
	began := time.Now()
	if *sim.Budget > 0 {
		first, seeds = uint64(began.UnixNano()), 1<<62
	}
	if *sim.Seed != 0 {
		first, seeds = *sim.Seed, 1
	}
	total := map[string]int64{}
	for seed := first; seed < first+seeds && (*sim.Budget == 0 || time.Since(began) < *sim.Budget); seed++ {
		s := newRegisterSim(t, seed)
		s.run()
		if s.Failure != "" {
			t.Fatalf("%s\nrepeat: %s", s.Failure, sim.RepeatCommand(t, seed))
		}
		total["seeds"]++
		for name, n := range s.Counters {
			total[name] += n
		}
	}
	t.Log(total)
}
