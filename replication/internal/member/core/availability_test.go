package core_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/simnet"
	"kvd/replication/version"
)

// nodeFault is a way in which one node fails. begin returns the function that ends the fault.
type nodeFault struct {
	name  string
	begin func(s *sim.Cluster, n *sim.Node) (end func())
}

var nodeFaults = []nodeFault{
	{"full disk", func(_ *sim.Cluster, n *sim.Node) func() {
		n.Disk.LeaveRoom(0)
		return func() { n.Disk.Space.Limit = 0 }
	}},
	{"disk without a reserve", func(s *sim.Cluster, n *sim.Node) func() {
		n.Disk.Full = true
		return s.Heal
	}},
	{"read-only disk", failedDisk(simdisk.Failure{IsReadOnly: true})},
	{"unreadable disk", failedDisk(simdisk.Failure{IsUnreadable: true})},
	{"lost disk", failedDisk(simdisk.Failure{IsReadOnly: true, IsUnreadable: true})},
	{"corrupt blocks", failedDisk(simdisk.Failure{IsCorrupt: true})},
	{"hung disk", func(_ *sim.Cluster, n *sim.Node) func() { return n.Hang() }},
	{"unreachable tier", func(s *sim.Cluster, n *sim.Node) func() {
		n.Disk.Cold.Unavailable = true
		return s.Heal
	}},
	{"crash", func(s *sim.Cluster, n *sim.Node) func() {
		n.Crash()
		return s.Heal
	}},
	{"restart", func(s *sim.Cluster, n *sim.Node) func() {
		s.CrashFor(n, 300*time.Millisecond, false)
		return s.Heal
	}},
	{"wiped disk", func(s *sim.Cluster, n *sim.Node) func() {
		s.CrashFor(n, 0, true)
		return s.Heal
	}},
	{"pause", func(s *sim.Cluster, n *sim.Node) func() {
		n.Paused = true
		return s.Heal
	}},
	{"isolation", cutLinks(true, true)},
	{"no incoming messages", cutLinks(true, false)},
	{"no outgoing messages", cutLinks(false, true)},
	{"slow reads", degraded(sim.Slowness{Reads: 80 * time.Millisecond})},
	{"slow syncs", degraded(sim.Slowness{Syncs: 300 * time.Millisecond})},
	{"CPU quota", degraded(sim.Slowness{Pause: 80 * time.Millisecond})},
	{"packet loss", degraded(sim.Slowness{Loss: 0.2})},
	{"clock ahead", wrongClock(10 * time.Minute)},
	{"clock behind", wrongClock(-10 * time.Minute)},
}

func failedDisk(f simdisk.Failure) func(*sim.Cluster, *sim.Node) func() {
	return func(_ *sim.Cluster, n *sim.Node) func() { return n.FailDisk(f) }
}

func degraded(to sim.Slowness) func(*sim.Cluster, *sim.Node) func() {
	return func(s *sim.Cluster, n *sim.Node) func() {
		n.Degrade(to)
		return s.Heal
	}
}

func wrongClock(offset time.Duration) func(*sim.Cluster, *sim.Node) func() {
	return func(_ *sim.Cluster, n *sim.Node) func() {
		n.Clock = offset
		return func() { n.Clock = 0 }
	}
}

// cutLinks drops messages until the connections of the node have timed out.
func cutLinks(incoming, outgoing bool) func(*sim.Cluster, *sim.Node) func() {
	return func(s *sim.Cluster, n *sim.Node) func() {
		for _, peer := range s.Nodes {
			if incoming {
				s.Net.Cut(peer.Name, n.Name)
			}
			if outgoing {
				s.Net.Cut(n.Name, peer.Name)
			}
		}
		return func() {
			for _, peer := range s.Nodes {
				peer.LinkBreaks(n)
				n.LinkBreaks(peer)
			}
			s.Heal()
		}
	}
}

// availabilityCase is a cluster with three replicas, and what happens to it.
type availabilityCase struct {
	nodes, zones int
	fault        nodeFault
	change       ring.Verb // ring.Join, ring.Remove or ""
	// changeAfter is the time from the start of the fault to the change. It may be negative.
	changeAfter time.Duration
	roundTrip   time.Duration
}

func (c availabilityCase) String() string {
	return fmt.Sprintf("%s/%d nodes, %d zones/%s", c.fault.name, c.nodes, c.zones, c.change)
}

// availabilityTrial is the state of a case that is running.
type availabilityTrial struct {
	cluster *sim.Cluster
	entries []*sim.Node // the nodes that are healthy members throughout
	clients int         // that have not ended

	hasDistantMoves bool
	hasCPUQuota     bool
}

func (a *availabilityTrial) entryNode() *sim.Node {
	return a.entries[a.cluster.Rand.IntN(len(a.entries))]
}

// run simulates the case. The caller checks Failure.
func (c availabilityCase) run(t testing.TB, seed uint64) *sim.Cluster {
	const warmUp, faultTime, recovery = 2 * time.Second, 6 * time.Second, 2 * time.Second
	s := sim.New(t, seed, func(setup *sim.Setup) {
		*setup = sim.Setup{Nodes: c.nodes, Zones: c.zones, Replicas: 3, Spares: 1, Bootstraps: true,
			Moves: true, IsNew: true, CAS: true, Cold: c.fault.name == "unreachable tier",
			Faults: simnet.Faults{Delay: c.roundTrip / 2, Jitter: 300 * time.Microsecond}}
	})
	s.RunFor(5 * time.Second)
	if err := s.SetBucket(s.Nodes[0], version.LastWriterWins); err != nil {
		s.Failf("cannot create the lww bucket: %v", err)
	}
	s.RunFor(3 * time.Second)

	members := slices.Clone(s.Nodes[:c.nodes])
	s.Rand.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	a := &availabilityTrial{cluster: s, entries: members[1:], hasCPUQuota: c.fault.name == "CPU quota",
		hasDistantMoves: c.change != "" && c.roundTrip > localRoundTrip}
	switch c.change {
	case ring.Join:
		s.Net.After(warmUp+c.changeAfter, func() { s.JoinSoon(s.Nodes[c.nodes]) })
	case ring.Remove:
		a.entries = members[2:]
		s.Net.After(warmUp+c.changeAfter, func() { s.RetryChange(ring.Change{Do: ring.Remove, Node: members[1].ID}) })
	}
	for _, kind := range requestKinds {
		for _, bucket := range kind.buckets {
			client := &oneShotClient{trial: a, kind: kind, bucket: bucket,
				contexts: map[string][]byte{}, sums: map[string]int{}}
			a.clients++
			client.next()
		}
	}
	s.RunFor(warmUp)
	end := c.fault.begin(s, members[0])
	s.RunFor(faultTime)
	end()
	s.RunFor(recovery)
	s.Ending = true
	if !s.RunAtMost(2*oneShotTimeout, func() bool { return a.clients == 0 }) {
		s.Failf("%d requests have no response", a.clients)
	}
	if c.change != "" && s.Counters["changes: "+string(c.change)] == 0 {
		s.Failf("the membership has not changed")
	}
	return s
}

const localRoundTrip = 400 * time.Microsecond

// changesOf returns the membership changes that leave a cluster its three replicas.
func changesOf(nodes int) []ring.Verb {
	if nodes == 3 {
		return []ring.Verb{"", ring.Join}
	}
	return []ring.Verb{"", ring.Join, ring.Remove}
}

// TestOneFaultyNodeFailsNoRequest checks S18: while one node is faulty, a request that is sent once
// through another node succeeds. These are the exceptions:
//
//   - ALL needs every replica, and so does a quorum of fewer than three. No client here uses them.
//   - Each phase of a move ends the round of a partition leader. Between distant nodes, a forwarded
//     write can then wait for half a second. It is refused, because its client may have given up and
//     written a newer value. The Go client and the front ends repeat it.
//
// The whole matrix takes minutes, so it runs with the build tag fewpartitions. Otherwise the long
// form has every fault on five nodes, and the default form has a sample.
func TestOneFaultyNodeFailsNoRequest(t *testing.T) {
	for _, c := range availabilityMatrix() {
		isSample := c.change == "" && (c.fault.name == "full disk" || c.fault.name == "lost disk") ||
			c.change == ring.Join && c.fault.name == "pause"
		if ring.Partitions < 1024 || c.nodes == 5 && c.zones == 0 && (isSample || testform.RunsSlowTests()) {
			t.Run(c.String(), func(t *testing.T) {
				t.Parallel()
				if s := c.run(t, 1); s.Failure != "" {
					t.Error(s.Failure)
				}
			})
		}
	}
}

func availabilityMatrix() (all []availabilityCase) {
	for _, fault := range nodeFaults {
		for _, nodes := range []int{3, 5, 9} {
			for _, zones := range []int{0, 3} {
				for _, change := range changesOf(nodes) {
					all = append(all, availabilityCase{nodes, zones, fault, change, time.Second, localRoundTrip})
				}
			}
		}
	}
	return all
}

// drawAvailabilityCase also varies the distance between the nodes, and the time of the change.
func drawAvailabilityCase(seed uint64) availabilityCase {
	rng := rand.New(rand.NewPCG(seed, 0))
	c := availabilityCase{nodes: 3 + rng.IntN(7), zones: rng.IntN(4), fault: nodeFaults[rng.IntN(len(nodeFaults))],
		changeAfter: time.Duration(rng.IntN(4000)-1500) * time.Millisecond, roundTrip: localRoundTrip}
	changes := changesOf(c.nodes)
	c.change = changes[rng.IntN(len(changes))]
	if rng.IntN(2) == 0 {
		c.roundTrip, _ = sim.DrawLinks(rng)
	}
	return c
}

// TestAvailabilitySimulation is the seeded form of TestOneFaultyNodeFailsNoRequest.
func TestAvailabilitySimulation(t *testing.T) {
	first := testform.Seed(t)
	for i := range testform.Size[uint64](1, 2, 24) {
		t.Run(fmt.Sprint(i), func(t *testing.T) { checkAvailability(t, first+i) })
	}
}

func checkAvailability(t *testing.T, seed uint64) {
	t.Parallel()
	c := drawAvailabilityCase(seed)
	if s := c.run(t, seed); s.Failure != "" {
		t.Errorf("KVD_TEST_SEED=%d: %v after %v, round trip %v: %s", seed, c, c.changeAfter, c.roundTrip, s.Failure)
	}
}

// In these seeds, a request once failed because its partition entered the next phase of a move.
func TestAvailabilityBetweenPhasesOfAMove(t *testing.T) {
	if ring.Partitions == 1024 {
		t.Skip("the seeds need the build tag fewpartitions")
	}
	t.Run("only a former owner has the note of a write", func(t *testing.T) { checkAvailability(t, 1237) })
	t.Run("a move begins during a read repair", func(t *testing.T) { checkAvailability(t, 1248) })
	t.Run("a scan hedges to a member that has left", func(t *testing.T) { checkAvailability(t, 3978841768) })
	t.Run("two replicas of a scan have another epoch", func(t *testing.T) { checkAvailability(t, 1735590541) })
}
