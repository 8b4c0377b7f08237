package topology_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// startJoin returns a cluster in which n4 is about to receive its first data.
func startJoin(t *testing.T) (*sim.Cluster, *sim.Node) {
	s := sim.ChangingCluster(t, 3, 3)
	s.PutAll(t, s.Nodes[0], 20, ring.All)
	n := s.AddSpare("n4")
	if err := s.Join(n, s.Nodes[0]); err != nil {
		t.Fatal(err)
	}
	s.Until(t, "moves are planned", func() bool { return n.Core.Env.Place.IsMoving() })
	return s, n
}

func delayWork(nodes []*sim.Node, delay time.Duration, jobs ...replica.Job) {
	for _, n := range nodes {
		n.BeforeWork = func(w *replica.Work) time.Duration {
			if slices.Contains(jobs, w.Job) {
				return delay
			}
			return 0
		}
	}
}

// The proposer once abandoned every round after at most 1.6 s.
func TestJoinFinishesWithSlowVoters(t *testing.T) {
	testform.Slow(t)
	s, _ := startJoin(t)
	delayWork(s.Nodes, 2*time.Second, replica.JobVote)
	if _, err := s.Settle(time.Minute); err != nil {
		t.Fatal(err)
	}
}

func TestJoinWithoutProgressNamesItsCause(t *testing.T) {
	testform.Slow(t)
	for want, inject := range map[string]func(s *sim.Cluster, n *sim.Node){
		"n4 has too little disk space": func(_ *sim.Cluster, n *sim.Node) { n.Disk.LimitFreeSpace(0) },
		"the disk of n4 is stalled":    func(_ *sim.Cluster, n *sim.Node) { n.Hang() },
		"n4 cannot reach n3": func(s *sim.Cluster, n *sim.Node) {
			s.Net.Cut("n4", "n3")
			n.LinkBreaks(s.ByID["n3"])
		},
		"n4 has received no data from n1, n2, n3": func(s *sim.Cluster, _ *sim.Node) {
			delayWork(s.Nodes, time.Hour, replica.JobHashObjects, replica.JobReadMissing, replica.JobMergePage)
		},
		"n2 took 6.0 s to vote": func(s *sim.Cluster, _ *sim.Node) {
			delayWork(s.Nodes, 6*time.Second, replica.JobVote)
		},
		"coordinator n1 does not respond": func(s *sim.Cluster, n *sim.Node) {
			n.Hang()
			s.Net.Cut("n2", "n1")
		},
	} {
		s, n := startJoin(t)
		inject(s, n)
		s.RunFor(8 * time.Second)
		var m wire.ClusterMembers
		body, err := s.CallRaw(s.Nodes[1], &wire.Op{Kind: wire.KindMembers})
		if err == nil {
			err = json.Unmarshal(body, &m)
		}
		got := m.Waits + "; " + n.Core.Topology.Reports.ExplainStreams()
		if err != nil || m.Waits == "" || !strings.Contains(got, want) {
			t.Errorf("got %q, %v; want %q", got, err, want)
		}
	}
}
