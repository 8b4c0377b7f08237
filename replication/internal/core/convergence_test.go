package core_test

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Each of dataLosses injects a fault and ends it. It returns the size of the data that replicas then lack.
var dataLosses = []func(*recovery) int64{(*recovery).missWrites, (*recovery).loseDisk, (*recovery).interruptJoin}

// TestConvergenceSimulation checks the time and the traffic of recoveries. Unlike the other simulations, it has
// enough data for the bandwidth to matter, and knows how much of it is missing.
func TestConvergenceSimulation(t *testing.T) {
	testform.Slow(t)
	began, first, seeds := time.Now(), uint64(1), testform.Size[uint64](3, 3, 4)
	switch {
	case *sim.Seed != 0:
		first, seeds = *sim.Seed, 1
	case *sim.Budget > 0:
		first = uint64(began.UnixNano())
	}
	for seed := first; seed < first+seeds || time.Since(began) < *sim.Budget; seed++ {
		r := &recovery{Cluster: sim.AtomicCluster(t, 3, 3), t: t, rng: rand.New(rand.NewPCG(seed, 0)),
			bucket: []string{"plain", "atomic"}[seed%2], tags: []int{4, 1 << 20}[seed/3%2]}
		r.write(3000)
		r.SetLinks(sim.DrawLinks(r.rng))
		missing := dataLosses[seed%3](r)
		r.BeginConvergence().Await(missing, sim.Overhead{Timers: 6 * time.Second, Comparisons: 1}, r.remaining)
		if r.Failure != "" {
			t.Errorf("%s\nrepeat: %s\n%v", r.Failure, sim.RepeatCommand(t, seed), r.Cluster)
		}
	}
}

// recovery is one seed of TestConvergenceSimulation.
type recovery struct {
	*sim.Cluster
	t      *testing.T
	rng    *rand.Rand
	bucket string
	tags   int // few hash tags make large partitions
	keys   int
}

// write adds keys with values of 50 to 2,000 bytes through the first node.
func (r *recovery) write(keys int) {
	pending := 0
	for range keys {
		r.keys++
		op := &wire.Op{Kind: wire.KindWrite, Key: fmt.Appendf(nil, "%s/{%d}%d", r.bucket, r.keys%r.tags, r.keys),
			Value: make([]byte, 50+r.rng.IntN(1951)), Level: ring.Quorum, Durability: lsm.Sync}
		pending++
		r.Send(r.Nodes[0], op, 10*time.Second, func(response []byte) {
			pending--
			if _, err := wire.DecodeResponse(response); err != nil {
				r.Failf("write %s: %v", op.Key, err)
			}
		})
		r.RunAtMost(time.Minute, func() bool { return pending < 64 })
	}
	r.RunAtMost(time.Minute, func() bool { return pending == 0 })
	r.RunFor(3 * time.Second)
}

func (r *recovery) missWrites() int64 {
	n := r.Nodes[2]
	n.Crash()
	r.write(1000)
	n.Start()
	return r.Nodes[0].DataBytes() - n.DataBytes()
}

func (r *recovery) loseDisk() int64 {
	r.ReplaceDisk(r.Nodes[2])
	return r.Nodes[0].DataBytes()
}

// interruptJoin kills a joining node after its disk has filled, and frees the space after its restart.
func (r *recovery) interruptJoin() int64 {
	n, size := r.AddSpare("n4"), r.Nodes[0].DataBytes()
	n.Disk.IngestBytes = 256 << 10
	n.Disk.LimitFreeSpace(simdisk.ReserveBytes + r.rng.Int64N(size/4))
	if err := r.Join(n, r.Nodes[0]); err != nil {
		r.t.Fatal(err)
	}
	r.RunFor(time.Duration(r.rng.IntN(4000)) * time.Millisecond)
	n.Crash()
	n.Start()
	r.RunFor(time.Duration(r.rng.IntN(2000)) * time.Millisecond)
	n.Disk.Space.Limit = 0
	return size - n.DataBytes()
}

// remaining compares the Merkle roots, which cover all bucket types, and requires every owner's vote.
func (r *recovery) remaining() string {
	if left := r.Checker.Converged(); left != "" {
		return left
	}
	for part := range ring.Partition(ring.Partitions) {
		owners := r.Place.Owners(part)
		for _, id := range owners {
			n := r.ByID[id]
			if n.Replica.Root(part) != r.ByID[owners[0]].Replica.Root(part) || !n.Replica.CanVote(part) {
				return fmt.Sprintf("%s differs from %s or cannot vote in partition %d", id, owners[0], part)
			}
		}
	}
	return ""
}
