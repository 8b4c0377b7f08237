package repair_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// hasAll checks that n has each of the given objects, or a later version of it.
func hasAll(e *sim.PartitionMove, n *sim.Node, objects map[string]version.Object) {
	e.T.Helper()
	has := e.Holds(n)
	for key, o := range objects {
		if !slices.Contains([]version.Order{version.Equal, version.After}, has[key].Clock.Compare(o.Clock)) {
			e.T.Errorf("%s lacks %s: %s, not %s", n.ID, key, sim.DescribeObject(has[key]), sim.DescribeObject(o))
		}
	}
	e.Checker.Trees(n)
	if e.Failure != "" {
		e.T.Error(e.Failure)
	}
}

func TestNewOwnerStreamsWholePartition(t *testing.T) {
	e := sim.NewPartitionMove(t, 500, 1000)
	if _, err := e.Call(e.OtherOwners[0], &wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(7)), Tombstone: true,
		Level: ring.All}); err != nil {
		t.Fatal(err)
	}
	large := string(make([]byte, 2<<20))
	if _, err := e.Put(e.OtherOwners[0], e.Key(8), large, ring.All, true); err != nil {
		t.Fatal(err)
	}
	objects := e.Holds(e.OldOwner)
	bytes := 0
	for key, o := range objects {
		bytes += len(key) + len(o.AppendTo(nil))
	}
	e.StartCopying()
	e.Until(5*time.Second, "the new owner has the data", e.IsStreamed)
	hasAll(e, e.NewOwner, objects)
	c := &e.NewOwner.Core.Counts
	if c.PulledBytes != uint64(bytes) {
		t.Errorf("of %d bytes, %d were streamed", bytes, c.PulledBytes)
	}
	if o := e.NewOwner.Disk.Durable.Object(e.Part, []byte(e.Key(7))); !o.Deleted() {
		t.Errorf("the tombstone came as %s", sim.DescribeObject(o))
	}
}

// Streaming completes under writes, message loss, and crashes of the new owner and its sources.
// Data is not sent twice, unless a crash lost it.
func TestNewOwnerStreamsPartitionDuringFaults(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const keys, valueBytes = 150, 20_000
	for seed := range testform.Size[uint64](1, 3, 6) {
		e := sim.NewPartitionMove(t, keys, valueBytes)
		rng := rand.New(rand.NewPCG(seed, 0))
		e.Net.Faults.Loss = float64(seed%3) * 0.05
		stop, n := false, 0
		var write func()
		write = func() {
			if n++; !stop {
				op := &wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(rng.IntN(50))), Value: fmt.Append(nil, n),
					Durability: lsm.Sync}
				e.Send(e.OtherOwners[0], op, sim.Timeout, func([]byte) { e.Net.After(time.Millisecond, write) })
			}
		}
		write()
		began := e.NewOwner.Core.Counts.PulledBytes
		e.StartCopying()
		var sent uint64
		for range 3 {
			process := e.NewOwner.Process
			e.RunFor(time.Duration(rng.IntN(20)) * time.Millisecond)
			if victim := []*sim.Node{e.NewOwner, e.OldOwner, e.OtherOwners[1]}[rng.IntN(3)]; !e.IsStreamed() {
				sent += e.NewOwner.Core.Counts.PulledBytes - began
				victim.Crash()
				e.RunFor(100 * time.Millisecond)
				victim.Start()
				if began = 0; e.NewOwner.Process == process {
					began = e.NewOwner.Core.Counts.PulledBytes
				}
			}
		}
		e.Until(time.Minute, "the new owner has the data", e.IsStreamed)
		objects := e.Holds(e.OldOwner)
		sent += e.NewOwner.Core.Counts.PulledBytes - began
		stop = true
		e.Net.Faults.Loss = 0
		e.RunFor(20 * time.Second)
		hasAll(e, e.NewOwner, objects)
		if maximum := uint64(keys * valueBytes * 12 / 10); sent > maximum {
			t.Errorf("seed %d: %d bytes were sent, of %d", seed, sent, keys*valueBytes)
		}
	}
}

// The new owner must not stream from a node that still accepts writes for the previous owners. It
// would miss an acknowledged write whose coordinator does not know of the move.
func TestNewOwnerWaitsForTheFence(t *testing.T) {
	e := sim.NewPartitionMove(t, 10, 10)
	coordinator := e.OtherOwners[1]
	e.OldOwner.Stalled = 50 * time.Millisecond
	e.Net.Cut(coordinator.Name, e.OtherOwners[0].Name)
	e.Net.Cut(e.OtherOwners[0].Name, coordinator.Name)
	e.Net.Cut(e.NewOwner.Name, coordinator.Name)
	acked := false
	key := []byte(e.Key(100))
	op := &wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte("late"), Level: ring.Quorum, Strict: true,
		HasContext: true, Context: version.EncodeContext(nil, 0, sim.ClusterID, key)}
	e.Send(coordinator, op, sim.Timeout, func(response []byte) {
		_, err := wire.DecodeResponse(response)
		acked = response != nil && err == nil
	})
	e.RunFor(5 * time.Millisecond)               // the write is in flight to the store
	e.Net.Cut(coordinator.Name, e.OldOwner.Name) // or the coordinator would ask it for the topology
	e.Decide(t, func(part ring.Partition, o *ring.Ownership) {
		if part == e.Part {
			e.Copying(o)
		}
	})
	for _, n := range []*sim.Node{e.OtherOwners[0], e.OldOwner, e.NewOwner} {
		e.Tell(n)
	}
	e.Until(5*time.Second, "the write is acknowledged", func() bool { return acked })
	if coordinator.Core.Env.Place.Epoch == e.Place.Epoch {
		t.Fatal("the coordinator has heard of the move")
	}
	e.Until(5*time.Second, "the new owner has the data", e.IsStreamed)
	if !e.NewOwner.Has(string(key)) {
		t.Error("the new owner lacks an acknowledged write")
	}
}

// If a move stalls because the new owner's disk is full, that node is reported as the cause.
func TestMoveReportsFailingStore(t *testing.T) {
	e := sim.NewPartitionMove(t, 10, 100)
	e.NewOwner.Disk.Full = true
	e.StartCopying()
	faulty := func() ring.NodeID { return e.NewOwner.Core.Topology.Rebalancer.View().Faulty(e.Part, e.NewOwner.ID) }
	e.Until(5*time.Second, "the full disk is known", func() bool { return faulty() == e.NewOwner.ID })
	e.NewOwner.Disk.Full = false
	e.Until(10*time.Second, "all is copied", func() bool { return e.IsStreamed() && faulty() == "" })
}

// The explanation of a moving key includes the node to which it is being copied.
func TestExplainIncludesNewOwner(t *testing.T) {
	e := sim.NewPartitionMove(t, 1, 10)
	e.StartCopying()
	body, err := e.CallRaw(e.OldOwner, &wire.Op{Kind: wire.KindExplain, Key: []byte(e.Key(0))})
	var x wire.Explanation
	if err = errors.Join(err, json.Unmarshal(body, &x)); err != nil {
		t.Fatal(err)
	}
	for i, r := range x.Replicas {
		if r.Owner != (i < 3) {
			t.Errorf("%s is an owner: %v", r.Node, r.Owner)
		}
	}
	if len(x.Replicas) != 4 || x.Replicas[3].Node != e.NewOwner.ID {
		t.Errorf("%d nodes are named: %+v", len(x.Replicas), x.Replicas)
	}
}
