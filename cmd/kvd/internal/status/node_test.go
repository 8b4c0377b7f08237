package status_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvd/internal/status/statustest"
	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// A member can report cluster issues without querying the other nodes.
func TestReportFromGossip(t *testing.T) {
	own := new(status.Node)
	own.Engine.State = "healthy"
	own.Cluster = &wire.Ring{Self: "n1", Replicas: 3, Owners: [][]int{{0, 1, 2}}}
	for i := range 3 {
		own.Cluster.Members = append(own.Cluster.Members, wire.RingMember{
			ID: ring.NodeID(fmt.Sprintf("n%d", i+1)), State: "alive", Connected: i > 0})
	}
	if got := own.Report(time.Now()).Issues; len(got) > 0 {
		t.Errorf("a healthy cluster has issues: %v", got)
	}
	own.Cluster.Members[1].State = "down"
	if got := own.Report(time.Now()).Issues; len(got) != 1 || got[0].What != "n2 does not respond" {
		t.Errorf("n2 is down: %v", got)
	}
	own.Cluster.Members[2].State = "down"
	if got := own.Report(time.Now()).Issues; len(got) != 3 || got[1].What != "n2 does not respond" {
		t.Errorf("the loss of the quorum must come first: %v", got)
	}
}

func TestReportOfMemberShowsCatchUp(t *testing.T) {
	v := statustest.ReportingCluster()
	statustest.Empty(v, "n3")
	v.Nodes["n3"].Local.Members = v.Members
	got := v.Nodes["n3"].Report(v.Now).Issues
	if len(got) != 1 || got[0].What != "n3 is catching up, with 1 of 3 partitions complete (33%)" {
		t.Errorf("got %v", got)
	}
}

func TestEstimateClusterKeys(t *testing.T) {
	for name, x := range map[string]struct {
		partitions, missing int
		want                uint64 // 0: no estimate
	}{
		"replica of every partition": {ring.Partitions, 0, 3000},
		"replica of a quarter":       {ring.Partitions / 4, 0, 12000},
		"no partitions":              {0, 0, 0},
		"catching up":                {ring.Partitions, 1, 0},
	} {
		var s status.Node
		s.Cluster = &wire.Ring{Self: "n2", Objects: 3000,
			Members: []wire.RingMember{{ID: "n1", Partitions: 7}, {ID: "n2", Partitions: x.partitions}}}
		s.Health = &stats.NodeHealth{CatchUp: stats.CatchUp{Missing: x.missing}}
		if got, ok := s.EstimateKeys(); got != x.want || ok != (x.want > 0) {
			t.Errorf("%s: estimated %d, %v; want %d", name, got, ok, x.want)
		}
		s.Health.BuildingTrees = true
		if _, ok := s.EstimateKeys(); ok {
			t.Errorf("%s: estimated from incomplete Merkle trees", name)
		}
	}
}

func TestEngineStateFromText(t *testing.T) {
	for text, want := range map[string]status.EngineState{
		"healthy":        status.Writable,
		"lsm: disk full": status.DiskFull,
		"lsm: writes suspended: cannot create an SSTable: too many open files": status.Suspended,
		"lsm: a state of a later version":                                      status.Failed,
	} {
		var s status.Node
		if s.Engine.State = text; s.EngineState() != want {
			t.Errorf("%q: got %v, want %v", text, s.EngineState(), want)
		}
	}
}

// The error takes precedence over the text, which can mention anything, such as a file name.
func TestEngineStateFromError(t *testing.T) {
	var s status.Node
	s.Engine.WriteError = fmt.Errorf("%w: cannot create /disk full/1.sst", lsm.ErrSuspended)
	if s.Engine.State = s.Engine.WriteError.Error(); s.EngineState() != status.Suspended {
		t.Errorf("got %v, want Suspended", s.EngineState())
	}
}

func TestReadiness(t *testing.T) {
	for phase, want := range map[status.Phase][]string{
		status.Opening:  {"database-open", "serving"},
		status.Starting: {"serving"},
		status.Serving:  nil,
		status.Stopping: {"not-draining"},
	} {
		s := status.Node{Local: status.Local{Phase: phase}}
		if phase != status.Opening {
			s.Engine.State = "healthy"
		}
		var failed []string
		for _, c := range s.Readiness() {
			if c.OK != (c.Why == "") {
				t.Errorf("phase %d: %+v", phase, c)
			}
			if !c.OK {
				failed = append(failed, c.Name)
			}
		}
		if !slices.Equal(failed, want) {
			t.Errorf("phase %d: %q failed, want %q", phase, failed, want)
		}
	}
}
