package replication

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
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

// A member that cannot read batches must not be sent one. While it is down, groups are written
// without raising the feature level, and it later receives their keys one by one.
func TestIndependentBatchWithOldMember(t *testing.T) {
	oneGoroutine(t)
	s := changingCluster(3, 3)
	old, keys := s.nodes[2], []string{bulkTags()[0], bulkTags()[1]}
	for _, n := range s.nodes[:2] {
		n.core.env.Link(old.id).Level = ring.Expiry
	}
	s.net.Run(s.net.Now() + time.Second)
	op := batchOf("v", ring.Quorum, keys...)
	op.Independent = true
	if _, err := s.ask(s.nodes[0], op); !errors.Is(err, wire.ErrBadRequest) || s.nodes[0].has(keys[0]) {
		t.Errorf("while the member is up: %v", err)
	}
	old.crash()
	s.net.Run(s.net.Now() + 10*time.Second)
	if _, err := s.ask(s.nodes[0], op); err != nil || s.nodes[0].core.env.Level() != 0 {
		t.Errorf("while the member is down: %v, feature level %d", err, s.nodes[0].core.env.Level())
	}
	old.start()
	s.net.Run(s.net.Now() + 10*time.Second)
	if !old.has(keys[0]) || !old.has(keys[1]) {
		t.Error("the member has not received the keys")
	}
}
