package replica_test

import (
	"errors"
	"fmt"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The siblings that disconnected owners accept independently must fit in one object when merged.
// Otherwise the replicas never converge, and the key cannot be read at QUORUM.
func TestSiblingsOfDisconnectedOwnersFitInOneObject(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	key := []byte("k")
	part := ring.PartitionOf(key)
	var members []ring.Member
	for i := range ring.MaxReplicas {
		members = append(members, ring.Member{ID: ring.NodeID(fmt.Sprint("n", i))})
	}
	for _, owners := range []int{3, ring.MaxReplicas} {
		largest := min(wire.MaxObjectValueBytes, lsm.MaxValueBytes/(owners+1))
		for _, size := range []int{largest, 1000} {
			place, err := ring.NewPlacement(1, members[:owners], owners)
			if err != nil {
				t.Fatal(err)
			}
			var replicas []*replica.Replica
			for _, m := range place.Members {
				keep := func([]byte) version.Policy { return version.KeepSiblings }
				r, err := replica.Open(m.ID, new(simdisk.Disk), place, 1, keep)
				if err != nil {
					t.Fatal(err)
				}
				replicas = append(replicas, r)
			}
			taken := 0
			var met version.Object
			for i, r := range replicas {
				w := &replica.Work{Kind: replica.WorkUpdate, Part: part, Key: key, Value: make([]byte, size)}
				for r.Do(w); w.Result.Err == nil; r.Do(w) {
					taken++
				}
				if !errors.Is(w.Result.Err, wire.ErrTooManySiblings) || taken <= i {
					t.Fatalf("%d values of %d taken by %d owners, then %v", taken, size, i+1, w.Result.Err)
				}
				o, _, err := r.Read(part, key)
				if err != nil {
					t.Fatal(err)
				}
				m := &replica.Work{Kind: replica.WorkMerge, Part: part, Key: key, Object: o}
				replicas[0].Do(m)
				if met = m.Result.Object; m.Result.Err != nil {
					t.Fatalf("%d values of %d bytes by %d owners: %v", taken, size, i+1, m.Result.Err)
				}
			}
			if len(met.Siblings) != taken {
				t.Errorf("%d values of %d bytes taken, %d left", taken, size, len(met.Siblings))
			}
		}
	}
}
