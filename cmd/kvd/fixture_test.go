package main

import (
	"fmt"
	"time"

	"kvd/replication"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// wellCluster is a cluster of five nodes without any trouble, each key on three of them.
func wellCluster() *clusterView {
	v := &clusterView{ring: &replication.Ring{Self: "n1", Replicas: 3}, now: time.Now(),
		members: &wire.ClusterMembers{Replicas: 3}, nodes: map[replication.NodeID]*nodeStatus{}}
	for i := range 5 {
		id := replication.NodeID(fmt.Sprintf("n%d", i+1))
		v.ring.Members = append(v.ring.Members, wire.RingMember{ID: id, State: "alive", Connected: true})
		v.ring.Owners = append(v.ring.Owners, []int{i, (i + 1) % 5, (i + 2) % 5})
		v.members.Members = append(v.members.Members,
			wire.MemberState{ID: id, State: "full", Alive: "alive", Voter: true})
	}
	for _, m := range v.ring.Members {
		seen := *v.ring
		seen.Self, seen.Members = m.ID, append([]wire.RingMember{}, v.ring.Members...)
		s := &nodeStatus{}
		s.Engine.State, s.Cluster = "healthy", &seen
		v.nodes[m.ID] = s
	}
	return v
}

// kill has nodes end: nobody hears them.
func (v *clusterView) kill(ids ...replication.NodeID) {
	for _, id := range ids {
		delete(v.nodes, id)
	}
	rings := []*replication.Ring{v.ring}
	for _, s := range v.nodes {
		rings = append(rings, s.Cluster)
	}
	for _, r := range rings {
		for i := range r.Members {
			if m := &r.Members[i]; v.nodes[m.ID] == nil {
				m.State, m.Connected = "down", false
			}
		}
	}
}

// unasked has a node be heard by the others, but not answer whoever asks for its health.
func (v *clusterView) unasked(id replication.NodeID, err error) {
	delete(v.nodes, id)
	if v.errs == nil {
		v.errs = map[replication.NodeID]error{}
	}
	v.errs[id] = err
}

// reportingCluster is wellCluster with nodes that report their health and have served a read.
func reportingCluster() *clusterView {
	v := wellCluster()
	v.probes, v.clocks = map[replication.NodeID]error{}, map[replication.NodeID]clockReading{}
	for id, s := range v.nodes {
		s.Health = &replication.NodeHealth{CatchUp: replication.CatchUp{Partitions: 3}}
		v.probes[id], v.clocks[id] = nil, clockReading{offset: time.Hour, uncertainty: time.Millisecond}
	}
	return v
}

// empty gives nodes empty disks; they have one of their three partitions back.
func (v *clusterView) empty(ids ...replication.NodeID) {
	for _, id := range ids {
		v.health(id).CatchUp = replication.CatchUp{Partitions: 3, Missing: 2, WaitsFor: []ring.NodeID{"n1"},
			NoQuorum: []ring.Partition{1, 2}}
	}
}
