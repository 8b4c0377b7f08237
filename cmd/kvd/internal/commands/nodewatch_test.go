package commands

import (
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

func TestNodeListExplainsWaitingJoin(t *testing.T) {
	for _, left := range []ring.Progress{{}, {Partitions: 645, Copies: 645}} {
		m := &wire.ClusterMembers{Waits: "the step", Progress: left,
			Members: []wire.MemberState{{ID: "n4", State: "joining"}}}
		n4 := new(status.Node)
		n4.Health = &stats.NodeHealth{StreamStatus: "the cause"}
		m.Waits = explainWait(&status.Cluster{Members: m, Nodes: map[ring.NodeID]*status.Node{"n4": n4}})
		var out strings.Builder
		err := printMoves(&cli.Env{Stdout: &out, Output: cli.OutputTable}, m, status.MoveRate{})
		if err != nil || !strings.Contains(out.String(), "waiting: the step; the cause") {
			t.Errorf("%d partitions left: %q, %v", left.Partitions, &out, err)
		}
	}
}
