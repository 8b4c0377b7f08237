package status

import (
	"testing"

	"kvd/replication/ring"
	"kvd/replication/stats"
)

func TestTombstonesOfAllMembersAreAddedUp(t *testing.T) {
	counted := new(Node)
	counted.Health = &stats.NodeHealth{Tombstones: stats.Tombstones{Partitions: 300,
		LiveKeys: 4, Count: 30, Blocked: 30, Unreachable: []ring.NodeID{"n3"}}}
	v := Cluster{Nodes: map[ring.NodeID]*Node{"n1": counted, "n2": counted, "older": new(Node)}}
	sum := v.tombstones()
	const want = "8 live keys and 60 tombstones in 600 of 1024 partitions; purging waits for n3 (unreachable)"
	if got := DescribeTombstones(&sum); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
