package wire

import "kvd/replication/ring"

// Ring is what a node tells clients of the cluster.
type Ring struct {
	Epoch    uint64       `json:"epoch"`
	Cluster  string       `json:"cluster"`
	Replicas int          `json:"replicas"`
	Level    uint64       `json:"level,omitempty"`   // of features that are in use: ring.Features
	Buckets  string       `json:"buckets,omitempty"` // their rules in words: ring.Rules
	Self     ring.NodeID  `json:"self"`
	Members  []RingMember `json:"members"`
	// Objects is how many keys the node that answers holds, tombstones too, once it has counted.
	Objects int `json:"objects"`
	// Owners are indexes into Members, by partition.
	Owners [][]int `json:"owners"`
	// Generation is 0 until the first forced recovery and greater after each. Older versions omit
	// it.
	Generation *uint64 `json:"generation,omitempty"`
	// Restored says that the answering node runs on a copy of a member's disk, and that the cluster
	// has not been recovered since.
	Restored bool `json:"restored,omitempty"`
	// Alone says that there is no cluster: a node by itself answers. It is the client's to know.
	Alone bool `json:"-"`
}

// Incarnation returns the incarnation of a member, or 0 if it is unknown.
func (r *Ring) Incarnation(id ring.NodeID) uint32 {
	for i := range r.Members {
		if r.Members[i].ID == id {
			return r.Members[i].Incarnation
		}
	}
	return 0
}

// RingMember is a node as the one that answers sees it.
type RingMember struct {
	ID          ring.NodeID `json:"id"`
	Addr        string      `json:"addr"` // where clients find it
	Zone        string      `json:"zone,omitempty"`
	Weight      int         `json:"weight"`
	State       string      `json:"state"`
	Connected   bool        `json:"connected"`
	Incarnation uint32      `json:"incarnation"`
	Hints       int         `json:"hints"` // owed to it by the node that answers
	// EqualSeconds is how long ago the node that answers found that it holds the same as this one,
	// of what both hold. Absent: never yet.
	EqualSeconds *float64 `json:"equal_seconds,omitempty"`
	// Refuses says that the node does not take the one that answers for one of its cluster.
	Refuses bool `json:"refuses,omitempty"`
	// Twins are the addresses of the nodes that use this id, when there are several.
	Twins      []string `json:"twins,omitempty"`
	Partitions int      `json:"partitions"`
	Primaries  int      `json:"primaries"`
}
