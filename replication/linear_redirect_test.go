package replication

import (
	"fmt"
	"testing"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/ring"
)

// Owners that cannot vote yet redirect a request to each other. It must pause between its attempts,
// instead of circulating as fast as the network allows.
func TestRedirectsPauseWhileNoOwnerCanVote(t *testing.T) {
	if ring.Partitions < 1024 {
		t.Skip("with few partitions, the acceptors recover before the request arrives")
	}
	oneGoroutine(t)
	s := changingCluster(3, 3)
	first := s.nodes[0]
	if err := s.changeMembers(first, ring.Change{Do: ring.Bucket, Bucket: "cp", Rule: "linearizable"}); err != nil {
		t.Fatal(err)
	}
	key := "cp/k"
	for i := 0; ring.PartitionOf([]byte(key)) != ring.Partitions-1; i++ { // its acceptors recover last
		key = fmt.Sprint("cp/", i)
	}
	count := func() (forwards int) {
		for _, n := range s.nodes {
			forwards += int(n.core.Counts.Received[env.MsgForward])
		}
		return forwards
	}
	began, before := s.net.Now(), count()
	_, err := s.get(first, key, 0)
	took, forwards := s.net.Now()-began, count()-before
	if err != nil || forwards < 2 || forwards > 5+int(took/(10*time.Millisecond)) {
		t.Errorf("%d forwarded messages in %v: %v", forwards, took, err)
	}
}
