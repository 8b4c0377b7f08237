package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
)

// Backup is the part of a backup that one member has taken.
type Backup struct {
	pairs  simdisk.Pairs
	origin lsm.Origin
}

// BackUp returns the part of n in a backup of the given number of members. Parts belong to one
// backup if no time passes between them.
func (n *Node) BackUp(members int) Backup {
	return Backup{slices.Clone(n.Disk.Live),
		lsm.Origin{IsCopy: true, Taken: time.UnixMilli(n.Instant().WallMillis), Parts: members}}
}

// Restore ends the process of n if it runs, and gives it a new disk with the contents of a backup.
// The caller starts the node.
func (n *Node) Restore(from Backup) {
	if n.Up {
		n.Crash()
	}
	n.Disk = n.Cluster.NewDisk()
	n.Disk.Live = slices.Clone(from.pairs)
	n.Disk.Durable = slices.Clone(from.pairs)
	n.Disk.Origin, n.Disk.IsUnusedCopy = from.origin, true
	n.spare, n.Lost, n.wasReverted = false, false, false
}

// diskOrigin returns what the starting process of n finds out about its disk. The random number has
// its own generator, so that it shifts no other draw.
func (n *Node) diskOrigin() replica.DiskOrigin {
	rng := rand.New(rand.NewPCG(n.Cluster.seed, n.Disk.Number<<32|uint64(n.Process)))
	return replica.DiskOrigin{Origin: n.Disk.Origin, IsFirstStart: n.Disk.IsUnusedCopy,
		Now: time.UnixMilli(n.Instant().WallMillis), Random: rng.Uint64()}
}

// snapshot is a copy of the disks of all members. It serves as a backup, from which restore starts
// a second cluster. disks[i] belongs to members[i].
type snapshot struct {
	place   *ring.Placement
	members []*Node
	disks   []simdisk.Pairs
}

// takeSnapshot copies the disks, if all members are running and agree on a topology without moves.
// Each member must also have its own data on its recorded disk, and a change feed must be enabled,
// because the snapshot is for checkRestoredWatcher. Otherwise it returns nil.
func (s *Cluster) takeSnapshot() *snapshot {
	if !s.allUp() {
		return nil
	}
	c := &snapshot{place: s.AnyUp().Core.Env.Place}
	for _, m := range c.place.Members {
		n := s.ByID[m.ID]
		if !n.Up || m.State != ring.Full {
			return nil
		}

		e := n.Core.Env
		isSettled := e.Stored == c.place.Epoch && !c.place.IsMoving()
		hasOwnData := !e.StartedEmpty && e.OnRecordedDisk()
		if !isSettled || !hasOwnData || len(e.Topology.Settings.Feeds()) == 0 {
			return nil
		}

		c.members = append(c.members, n)
		c.disks = append(c.disks, slices.Clone(n.Disk.Live))
	}
	return c
}

// restore starts a new simulation, without faults, on a snapshot, and recovers that cluster. After
// a failure it returns nil. The nodes get disks with new IDs, and clocks that are a day ahead. See
// recovery.go for the recovery.
func (s *Cluster) restore(from *snapshot, rng *rand.Rand) *Cluster {
	r := &Cluster{seed: s.seed, Setup: s.Setup, Rand: rng, stops: rng, Net: simnet.New(s.seed),
		Place: from.place, Known: s.Known, Disks: s.Disks, ByID: map[ring.NodeID]*Node{},
		Counters: s.Counters}
	r.Setup.Late = 0
	r.Setup.Cold = false
	r.Setup.TwoPhase = false // it has no clients
	r.Checker = newChecker(r)
	r.Net.Faults = simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}

	for _, old := range s.Nodes {
		n := &Node{Cluster: r, ID: old.ID, Name: old.Name, Disk: r.NewDisk(), Clock: 24 * time.Hour,
			spare: true}
		if i := slices.Index(from.members, old); i >= 0 {
			n.Restore(Backup{from.disks[i], lsm.Origin{IsCopy: true}})
			n.joinTopology = old.joinTopology
		}
		r.Nodes = append(r.Nodes, n)
		r.ByID[n.ID] = n
	}

	for _, m := range from.place.Members {
		if m.State != ring.Lost {
			r.ByID[m.ID].Start()
		}
	}

	r.Net.Run(time.Second)
	// A member that was being removed may finish leaving, and stop, before it has responded.
	staying := slices.IndexFunc(from.place.Members, func(m ring.Member) bool {
		return m.State != ring.Leaving && m.State != ring.Lost
	})
	if _, err := r.Recover(r.ByID[from.place.Members[staying].ID], ring.Change{}); err != nil {
		s.Failf("recovering the restored cluster: %v", err)
		return nil
	}
	return r
}
