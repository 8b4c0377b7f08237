package repair_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

func TestAntiEntropyRepairsMissedWrites(t *testing.T) {
	testform.Slow(t)
	sim.CheckNecessary(t, env.Switches{Hints: true, Trees: true}, func(off env.Switches) error {
		off.Hints = true // only anti-entropy can repair the replica
		return recoverMissedWrites(t, off)
	})
}

// Anti-entropy also repairs a missed tombstone.
func TestAntiEntropyRepairsTombstones(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
	unreachable := s.Nodes[2]
	if _, err := s.Put(s.Nodes[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	unreachable.Crash()
	s.RunFor(20 * time.Second)
	if _, err := s.Call(s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true}); err != nil {
		t.Fatal(err)
	}
	unreachable.Start()
	s.RunFor(20 * time.Second)
	if o := unreachable.Disk.Live.Object(ring.PartitionOf([]byte("k")), []byte("k")); !o.Deleted() {
		t.Errorf("the node still has %s", sim.DescribeObject(o))
	}
}

// If a page of digests covers only the beginning of a partition, anti-entropy must request the next
// page, or differences beyond the first are never repaired.
func TestAntiEntropyContinuesAfterEqualPage(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
	unreachable := s.Nodes[2]
	unreachable.Crash()
	s.RunFor(20 * time.Second)
	pad := strings.Repeat("x", 1000)
	const keys = 2000
	for i := range keys {
		k := fmt.Sprintf("{t}%s%05d", pad, i)
		if _, err := s.Put(s.Nodes[i%2], k, "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
	unreachable.Start()
	s.RunFor(2 * time.Minute)
	n := 0
	for i := range keys {
		if unreachable.Has(fmt.Sprintf("{t}%s%05d", pad, i)) {
			n++
		}
	}
	if n < keys {
		t.Errorf("%d of %d keys were repaired", n, keys)
	}
}

// Anti-entropy must not postpone a partition forever because it receives occasional writes.
func TestAntiEntropyRepairsBusyPartition(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
	unreachable := s.Nodes[2]
	unreachable.Crash()
	s.RunFor(20 * time.Second)
	for i := range 50 {
		if _, err := s.Put(s.Nodes[i%2], fmt.Sprint("{t}", i), "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
	unreachable.Start()
	for end := s.Net.Now() + 5*time.Minute; s.Net.Now() < end; {
		s.Put(s.Nodes[0], "{t}hot", "v", ring.Quorum, false)
		s.RunFor(300 * time.Millisecond)
	}
	n := 0
	for i := range 50 {
		if unreachable.Has(fmt.Sprint("{t}", i)) {
			n++
		}
	}
	if n < 50 {
		t.Errorf("%d of 50 keys were repaired while the partition was written every 300 ms", n)
	}
}

// A node must respond for a partition that it cannot read. Otherwise a few corrupt partitions stall
// each anti-entropy round until its timeout, and later partitions are never compared.
func TestCorruptPartitionsDoNotBlockAntiEntropy(t *testing.T) {
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 2, Replicas: 2, Off: env.Switches{Hints: true}, Length: time.Second}
	})
	a, b := s.Nodes[0], s.Nodes[1]
	good := version.Object{}.Update(nil, version.Sibling{
		Dot: version.Dot{Actor: version.MakeActor(1, 1), Seq: 1},
	}, version.KeepSiblings).AppendTo(nil)
	const corrupt = min(128, ring.Partitions/2) // more than can be streamed at a time
	for i := range ring.Partition(corrupt) {
		for j, value := range [][]byte{good, []byte("damage")} {
			s.Nodes[(int(i)+j)%2].Disk.Durable.Apply(simdisk.Pair{
				Key: replica.AppendDataKey(nil, i, []byte("x")), Value: value})
		}
	}
	key := "k"
	for i := 0; ring.PartitionOf([]byte(key)) < corrupt; i++ {
		key = fmt.Sprint("k", i)
	}
	b.Crash()
	a.Crash()
	a.Start()
	s.RunFor(20 * time.Second)
	if _, err := s.Put(a, key, "v", ring.One, true); err != nil {
		t.Fatal(err)
	}
	b.Start()
	s.RunFor(30 * time.Second)
	if !b.Has(key) {
		t.Error("a partition after the corrupt ones was not repaired")
	}
}

// Version 1.2 silently stops most repairs from a peer that omits the flag.
func TestRoundsHaveTheFlagThatVersion12Expects(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
	seen := map[env.Kind]bool{}
	s.OnSend = func(_ *sim.Node, message []byte) {
		if m, _ := env.DecodeMessage(message); m.Kind == env.MsgSummary || m.Kind == env.MsgRoots {
			seen[m.Kind] = true
			if m.Flags&env.FlagStreams == 0 {
				t.Errorf("a %v message has the flags %#x", m.Kind, m.Flags)
			}
		}
	}
	s.Nodes[2].Crash()
	s.PutAll(t, s.Nodes[0], 3, ring.Quorum)
	s.Nodes[2].Start()
	s.Until(t, "both kinds are sent", func() bool { return len(seen) == 2 })
}
