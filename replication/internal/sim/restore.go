package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
)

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
	r.Checker = newChecker(r)
	r.Net.Faults = simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}

	for _, old := range s.Nodes {
		n := &Node{Cluster: r, ID: old.ID, Name: old.Name, Disk: r.NewDisk(), Clock: 24 * time.Hour,
			spare: true}
		if i := slices.Index(from.members, old); i >= 0 {
			n.Disk.Live = slices.Clone(from.disks[i])
			n.Disk.Durable = slices.Clone(from.disks[i])
			n.spare = false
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
