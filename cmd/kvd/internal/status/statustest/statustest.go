package statustest

import (
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// HealthyCluster is a cluster of five nodes without issues, with a replication factor of 3.
func HealthyCluster() *status.Cluster {
	v := &status.Cluster{Ring: &wire.Ring{Self: "n1", Replicas: 3, Level: ring.Features},
		Now: time.Now(), Members: &wire.ClusterMembers{Replicas: 3},
		Nodes: map[ring.NodeID]*status.Node{}}
	for i := range 5 {
		id := ring.NodeID(fmt.Sprintf("n%d", i+1))
		v.Ring.Members = append(v.Ring.Members, wire.RingMember{ID: id, State: "alive",
			Connected: true})
		v.Ring.Owners = append(v.Ring.Owners, []int{i, (i + 1) % 5, (i + 2) % 5})
		v.Members.Members = append(v.Members.Members,
			wire.MemberState{ID: id, State: "full", Alive: "alive", Voter: true})
	}

	for _, m := range v.Ring.Members {
		seen := *v.Ring
		seen.Self = m.ID
		seen.Members = append([]wire.RingMember{}, v.Ring.Members...)
		s := &status.Node{}
		s.Engine.State = "healthy"
		s.Cluster = &seen
		v.Nodes[m.ID] = s
	}
	return v
}

// Kill stops nodes: they do not respond, and all other nodes consider them down.
func Kill(v *status.Cluster, ids ...ring.NodeID) {
	for _, id := range ids {
		delete(v.Nodes, id)
	}
	rings := []*wire.Ring{v.Ring}
	for _, s := range v.Nodes {
		rings = append(rings, s.Cluster)
	}
	for _, r := range rings {
		for i := range r.Members {
			if m := &r.Members[i]; v.Nodes[m.ID] == nil {
				m.State = "down"
				m.Connected = false
			}
		}
	}
}

// FailQuery makes the status query of a node fail while its peers still report it as alive.
func FailQuery(v *status.Cluster, id ring.NodeID, err error) {
	delete(v.Nodes, id)
	if v.Errs == nil {
		v.Errs = map[ring.NodeID]error{}
	}
	v.Errs[id] = err
}

// ReportingCluster is HealthyCluster with nodes that report their health and have served a read.
func ReportingCluster() *status.Cluster {
	v := HealthyCluster()
	v.Probes = map[ring.NodeID]error{}
	v.Clocks = map[ring.NodeID]status.ClockReading{}
	for id, s := range v.Nodes {
		s.Health = &stats.NodeHealth{CatchUp: stats.CatchUp{Partitions: 3}}
		v.Probes[id] = nil
		v.Clocks[id] = status.ClockReading{Offset: time.Hour,
			Uncertainty: time.Millisecond}
	}
	return v
}

// Empty makes nodes catch up after a disk loss, with one of their three partitions complete.
func Empty(v *status.Cluster, ids ...ring.NodeID) {
	for _, id := range ids {
		v.Health(id).CatchUp = stats.CatchUp{Partitions: 3, Missing: 2,
			WaitsFor: []ring.NodeID{"n1"}, NoQuorum: []ring.Partition{1, 2}}
	}
}
