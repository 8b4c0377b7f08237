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
)

// The tombstones are as large as the deleted pairs, and their index entries would exceed the
// reserve. They must all be purged nevertheless, also by a node that restarts meanwhile.
func TestDeletingSmallValuesLeavesTheReserve(t *testing.T) {
	testform.Slow(t)
	const keys = 320
	s := sim.QuietCluster(t, 3, env.Switches{})
	// A few partitions have many keys each, so that the index fills up within a partition.
	keyOf := func(i int) string { return fmt.Sprintf("{%d}%d%s", i/40, i, strings.Repeat("k", 6000)) }
	for i := range keys {
		mustPut(t, s, keyOf(i))
	}
	s.RunFor(time.Second)
	for _, n := range s.Nodes {
		n.Disk.LimitFreeSpace(0)
	}
	for i := 0; i < keys; i += 2 {
		mustDelete(t, s, keyOf(i))
	}
	s.RunFor(6 * time.Second)
	counted := 0
	for _, n := range s.Nodes {
		counted += n.Core.Repair.TombstoneGC.Report().Count
	}
	if counted != keys/2 {
		t.Errorf("%d tombstones are counted, want %d", counted, keys/2)
	}
	s.Nodes[0].Crash()
	s.Nodes[0].Start()

	left := func() (tombstones int) {
		for _, n := range s.Nodes {
			if free := n.Disk.Disk().FreeBytes; free < simdisk.ReserveBytes/2 {
				t.Fatalf("%s has only %d bytes of its reserve left", n.ID, free)
			}
			tombstones += len(n.Disk.Between(replica.ObjectKeys())) - keys/2
			tombstones += len(n.Disk.Between([]byte{replica.TombstonePrefix}, []byte{replica.TombstonePrefix + 1}))
		}
		return tombstones
	}
	for end := s.Net.Now() + 10*s.Nodes[0].Core.Env.Config.CollectGrace; left() > 0; s.RunFor(5 * time.Second) {
		if s.Net.Now() > end {
			t.Fatalf("%d tombstones and index entries are left", left())
		}
	}
	if _, err := s.Put(s.Nodes[0], "new", strings.Repeat("v", 10_000), ring.All, false); err != nil {
		t.Errorf("writing after the purge: %v", err)
	}
	for i := 1; i < keys; i += 40 {
		s.WantValue(t, s.Nodes[0], keyOf(i), "v")
	}
}
