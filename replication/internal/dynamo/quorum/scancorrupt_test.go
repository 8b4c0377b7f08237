package quorum_test

import (
	"errors"
	"testing"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A scan returns the key while enough replicas can decode it, and fails otherwise.
func TestScanDoesNotSkipACorruptObject(t *testing.T) {
	const key = "{t}b"
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true, Trees: true, ReadRepair: true})
	for _, key := range []string{"{t}a", key, "{t}c"} {
		if _, err := s.Put(s.Nodes[0], key, "v", ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	stored := replica.AppendDataKey(nil, ring.PartitionOf([]byte(key)), []byte(key))
	for i, corrupted := range s.Nodes {
		corrupted.Disk.Live.Apply(simdisk.Pair{Key: stored, Value: []byte("not an object")})
		intact := len(s.Nodes) - 1 - i
		for _, n := range s.Nodes {
			for j, level := range []ring.Level{ring.One, ring.Quorum, ring.All} {
				got, err := s.Scan(n, key, level, 0, true)
				_, isUnavailable := errors.AsType[*wire.UnavailableError](err)
				if need := j + 1; intact >= need && len(got) != 3 || intact < need && !isUnavailable {
					t.Errorf("%v at %s with %d intact replicas: %v, %v", level, n.ID, intact, got, err)
				}
			}
		}
	}
}
