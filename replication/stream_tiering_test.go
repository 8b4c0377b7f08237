package replication

import (
	"errors"
	"fmt"
	"testing"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/version"
)

// A node that had put a partition into its object store could not ask a second node whether that
// has the same, while the store was away.
func TestPullBeginsWhileTheStoreIsAway(t *testing.T) {
	disk := new(simDisk)
	r, err := replica.Open("n1", disk, simPlacement(3, 3, 0), 1,
		func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		r.Do(&Work{Kind: WorkUpdate, Key: fmt.Appendf(nil, "k%d", i), Blind: true})
	}
	disk.cold = &simTier{away: true}
	for lower, want := range map[string]error{"": nil, "k": lsm.ErrTierAway} {
		w := &Work{Kind: WorkSums, Lower: []byte(lower), Limit: replica.FirstHashes}
		if r.Do(w); !errors.Is(w.Result.Err, want) {
			t.Errorf("hashes from %q on: %v", lower, w.Result.Err)
		}
	}
}
