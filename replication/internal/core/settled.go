package core

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/settled"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file connects package settled. The reads of a batch go to one data shard, whatever their
// partitions, so that they share a collection. Those that are not settled then go to their own.

// maxShardReads is the number of reads after which a batch chooses another shard, so that a large
// batch can use several processors.
const maxShardReads = 256

func (r *clientRequest) maySettle() bool { return r.handling != NotSettled && settled.Takes(&r.op) }

// readShardFor returns the shard for n further reads of the batch, of which key is the first.
func (in *inbox) readShardFor(key []byte, n int) uint8 {
	if in.reads == 0 || in.reads+n > maxShardReads {
		in.readShard = env.ShardOf(ring.PartitionOf(key))
		in.reads = 0
	}
	in.reads += n
	return in.readShard
}

// AddVector queues a read of many keys, which must be valid. It is a request like any other.
func (in *inbox) AddVector(token uint64, v *settled.Vector, deadline time.Duration) {
	r := clientRequest{token: token, deadline: deadline, vector: v,
		op: wire.Op{Kind: wire.KindRead, Key: v.Keys[0]}}
	if v.EndsHold {
		r.handling = Accepted
	}
	in.requests = append(in.requests, r)
	shard := in.readShardFor(v.Keys[0], len(v.Keys))
	in.put(shard, input{request: &in.requests[len(in.requests)-1]})
}

func (s *Shard) newSettledReader(catchUp env.CatchUp) *settled.Reader {
	c := s.core
	return settled.NewReader(s.Env, settled.Hooks{
		Serve: s.serveInOwnShard,
		Settles: func(key []byte, p version.Policy) bool {
			return c.modes[c.modes.indexOf(key, p)].HasSettledReads
		},
		Caches:  func() ring.CacheBuckets { return s.caches.of(s.Env.Topology) },
		CatchUp: catchUp,
		Backoff: &c.settledBackoff,
		Turns:   &c.settledTurns,
	})
}

// serveRead serves a client's request that readShardFor has brought to this shard.
func (s *Shard) serveRead(from env.Origin, r *clientRequest, deadline time.Duration) {
	switch err := s.check(&r.op, deadline); {
	case err != nil:
		s.Env.Reject(from, err)
	case r.vector != nil:
		s.settled.ReadVector(from, r.vector, deadline)
	case r.handling == OnlySettled:
		s.settled.Read(from, &r.op, nil, deadline)
	default:
		s.settled.Read(from, &r.op, r.raw, deadline)
	}
}
