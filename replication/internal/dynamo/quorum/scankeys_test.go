package quorum_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// keysWithoutValues returns the keys of a page, which begins at the partition of key.
func keysWithoutValues(t *testing.T, s *sim.Cluster, n *sim.Node, key, lower, upper string,
	isSpan bool) map[string]bool {
	t.Helper()
	op := wire.Op{Kind: wire.KindPage, Part: ring.PartitionOf([]byte(key)), Lower: []byte(lower),
		Upper: []byte(upper), Strict: true, OmitsValues: true}
	if isSpan {
		op.LastPart = ring.Partitions - 1
	}
	body, err := s.CallRaw(n, &op)
	if err != nil {
		t.Fatal(err)
	}
	d := wire.Decode(body)
	if isSpan {
		d.Partition()
	}
	keys := map[string]bool{}
	for p := wire.ReadClusterPage(d.Rest, false); p.Next(); {
		if keys[string(p.Key)] = true; len(p.Values) != 1 || len(p.Values[0]) > 0 {
			t.Errorf("%s has the values %q", p.Key, p.Values)
		}
	}
	return keys
}

func TestScanWithoutValuesRepairsWithThem(t *testing.T) {
	for _, isSpan := range []bool{false, true} {
		s := sim.QuietCluster(t, 3, env.Switches{Hints: true, Trees: true})
		owners, _ := s.Owners("k1")
		owners[2].Crash()
		s.RunFor(20 * time.Second)
		s.PutAll(t, owners[0], 3, ring.Quorum)
		want := wantOneSpan(t, s, owners[0], 3)["k1"]
		owners[2].Start()
		owners[1].Crash()
		s.RunFor(20 * time.Second)
		if !keysWithoutValues(t, s, owners[2], "k1", "k", "l", isSpan)["k1"] {
			t.Fatal("the scan misses a key")
		}

		owners[0].Crash()
		s.RunFor(20 * time.Second)
		if pairs, _, err := listSpans(s, owners[2], ring.One); err != nil || pairs["k1"] != want {
			t.Errorf("the repaired replica has %q instead of %q, %v", pairs["k1"], want, err)
		}
	}
}

func TestScanWithoutValuesMergesRecordsOfAStaleReplica(t *testing.T) {
	testform.Slow(t)
	for _, isSpan := range []bool{false, true} {
		s, owners := sim.CommitCluster(t)
		s.MustCommit(t, owners[0], fixture.CommitWrites("old", sim.CommitA))
		s.RunFor(time.Second)
		s.Net.Cut(owners[0].Name, owners[2].Name)
		s.MustCommit(t, owners[0], fixture.CommitWrites("new", sim.CommitB))
		if err := s.Delete(owners[0], sim.CommitA); err != nil {
			t.Fatal(err)
		}
		owners[0].Crash()
		for _, n := range owners[1:] {
			keys := keysWithoutValues(t, s, n, sim.CommitA, "atomic/", "atomic0", isSpan)
			if len(keys) != 1 || !keys[sim.CommitB] {
				t.Errorf("%s lists %v", n.ID, keys)
			}
		}
	}
}
