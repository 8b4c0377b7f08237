package replication

import (
	"testing"
	"time"
)

// The first user raises the feature level, after which the replicas acquire votes for linearizable
// keys. Other requests do not need them, so kvd health must not report a lost quorum.
func TestFirstUserKeepsEveryReplicaInItsQuorum(t *testing.T) {
	s := changingCluster(3, 3)
	if _, err := s.nodes[0].changeUsers(addUser("root")); err != nil {
		t.Fatal(err)
	}
	wasMissing := false
	for range 200 {
		missing := 0
		for _, n := range s.nodes {
			p := n.core.nodeHealth().CatchUp
			if missing += p.Missing; len(p.NoQuorum) > 0 {
				t.Fatalf("%s does not count in the quorum of %d partitions", n.id, len(p.NoQuorum))
			}
		}
		if missing == 0 {
			if !wasMissing {
				t.Error("the replicas had their votes before the first check")
			}
			return
		}
		wasMissing = true
		s.net.Run(s.net.Now() + 50*time.Millisecond)
	}
	t.Error("the replicas have not acquired their votes")
}
