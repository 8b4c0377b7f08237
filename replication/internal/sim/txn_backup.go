package sim

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/offlinemerge"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// backup takes checkpoints during the faults, with the steps of package checkpoint: it pauses all
// members, copies their disks, and resumes them, one member at a time. It repeats the attempt if a
// member has restarted or has another topology.
//
// The pause holds back the commits of transactions only (Replica.PauseCommits), not the process.
// The invariant T4 is that the checkpoints together have a state that the history of the bank
// workload (see txn.go) allows, and so no partial transaction.
type backup struct {
	sim *Cluster
	rng *rand.Rand

	members     []*Node
	replicas    []*replica.Replica // of the members' processes when they were paused
	place       *ring.Placement
	checkpoints []simdisk.Pairs
	first, last time.Duration // when the first and the last checkpoint were taken
	lagging     *Node         // during an attempt; see bank.lagging
	isComplete  bool
}

func newBackup(s *Cluster) *backup {
	b := &backup{sim: s, rng: rand.New(rand.NewPCG(s.seed, 4))}
	s.Net.After(s.Setup.Length/4+time.Duration(b.rng.Int64N(int64(s.Setup.Length/2))), b.begin)
	return b
}

func (b *backup) begin() {
	s := b.sim
	b.members = nil
	b.replicas = nil
	b.checkpoints = nil

	// A random node supplies the topology. If it is down, step finds no members and begins again.
	if n := s.Nodes[b.rng.IntN(len(s.Nodes))]; n.Up {
		b.place = n.Replica.Placement()
		b.members = b.membersIn(s)
		b.rng.Shuffle(len(b.members), func(i, j int) {
			b.members[i], b.members[j] = b.members[j], b.members[i]
		})
		// A transaction is most easily torn if an owner that lags takes its checkpoint last.
		owners := b.place.Owners(ring.PartitionOf(s.bank.tags[0].keys[0]))
		if i := slices.Index(b.members, s.ByID[owners[len(owners)-1]]); i >= 0 {
			b.lagging = b.members[i]
			b.members = append(slices.Delete(b.members, i, i+1), b.lagging)
		}
	}
	b.step(0)
}

// membersIn returns the nodes of s that are members in the topology of the backup.
func (b *backup) membersIn(s *Cluster) (members []*Node) {
	for _, m := range b.place.Members {
		if m.State != ring.Lost {
			members = append(members, s.ByID[m.ID])
		}
	}
	return members
}

// step performs step number i of the attempt. Each of the three phases (pause, copy and resume) has
// one step for each member.
func (b *backup) step(i int) {
	s := b.sim
	count := len(b.members)
	b.isComplete = count > 0 && i == 3*count
	if b.isComplete {
		b.lagging = nil
		return
	}

	var n *Node
	if count > 0 {
		n = b.members[i%count]
	}

	isUsable := n != nil && n.Up && !n.Paused && n.Replica.Placement().Epoch == b.place.Epoch
	hasRestarted := isUsable && i >= count && n.Replica != b.replicas[i%count]
	if !isUsable || hasRestarted {
		for _, r := range b.replicas {
			r.PauseCommits(false)
		}
		b.lagging = nil
		if !s.Ending {
			s.Net.After(100*time.Millisecond, b.begin)
		}
		return
	}

	delay := time.Millisecond
	switch i / count {
	case 0: // pause
		n.Replica.PauseCommits(true)
		b.replicas = append(b.replicas, n.Replica)
	case 1: // copy
		b.last = s.Net.Now()
		if i == count {
			b.first = b.last
		}
		b.checkpoints = append(b.checkpoints, slices.Clone(n.Disk.Live))
		// Delay the last checkpoint, so that the disks are copied at different times.
		if i == 2*count-2 {
			delay = 500 * time.Millisecond
		}
	default: // resume
		n.Replica.PauseCommits(false)
	}
	s.Net.After(time.Duration(b.rng.Int64N(int64(delay))), func() { b.step(i + 1) })
}

// historyOf returns what a restore must preserve. A request that had no response when the first
// checkpoint was taken is in doubt, whatever happened to it later.
func (b *backup) historyOf(t *bankTag) (history []*bankOp) {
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
func (b *backup) check() {
	s := b.sim
	if !b.isComplete {
		s.Counters["backups that never completed"]++
		return
	}

	var sources []*offlinemerge.Source
	for i, n := range b.members {
		sources = append(sources, &offlinemerge.Source{Self: n.ID, Place: b.place,
			Store: &simdisk.Disk{Live: b.checkpoints[i]}})
	}

	states := make([]bankState, len(s.bank.tags))
	err := offlinemerge.Each(sources, fixture.WallMillis,
		func(key []byte, values []version.Sibling) error {
			isKey := func(k []byte) bool { return bytes.Equal(k, key) }
			for i, t := range s.bank.tags {
				if k := slices.IndexFunc(t.keys[:], isKey); k >= 0 && len(values) == 1 {
					states[i][k] = string(values[0].Value)
					return nil
				}
			}
			s.Failf("T4: the merged backup has %d values for the key %q", len(values), key)
			return nil
		})

	s.Counters["backups merged"]++
	b.countIntents()
	if err != nil {
		s.Failf("T4: merging the backup: %v", err)
	}
	for i, t := range s.bank.tags {
		t.check(s, "the merged backup", b.historyOf(t), finalRead(states[i]))
	}
	if s.seed%4 == 1 && s.Failure == "" { // only odd seeds have a backup
		b.checkRestoredCluster()
	}
}

// countIntents counts the intents in the latest commit records of the checkpoints.
func (b *backup) countIntents() {
	latest := func(part ring.Partition) cas.Commit {
		var rec cas.Record
		for _, pairs := range b.checkpoints {
			if r, _ := cas.RecordOf(pairs.Object(part, cas.CommitKey(part))); r.At > rec.At {
				rec = r
			}
		}
		content, _ := cas.DecodeCommit(rec.Value)
		return content
	}
	for part := range ring.Partition(ring.Partitions) {
		for _, in := range latest(part).Intents {
			isOwn := func(m cas.Mark) bool { return m.ID == in.ID }
			if slices.ContainsFunc(latest(in.Home).Marks, isOwn) {
				b.sim.Counters["backups with an intent and its mark"]++
			} else {
				b.sim.Counters["backups with an intent but no mark"]++
			}
		}
	}
}

// checkRestoredCluster checks a cluster that starts on the checkpoints.
func (b *backup) checkRestoredCluster() {
	s := b.sim
	r := s.restore(&snapshot{b.place, b.members, b.checkpoints}, b.rng)
	if r == nil {
		return
	}
	for _, t := range s.bank.tags {
		last := t.audit(r)
		r.awaitFinished()
		if r.Failure != "" {
			s.Failf("T4: in the restored cluster at %s", r.Failure)
		}
		t.check(s, "the restored cluster", b.historyOf(t), last)
	}
	s.Counters["clusters restored"]++
}
