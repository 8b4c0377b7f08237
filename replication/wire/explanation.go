package wire

import "kvd/replication/ring"

// Explanation describes which nodes store a key, what each has, and why a read returns what it
// does.
type Explanation struct {
	Key          string              `json:"key"`
	Partition    ring.Partition      `json:"partition"`
	Epoch        uint64              `json:"epoch"`
	Bucket       string              `json:"policy"`
	Owners       []ring.NodeID       `json:"owners"`
	Fallbacks    []ring.NodeID       `json:"fallbacks"`
	Replicas     []ReplicaHas        `json:"replicas"`
	HintsPending map[ring.NodeID]int `json:"hints_owed"` // on the responding node; all keys
	Winner       []ExplainedItem     `json:"winner"`
	WinnerWhy    string              `json:"why"`
	Context      string              `json:"context"`
	Responder    ring.NodeID         `json:"answered_by"`
	Round        *ExplainedRound     `json:"round,omitempty"` // in a linearizable bucket
	// Standalone means that the responding node is standalone. Partition is then AllKeys, and there
	// are no digests, vector clocks, dots or write times.
	Standalone bool `json:"standalone,omitempty"`
}

// ExplainedRound identifies the partition leader of a key in a linearizable bucket: the node that
// holds promises for the latest round from a majority of the replicas.
type ExplainedRound struct {
	Leader ring.NodeID   `json:"holder"`
	Round  uint64        `json:"round"` // 0 if no round has been started
	Votes  []ring.NodeID `json:"votes"` // replicas that promised the round
}

// ReplicaHas is one node's copy of a key.
type ReplicaHas struct {
	Node     ring.NodeID     `json:"node"`
	Owner    bool            `json:"owner"`
	State    string          `json:"state"` // of the node
	Response string          `json:"answer"`
	Digest   string          `json:"digest,omitempty"`
	Clock    []string        `json:"clock,omitempty"`
	Siblings []ExplainedItem `json:"siblings,omitempty"`
}

// ExplainedItem is a human-readable description of a sibling.
type ExplainedItem struct {
	Dot       string `json:"dot"`
	Written   string `json:"written"` // by the coordinator's wall clock
	Tombstone bool   `json:"tombstone,omitempty"`
	Bytes     int    `json:"bytes"`
	Expires   string `json:"expires,omitempty"`
	Version   uint64 `json:"version,omitempty"` // in a linearizable bucket
}
