package core_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// nodeFault is a way in which one node fails. begin returns the function that ends the fault.
type nodeFault struct {
	name  string
	begin func(s *sim.Cluster, n *sim.Node) (end func())
}

var nodeFaults = []nodeFault{
	{"full disk", func(_ *sim.Cluster, n *sim.Node) func() {
		n.Disk.LimitFreeSpace(0)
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
	{"one broken link", breakLinks(func(peer, _ int) bool { return peer == 0 })},
	{"half of the links broken", breakLinks(func(peer, _ int) bool { return peer%2 == 0 })},
	{"one working link", breakLinks(func(peer, _ int) bool { return peer > 0 })},
	{"any links broken", breakLinks(func(_, coin int) bool { return coin == 0 })},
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

// breakLinks cuts some links of a node, each in one direction or in both. isBroken gets the position
// of a peer in a random order, and a random bit. Halfway through the fault, the connections on those
// links time out, so that nothing passes in either direction.
func breakLinks(isBroken func(peer, coin int) bool) func(*sim.Cluster, *sim.Node) func() {
	return func(s *sim.Cluster, n *sim.Node) func() {
		var broken []*sim.Node
		others := slices.DeleteFunc(slices.Clone(s.Nodes), func(m *sim.Node) bool { return m == n })
		for position, i := range s.Rand.Perm(len(others)) {
			if !isBroken(position, s.Rand.IntN(2)) {
				continue
			}
			peer := others[i]
			broken = append(broken, peer)

			const incoming, outgoing = 1, 2
			directions := 1 + s.Rand.IntN(3)
			if directions&incoming != 0 {
				s.Net.Cut(peer.Name, n.Name)
			}
			if directions&outgoing != 0 {
				s.Net.Cut(n.Name, peer.Name)
			}
		}

		s.Net.After(faultTime/2, func() {
			for _, peer := range broken {
				s.Net.Cut(peer.Name, n.Name)
				s.Net.Cut(n.Name, peer.Name)
				peer.LinkBreaks(n)
				n.LinkBreaks(peer)
			}
		})
		return s.Heal
	}
}

// The phases of a case.
const warmUp, faultTime, recoveryTime = 2 * time.Second, 6 * time.Second, 2 * time.Second

// availabilityCase is a cluster with three replicas, and what happens to it.
type availabilityCase struct {
	nodes, zones int
	fault        nodeFault
	change       ring.Verb // ring.Join, ring.Remove or ""
	// changeAfter is the time from the start of the fault to the change. It may be negative.
	changeAfter time.Duration
	roundTrip   time.Duration
	// contendedBucket, if set, has concurrent writers of one key from the change on.
	contendedBucket string
	isTwoPhase      bool // the clients send only twoPhaseKinds
}

func (c availabilityCase) String() string {
	return fmt.Sprintf("%s/%d nodes, %d zones/%s", c.fault.name, c.nodes, c.zones, c.change)
}

// availabilityTrial is the state of a case that is running.
type availabilityTrial struct {
	cluster *sim.Cluster
	entries []*sim.Node // the nodes that are healthy members throughout
	clients int         // that have not ended

	contentionEnd   time.Duration
	hasDistantMoves bool
	hasCPUQuota     bool
}

func (a *availabilityTrial) entryNode() *sim.Node {
	return a.entries[a.cluster.Rand.IntN(len(a.entries))]
}

func (a *availabilityTrial) startClient(kind requestKind, bucket string) {
	client := &oneShotClient{trial: a, kind: kind, bucket: bucket,
		contexts: map[string][]byte{}, sums: map[string]int{}}
	a.clients++
	client.next()
}

// run simulates the case. The caller checks Failure.
func (c availabilityCase) run(t testing.TB, seed uint64) *sim.Cluster {
	s := sim.New(t, seed, func(setup *sim.Setup) {
		*setup = sim.Setup{Nodes: c.nodes, Zones: c.zones, Replicas: 3, Spares: 1,
			Moves: true, CAS: true, Cold: c.fault.name == "unreachable tier",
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
	kinds := requestKinds
	if c.isTwoPhase {
		kinds = twoPhaseKinds
	}
	for _, kind := range kinds {
		for _, bucket := range kind.buckets {
			a.startClient(kind, bucket)
		}
	}
	if c.contendedBucket != "" {
		s.Net.After(warmUp+c.changeAfter, func() {
			a.contentionEnd = s.Net.Now() + contentionTime
			for range contendingClients {
				a.startClient(contendedPut, c.contendedBucket)
			}
		})
	}
	s.RunFor(warmUp)
	end := c.fault.begin(s, members[0])
	s.RunFor(faultTime)
	end()
	s.RunFor(recoveryTime)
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

// Each transaction needs the leaders of four partitions, so most depend on the faulty node.
func TestOneFaultyNodeFailsNoTransactionAcrossPartitions(t *testing.T) {
	for _, fault := range nodeFaults {
		isSample := slices.Contains([]string{"crash", "pause", "isolation"}, fault.name)
		for _, c := range []availabilityCase{{nodes: 3, roundTrip: localRoundTrip},
			{nodes: 5, roundTrip: localRoundTrip, change: ring.Join, changeAfter: time.Second},
			{nodes: 5, roundTrip: 80 * time.Millisecond}} {
			c.fault, c.isTwoPhase = fault, true
			if ring.Partitions < 1024 || isSample && (c.nodes == 3 || testform.RunsSlowTests()) {
				t.Run(fmt.Sprint(c, c.roundTrip), func(t *testing.T) { c.check(t, 1) })
			}
		}
	}
}

func availabilityMatrix() (all []availabilityCase) {
	for _, fault := range nodeFaults {
		for _, nodes := range []int{3, 5, 9} {
			for _, zones := range []int{0, 3} {
				for _, change := range changesOf(nodes) {
					all = append(all, availabilityCase{nodes: nodes, zones: zones, fault: fault, change: change,
						changeAfter: time.Second, roundTrip: localRoundTrip})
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
		t.Run(fmt.Sprint(i), func(t *testing.T) { drawAvailabilityCase(first+i).check(t, first+i) })
	}
}

func (c availabilityCase) check(t *testing.T, seed uint64) {
	t.Parallel()
	if s := c.run(t, seed); s.Failure != "" {
		t.Errorf("KVD_TEST_SEED=%d: %v after %v, round trip %v: %s", seed, c, c.changeAfter, c.roundTrip, s.Failure)
	}
}

// In these seeds, a request once failed because its partition entered the next phase of a move.
func TestAvailabilityBetweenPhasesOfAMove(t *testing.T) {
	if ring.Partitions == 1024 {
		t.Skip("the seeds need the build tag fewpartitions")
	}
	const ms, us = time.Millisecond, time.Microsecond
	for _, c := range []struct {
		name                   string
		seed                   uint64
		nodes, zones           int
		fault                  string
		change                 ring.Verb
		changeAfter, roundTrip time.Duration
	}{
		{"only a former owner has the note of a write", 1237, 4, 0, "slow reads", ring.Remove, 26 * ms, 52452 * us},
		{"a move begins during a read repair", 1248, 9, 2, "crash", ring.Join, 2435 * ms, localRoundTrip},
		{"a scan hedges to a member that has left", 3978841768, 4, 0, "no outgoing messages", ring.Remove,
			-390 * ms, 39791 * us},
		{"two replicas of a scan have another epoch", 1735590541, 4, 2, "read-only disk", ring.Join,
			464 * ms, localRoundTrip},
		{"a replica rejects a read repair for its epoch", 505, 8, 3, "half of the links broken", ring.Join,
			-603 * ms, 63832 * us},
		{"a strict write reaches an owner long after its links broke", 262, 5, 0, "one working link", "",
			0, localRoundTrip},
	} {
		t.Run(c.name, func(t *testing.T) {
			availabilityCase{nodes: c.nodes, zones: c.zones, fault: faultNamed(c.fault), change: c.change,
				changeAfter: c.changeAfter, roundTrip: c.roundTrip}.check(t, c.seed)
		})
	}
}

func faultNamed(name string) nodeFault {
	return nodeFaults[slices.IndexFunc(nodeFaults, func(f nodeFault) bool { return f.name == name })]
}

// A write without a context needs a second round if a replica has a value that its coordinator
// lacks. By then, a move may have taken the partition away from that coordinator.
func TestAvailabilityOfContendedKeysDuringAMove(t *testing.T) {
	if ring.Partitions == 1024 {
		t.Skip("the seeds need the build tag fewpartitions")
	}
	noFault := nodeFault{"no fault", func(s *sim.Cluster, _ *sim.Node) func() { return s.Heal }}
	for _, bucket := range allBuckets {
		for _, fault := range []nodeFault{noFault, faultNamed("half of the links broken")} {
			for seed := range uint64(6) {
				c := availabilityCase{nodes: 3 + int(seed)/2, fault: fault, change: ring.Join,
					changeAfter: time.Second, roundTrip: localRoundTrip, contendedBucket: bucket}
				if c.nodes > 3 && seed%2 == 1 {
					c.change = ring.Remove
				}
				t.Run(fmt.Sprint(bucket, "/", c), func(t *testing.T) { c.check(t, seed) })
			}
		}
	}
}
