package core

import (
	"maps"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

const (
	// servedFor is how long after its deadline a forwarded request is remembered. It is longer than
	// a duplicate message can be in flight.
	servedFor = 10 * time.Second
	// servedSweepInterval is the time between two searches for requests that can be forgotten.
	servedSweepInterval = time.Second
)

// servedRequests remembers the requests that other nodes have forwarded to a shard, so that a
// duplicate message is not executed twice. A sender's IDs are nearly consecutive, so a request
// takes one bit. It is registered as an operation while it is not empty.
type servedRequests struct {
	id     uint64
	blocks map[idRange]servedBlock
}

// idRange stands for 64 consecutive IDs of one shard of a node.
type idRange struct {
	node  ring.NodeID
	first uint64
}

// servedBlock records which IDs of an idRange have been served.
type servedBlock struct {
	bits  uint64        // one for each ID
	until time.Duration // when the block may be forgotten
}

// add records a request, and reports whether it is new.
func (s *servedRequests) add(e *env.Env, from ring.NodeID, id uint64, deadline time.Duration) bool {
	// The IDs of one shard are env.IDStep apart. index is the position of id in its range.
	index := id / env.IDStep % 64
	ids := idRange{from, id - index*env.IDStep}
	block := s.blocks[ids]
	if block.bits&(1<<index) != 0 {
		return false
	}
	if s.blocks == nil {
		s.blocks = make(map[idRange]servedBlock)
		s.id = e.NewID()
		e.Begin(s.id, s)
		e.WakeAt(s.id, e.Now.Since+servedFor)
	}
	s.blocks[ids] = servedBlock{block.bits | 1<<index, max(block.until, deadline+servedFor)}
	return true
}

// Wake forgets the blocks that have expired, and ends the operation when none is left.
func (s *servedRequests) Wake(e *env.Env) {
	maps.DeleteFunc(s.blocks, func(_ idRange, b servedBlock) bool { return b.until <= e.Now.Since })
	if len(s.blocks) > 0 {
		e.WakeAt(s.id, e.Now.Since+servedSweepInterval)
		return
	}
	s.blocks = nil
	e.End(s.id)
}
