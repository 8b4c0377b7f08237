package replication

import (
	"errors"
	"fmt"
	"testing"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/version"
)

// A node that has tiered a partition must be able to start a pull from a second source while its
// object store is unavailable.
func TestPullStartsWhileObjectStoreIsUnavailable(t *testing.T) {
	disk := new(simDisk)
	r, err := replica.Open("n1", disk, simPlacement(3, 3, 0), 1,
		func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		r.Do(&Work{Kind: WorkUpdate, Key: fmt.Appendf(nil, "k%d", i), Blind: true})
	}
	disk.cold = &simTier{unavailable: true}
	for lower, want := range map[string]error{"": nil, "k": lsm.ErrTierAway} {
		w := &Work{Kind: WorkSums, Lower: []byte(lower), Limit: replica.FirstHashes}
		if r.Do(w); !errors.Is(w.Result.Err, want) {
			t.Errorf("hashes from %q on: %v", lower, w.Result.Err)
		}
	}
}
