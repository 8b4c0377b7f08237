package replication

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/simnet"
	"kvd/replication/version"
)

// simBackup takes checkpoints during the faults, with the steps of package checkpoint: it pauses all
// members, copies their disks, and resumes them, one member at a time. It repeats the attempt if a
// member has restarted or has another topology.
type simBackup struct {
	sim *simulation
	rng *rand.Rand

	members     []*simNode
	replicas    []*replica.Replica // of the members' processes when they were paused
	place       *ring.Placement
	checkpoints []sorted
	first, last time.Duration // when the first and the last checkpoint were taken
	lagging     *simNode      // during an attempt; see simBank.lagging
	isComplete  bool
}

func newSimBackup(s *simulation) *simBackup {
	b := &simBackup{sim: s, rng: rand.New(rand.NewPCG(s.seed, 4))}
	s.net.After(s.setup.length/4+time.Duration(b.rng.Int64N(int64(s.setup.length/2))), b.begin)
	return b
}

func (b *simBackup) begin() {
	s := b.sim
	b.members, b.replicas, b.checkpoints = nil, nil, nil
	if n := s.nodes[b.rng.IntN(len(s.nodes))]; n.up {
		b.place = n.replica.Placement()
		b.members = b.membersIn(s)
		b.rng.Shuffle(len(b.members), func(i, j int) { b.members[i], b.members[j] = b.members[j], b.members[i] })
		// A transaction is most easily torn if an owner that lags takes its checkpoint last.
		owners := b.place.Owners(ring.PartitionOf(s.bank.tags[0].keys[0]))
		if i := slices.Index(b.members, s.byID[owners[len(owners)-1]]); i >= 0 {
			b.lagging = b.members[i]
			b.members = append(slices.Delete(b.members, i, i+1), b.lagging)
		}
	}
	b.step(0)
}

// membersIn returns the nodes of s that are members in the topology of the backup.
func (b *simBackup) membersIn(s *simulation) (members []*simNode) {
	for _, m := range b.place.Members {
		if m.State != ring.Lost {
			members = append(members, s.byID[m.ID])
		}
	}
	return members
}

// step performs step number i of the attempt. Each of the three phases has one step for each member.
func (b *simBackup) step(i int) {
	s, count := b.sim, len(b.members)
	if b.isComplete = count > 0 && i == 3*count; b.isComplete {
		b.lagging = nil
		return
	}
	var n *simNode
	if count > 0 {
		n = b.members[i%count]
	}
	if n == nil || !n.up || n.paused || n.replica.Placement().Epoch != b.place.Epoch ||
		i >= count && n.replica != b.replicas[i%count] {
		for _, r := range b.replicas {
			r.PauseCommits(false)
		}
		if b.lagging = nil; !s.ending {
			s.net.After(100*time.Millisecond, b.begin)
		}
		return
	}
	delay := time.Millisecond
	switch i / count {
	case 0:
		n.replica.PauseCommits(true)
		b.replicas = append(b.replicas, n.replica)
	case 1:
		if b.last = s.net.Now(); i == count {
			b.first = b.last
		}
		if b.checkpoints = append(b.checkpoints, slices.Clone(n.disk.live)); i == 2*count-2 {
			delay = 500 * time.Millisecond
		}
	default:
		n.replica.PauseCommits(false)
	}
	s.net.After(time.Duration(b.rng.Int64N(int64(delay))), func() { b.step(i + 1) })
}

// historyOf returns what a restore must preserve. A request that had no response when the first
// checkpoint was taken is in doubt, whatever happened to it later.
func (b *simBackup) historyOf(t *bankTag) (history []*bankOp) {
	for _, o := range t.history {
		if o.begin <= b.last && (o.end == 0 || o.end >= b.first) {
			history = append(history, &bankOp{name: o.name, begin: o.begin, intent: o.intent})
		} else if o.begin <= b.last {
			history = append(history, o)
		}
	}
	return history
}

// check verifies T4 for the merge that a restore into a running cluster uses and, in every second
// seed with a backup, for a cluster that starts on the checkpoints.
func (b *simBackup) check() {
	s := b.sim
	if !b.isComplete {
		s.counters["backups that never completed"]++
		return
	}
	var sources []*mergeSource
	for i, n := range b.members {
		sources = append(sources, &mergeSource{store: &simDisk{live: b.checkpoints[i]}, self: n.id, place: b.place})
	}
	states := make([]bankState, len(s.bank.tags))
	err := eachMerged(sources, simWall, func(key []byte, values []version.Sibling) error {
		isKey := func(k []byte) bool { return bytes.Equal(k, key) }
		for i, t := range s.bank.tags {
			if k := slices.IndexFunc(t.keys[:], isKey); k >= 0 && len(values) == 1 {
				states[i][k] = string(values[0].Value)
				return nil
			}
		}
		s.failf("T4: the merged backup has %d values for the key %q", len(values), key)
		return nil
	})
	if s.counters["backups merged"]++; err != nil {
		s.failf("T4: merging the backup: %v", err)
	}
	for i, t := range s.bank.tags {
		t.check(s, "the merged backup", b.historyOf(t), finalRead(states[i]))
	}
	if s.seed%4 == 1 && s.failure == "" {
		b.checkRestoredCluster()
	}
}

// checkRestoredCluster starts a new simulation, without faults, on the checkpoints.
func (b *simBackup) checkRestoredCluster() {
	s := b.sim
	r := &simulation{seed: s.seed, setup: s.setup, rng: b.rng, stops: b.rng, net: simnet.New(s.seed),
		place: b.place, known: s.known, disks: s.disks, byID: map[ring.NodeID]*simNode{}, counters: s.counters}
	r.setup.late, r.setup.cold, r.checker = 0, false, newChecker(r)
	r.net.Faults = simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}
	for _, old := range s.nodes {
		n := &simNode{sim: r, id: old.id, name: old.name, disk: r.newDisk(), clock: 24 * time.Hour, spare: true}
		if i := slices.Index(b.members, old); i >= 0 {
			n.disk.live, n.disk.durable = slices.Clone(b.checkpoints[i]), slices.Clone(b.checkpoints[i])
			n.spare, n.joinTopology = false, old.joinTopology
		}
		r.nodes, r.byID[n.id] = append(r.nodes, n), n
	}
	members := b.membersIn(r)
	for _, n := range members {
		n.start()
	}
	r.net.Run(time.Second)
	// A member that was being removed may finish leaving, and stop, before it has responded.
	staying := slices.IndexFunc(b.place.Members, func(m ring.Member) bool {
		return m.State != ring.Leaving && m.State != ring.Lost
	})
	if _, err := r.recover(r.byID[b.place.Members[staying].ID], ring.Change{}); err != nil {
		s.failf("T4: recovering the restored cluster: %v", err)
		return
	}
	for _, t := range s.bank.tags {
		last := t.audit(r)
		if r.failure != "" {
			s.failf("T4: in the restored cluster at %s", r.failure)
		}
		t.check(s, "the restored cluster", b.historyOf(t), last)
	}
	s.counters["clusters restored"]++
}
