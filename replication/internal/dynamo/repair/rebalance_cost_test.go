package repair_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
)

// Each topology costs every member a sync. The joining node stores one page at a time, so that the partitions become
// ready one by one over several seconds, as they do on a real disk.
func TestJoinTakesFewTopologies(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const maxTopologies, timePerPage = 20, 8 * time.Millisecond
	s := sim.ChangingCluster(t, 3, 3)
	keys, n := keyPerPartition(), s.AddSpare("n4")
	loadReplicas(t, s, keys, 100)
	var diskFreeAt time.Duration
	n.BeforeWork = func(w *replica.Work) (delay time.Duration) {
		if w.Job != replica.JobMergePage || len(w.Entries) == 0 {
			return 0
		}
		diskFreeAt = max(diskFreeAt, s.Net.Now()) + timePerPage
		return diskFreeAt - s.Net.Now()
	}
	began, before := s.Net.Now(), s.Nodes[0].Core.Env.Known.Version
	joinAndSettle(t, s, n, nil)
	checkReceived(t, s, n, keys)
	streamed, topologies := diskFreeAt-began, s.Nodes[0].Core.Env.Known.Version-before
	t.Logf("%d topologies; the streams took %v", topologies, streamed)
	if streamed < 5*time.Second {
		t.Errorf("the streams took only %v, which is too short to test the pauses between steps", streamed)
	}
	if topologies > maxTopologies {
		t.Errorf("%d topologies, want at most %d", topologies, maxTopologies)
	}
}
