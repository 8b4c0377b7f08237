package core_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The invariant: whatever disks are lost, reverted or restored, in whatever order the nodes start, and however the
// network is split, a default or linearizable read returns the last acknowledged write or an error. The exceptions are
// a loss that an operator has accepted, as by restoring all members, and one of which no running node can know. Even
// then, the versions of a linearizable key keep increasing.
func TestLostDiskSimulation(t *testing.T) {
	testform.SkipRace(t, "each seed has one goroutine")
	first, seeds := uint64(1), testform.Size[uint64](1, 2, 6)
	switch {
	case *sim.Seed != 0:
		first, seeds = *sim.Seed, 1
	case *sim.Budget > 0:
		first, seeds = uint64(time.Now().UnixNano()), 1<<62
	case ring.Partitions < 1024 && !testing.Short():
		seeds = 100
	}

	total := map[string]int{}
	began := time.Now()
	for seed := first; seed < first+seeds && (*sim.Budget == 0 || time.Since(began) < *sim.Budget); seed++ {
		newDiskStory(t, seed, total).run()
		total["seeds"]++
	}
	for _, name := range slices.Sorted(maps.Keys(total)) {
		t.Logf("proof: disks %s %d", name, total[name])
	}
	for _, name := range []string{"reads after a revert", "reads after a restore", "accepted losses", "distant nodes",
		"restored clusters", "rejected copies", "refused mixes of backups"} {
		if total["seeds"] >= 100 && total[name] == 0 {
			t.Errorf("the seeds have no %s", name)
		}
	}
}

// diskStory is one seed of TestLostDiskSimulation. Each step changes one thing, lets the cluster settle, and then reads
// and writes all keys.
type diskStory struct {
	t      *testing.T
	seed   uint64
	rng    *rand.Rand
	s      *sim.Cluster
	counts map[string]int
	steps  []string

	disks        map[*sim.Node]*diskHistory
	losses       int // disks that were wiped, reverted or restored
	reverts      int
	restores     int
	backups      []clusterBackup // none unless the story restores
	keys         []string
	written      int               // the value of the last writes
	acknowledged map[string]int    // by key
	versions     map[string]uint64 // the last acknowledged one of each linearizable key
}

// diskHistory is what a disk has been through, and so what its node can know.
type diskHistory struct {
	starts  int
	met     map[*sim.Node]int // the last start of each peer that it has seen
	isEmpty bool
	isCopy  bool // it was restored, and the topology does not record it
	// revertedTo is the number of starts that a reverted disk has had. It is 0 once a peer has told the node.
	revertedTo int

	image       *simdisk.Image
	imageStarts int
	imageMet    map[*sim.Node]int
}

func newDiskStory(t *testing.T, seed uint64, counts map[string]int) *diskStory {
	d := &diskStory{t: t, seed: seed, rng: rand.New(rand.NewPCG(seed, 23)), counts: counts,
		disks: map[*sim.Node]*diskHistory{}, acknowledged: map[string]int{}, versions: map[string]uint64{}}
	d.s = sim.New(t, seed, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: []int{3, 5, 9}[seed%3], Replicas: 3, Moves: true, CAS: true, Length: time.Second,
			JudgesPeers: true, Faults: simnet.Faults{Delay: time.Millisecond, Jitter: 3 * time.Millisecond}}
		if seed%7%3 == 2 { // round trips of 60 to 80 ms
			c.Faults.Delay = time.Duration(30+seed%8) * time.Millisecond
			counts["distant nodes"]++
		}
	})
	for _, n := range d.s.Nodes {
		d.disks[n] = &diskHistory{starts: 1, met: map[*sim.Node]int{}}
	}
	for i := range 12 {
		d.keys = append(d.keys, fmt.Sprint("k", i), fmt.Sprint("atomic/k", i))
	}
	d.s.RunFor(5 * time.Second)
	return d
}

func (d *diskStory) failf(format string, args ...any) {
	d.t.Fatalf("seed %d: %s\nafter %s\nrepeat: %s", d.seed, fmt.Sprintf(format, args...),
		strings.Join(slices.Compact(d.steps), ", "), sim.RepeatCommand(d.t, d.seed))
}

func (d *diskStory) run() {
	d.write()
	steps, scene := 10, d.loseLatestWrites
	if d.seed%5 >= 2 && d.seed%5 <= 3 {
		d.beginWithBackups()
		steps, scene = 5, d.restoreOwners
	}
	for step := range steps {
		if step == int(d.seed%4) {
			scene()
		} else {
			d.change()
		}
		d.settle()
		d.read()
		if d.rng.IntN(3) > 0 {
			d.write()
		}
	}
	d.finish()
}

// owners returns the owners of one key in random order. Faults prefer them, so that large clusters lose majorities too.
func (d *diskStory) owners() []*sim.Node {
	owners, _ := d.s.Owners(d.keys[d.seed/3%2])
	d.rng.Shuffle(len(owners), func(i, j int) { owners[i], owners[j] = owners[j], owners[i] })
	return owners
}

// loseLatestWrites lets one owner miss writes. Another then loses them, and the third stops or loses them too.
func (d *diskStory) loseLatestWrites() {
	owners := d.owners()
	d.snapshot(owners[1])
	d.snapshot(owners[2])
	d.settle()
	d.crash(owners[0])
	d.write()
	d.write() // the first may have waited for a leader

	losses := []func(*sim.Node){d.wipe, d.revert, d.crash, d.crash}
	losses[d.rng.IntN(2)](owners[1])
	losses[d.rng.IntN(4)](owners[2])
	for _, i := range d.rng.Perm(2) {
		d.start(owners[i])
	}
	d.start(owners[1]) // it may have needed the other
}

func (d *diskStory) note(step string, n *sim.Node) {
	d.steps = append(d.steps, step+" "+n.Name)
	d.counts[step]++
}

// change stops, starts, wipes, reverts or restores a node, or splits or heals the network.
func (d *diskStory) change() {
	n := d.s.Nodes[d.rng.IntN(len(d.s.Nodes))]
	if d.rng.IntN(4) > 0 {
		n = d.owners()[0]
	}

	switch choice := d.rng.IntN(10); {
	case choice == 0:
		d.split(n)
	case choice == 1:
		d.note("heals", n)
		d.s.HealNetwork()
	case !n.Up:
		d.start(n)
	case choice == 2 && d.backups != nil:
		d.restoreMember(n)
	default:
		[]func(*sim.Node){d.crash, d.snapshot, d.revert, d.wipe}[choice%4](n)
	}
}

func (d *diskStory) crash(n *sim.Node) {
	if n.Up {
		d.note("crashes", n)
		n.Crash()
	}
}

// snapshot stops a running node for a snapshot of its disk.
func (d *diskStory) snapshot(n *sim.Node) {
	if h := d.disks[n]; n.Up && !h.isCopy {
		d.note("snapshots", n)
		n.Crash()
		image := n.Snapshot()
		h.image, h.imageStarts, h.imageMet = &image, h.starts, maps.Clone(h.met)
		d.start(n)
	}
}

// revert returns a disk to its snapshot, if another disk has seen the node since.
func (d *diskStory) revert(n *sim.Node) {
	if h := d.disks[n]; h.image != nil && len(d.witnesses(n, h.imageStarts)) > 0 {
		d.note("reverts", n)
		n.Revert(*h.image)
		h.revertedTo, h.met, h.image = h.imageStarts, h.imageMet, nil
		d.losses++
		d.reverts++
	}
}

// split separates n and some other nodes from the rest.
func (d *diskStory) split(n *sim.Node) {
	d.separate(func(a *sim.Node) bool { return a == n || d.rng.IntN(4) == 0 })
}

func (d *diskStory) separate(isApart func(*sim.Node) bool) {
	d.s.HealNetwork()
	side := map[*sim.Node]bool{}
	for _, a := range d.s.Nodes {
		if side[a] = isApart(a); side[a] {
			d.note("separates", a)
		}
	}
	for _, a := range d.s.Nodes {
		for _, b := range d.s.Nodes {
			if side[a] != side[b] {
				d.s.Net.Cut(a.Name, b.Name)
				a.LinkBreaks(b)
			}
		}
	}
}

func (d *diskStory) wipe(n *sim.Node) {
	d.note("wipes", n)
	if n.Up {
		n.Crash()
	}
	n.Disk = d.s.NewDisk()
	n.Wiped = true
	d.disks[n] = &diskHistory{starts: d.disks[n].starts, met: map[*sim.Node]int{}, isEmpty: true}
	d.losses++
}

func (d *diskStory) areConnected(a, b *sim.Node) bool {
	return a != b && !d.s.Net.IsCut(a.Name, b.Name)
}

// witnesses returns the nodes whose disks have seen n after a given start.
func (d *diskStory) witnesses(n *sim.Node, start int) []*sim.Node {
	return slices.DeleteFunc(slices.Clone(d.s.Nodes), func(m *sim.Node) bool { return d.disks[m].met[n] <= start })
}

// start starts a node. An empty one first joins through a member, as a real node does. A reverted one stays down until
// a running node can know of the revert.
func (d *diskStory) start(n *sim.Node) {
	d.wipeIfRejected(n)
	h := d.disks[n]
	isReachable := func(m *sim.Node) bool { return m.Up && d.areConnected(n, m) }
	join := n.Joining()
	join.Addr = "" // it keeps its address
	switch at := slices.IndexFunc(d.s.Nodes, isReachable); {
	case n.Up || n.Lost:
		return
	case h.revertedTo > 0 && !slices.ContainsFunc(d.witnesses(n, h.revertedTo), isReachable):
		return
	case !h.isEmpty:
		n.Start()
	case at < 0 || !d.admits(d.s.Nodes[at], join):
		d.counts["refused joins"]++
		return
	default:
		n.Joined(d.s.Nodes[at].Core.Env.Known)
	}
	d.note("starts", n)
	h.starts++
	h.isEmpty, h.revertedTo = false, 0
}

// admits reports whether an empty node may start after it has asked the member at.
func (d *diskStory) admits(at *sim.Node, join ring.Change) bool {
	err := d.s.ChangeMembers(at, join)
	return at.Up && (err == nil || at.Core.Env.Topology.AdmitsUnrecorded(join))
}

// settle gives the nodes time to connect, and sometimes to catch up.
func (d *diskStory) settle() {
	d.s.RunFor([]time.Duration{time.Second, time.Second, 15 * time.Second}[d.rng.IntN(3)])
	for _, a := range d.s.Nodes {
		for _, b := range d.s.Nodes {
			if a.Up && b.Up && d.areConnected(a, b) && !d.disks[a].isCopy && !d.disks[b].isCopy {
				d.disks[a].met[b] = d.disks[b].starts
			}
		}
	}
}

// callAll sends a request for each key to a random node that is up, and passes on the successful responses.
func (d *diskStory) callAll(request func(key string) *wire.Op, done func(key string, body []byte)) (failed int) {
	up := slices.DeleteFunc(slices.Clone(d.s.Nodes), func(n *sim.Node) bool { return !n.Up })
	failed = len(d.keys)
	pending := 0
	for i := 0; i < len(d.keys) && len(up) > 0; i++ {
		pending++
		d.s.Send(up[d.rng.IntN(len(up))], request(d.keys[i]), time.Second, func(response []byte) {
			pending--
			if body, err := wire.DecodeResponse(response); err == nil {
				failed--
				done(d.keys[i], body)
			}
		})
	}
	if !d.s.RunAtMost(10*time.Second, func() bool { return pending == 0 }) || d.s.Failure != "" {
		d.failf("%d requests have no response; %s", pending, d.s.Failure)
	}
	return failed
}

func isLinearizable(key string) bool { return strings.HasPrefix(key, "atomic/") }

func (d *diskStory) write() (failed int) {
	d.written++
	value := []byte(strconv.Itoa(d.written))
	return d.callAll(func(key string) *wire.Op {
		if isLinearizable(key) {
			return &wire.Op{Kind: wire.KindChange, Key: []byte(key), Make: wire.Change{Value: value}}
		}
		return &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: value, Durability: lsm.Sync}
	}, func(key string, body []byte) {
		if isLinearizable(key) {
			outcome, err := wire.DecodeOutcome(body)
			if err != nil || outcome.Version <= d.versions[key] {
				d.failf("%s has the version %d after %d; %v", key, outcome.Version, d.versions[key], err)
			}
			d.versions[key] = outcome.Version
		}
		d.acknowledged[key] = d.written
		d.counts["acknowledged writes"]++
	})
}

// read checks the invariant. A write with an unknown outcome may take effect at any later time, so only a value from
// before the last acknowledged write is wrong, and only if that write is missing.
func (d *diskStory) read() (failed int) {
	return d.callAll(func(key string) *wire.Op {
		return &wire.Op{Kind: wire.KindRead, Key: []byte(key)}
	}, func(key string, body []byte) {
		response, err := wire.DecodeOpResponse(body, true)
		isCurrent := func(value []byte) bool {
			n, _ := strconv.Atoi(string(value))
			return n >= d.acknowledged[key]
		}
		if err != nil || (d.acknowledged[key] > 0 && !slices.ContainsFunc(response.Values, isCurrent)) {
			d.failf("%s is %q after %d was acknowledged; %v", key, response.Values, d.acknowledged[key], err)
		}
		d.counts["reads"]++
		d.counts["reads after a revert"] += min(d.reverts, 1)
		d.counts["reads after a restore"] += min(d.restores, 1)
		d.counts["reads after several losses"] += min(d.losses/2, 1)
	})
}

// finish ends all faults. One lost disk then needs no operator, and more need at most the acceptance of the loss.
func (d *diskStory) finish() {
	d.s.HealNetwork()
	hasAccepted := false
	for round := 0; ; round++ {
		for _, n := range d.s.Nodes {
			h := d.disks[n]
			if (h.revertedTo > 0 && len(d.witnesses(n, h.revertedTo)) == 0) || (h.isCopy && round > 1) {
				d.wipe(n)
			}
			d.start(n)
		}
		d.s.RunFor(10 * time.Second)

		isDown := func(n *sim.Node) bool { return !n.Up && !n.Lost }
		switch {
		case !slices.ContainsFunc(d.s.Nodes, isDown) && d.read()+d.write() == 0:
			return
		case !slices.ContainsFunc(d.s.Nodes, func(n *sim.Node) bool { return !d.disks[n].isEmpty }):
			return // only a backup is left
		case round == 16:
			d.failf("the cluster stays unavailable; a node is down: %v; the loss is accepted: %v",
				slices.ContainsFunc(d.s.Nodes, isDown), hasAccepted)
		case round >= 6 && d.losses > 1:
			if err := d.acceptLoss(); err != nil {
				d.steps = append(d.steps, err.Error())
			} else if !hasAccepted {
				hasAccepted = true
				d.counts["accepted losses"]++
			}
			clear(d.acknowledged)
		}
	}
}

// acceptLoss does what health tells the operator. Empty nodes cannot join without a majority of the voters, and are
// then declared dead.
func (d *diskStory) acceptLoss() error {
	var dead []ring.NodeID
	for _, n := range d.s.Nodes {
		if d.disks[n].isEmpty && !n.Lost {
			dead = append(dead, n.ID)
		}
	}
	at := slices.IndexFunc(d.s.Nodes, func(n *sim.Node) bool { return n.Up })
	if len(dead) == 0 || at < 0 {
		return d.s.AcceptLoss()
	}

	_, err := d.s.Recover(d.s.Nodes[at], ring.Change{Lost: dead, AcceptLoss: true})
	for _, id := range dead {
		d.s.ByID[id].Lost = err == nil
	}
	return err
}
