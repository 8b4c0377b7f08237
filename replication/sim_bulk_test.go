package replication

import (
	"fmt"
	"sync"
	"testing"

	"kvd/replication/ring"
)

// bulkTags are different hash tags of one partition.
var bulkTags = sync.OnceValue(func() (tags []string) {
	for i := 0; len(tags) < 10; i++ {
		if tag := fmt.Sprintf("{t%d}", i); ring.PartitionOf([]byte(tag)) == ring.PartitionOf([]byte("t")) {
			tags = append(tags, tag)
		}
	}
	return tags
})

// tagged adds a hash tag to a key that begins with k and a digit, so that batches can write it.
func (s *simSetup) tagged(key string) string {
	if s.bulk {
		return bulkTags()[key[1]-'0'] + key
	}
	return "{t}" + key
}

// TestBulkSimulation runs the simulator with clients that write as PutAll does: their batches are
// independent, and all their writes wait for the responsive replicas.
func TestBulkSimulation(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	seeds := byForm[uint64](1, 2, 4)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 60
	}
	runSeeds(t, "bulk", seeds, 8, func(s *simSetup) {
		drawBatches(s)
		s.bulk = true
	})
}
