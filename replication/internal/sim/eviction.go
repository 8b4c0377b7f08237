package sim

import (
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file adds the requests of a cache to the workload of atomic.go. An eviction removes values
// with a TTL up to a position in the history of their partition (cas.At). A flush removes all keys
// with a prefix, and is unrelated to the flush of a memtable. See package floor.

// cacheTTL, in milliseconds, outlasts every simulation, so only eviction removes such a value.
const cacheTTL = 24 * 3600 * 1000

// Eviction returns the request that evicts the bucket "atomic" in the partition of key.
func Eviction(key string, upTo cas.At) *wire.Op {
	f := floor.Floor{Scope: floor.Scope{Prefix: "atomic/"}, At: uint64(upTo)}
	return (&floor.Removal{Floor: f}).Request([]byte(key))
}

// Flush returns the request that flushes the keys with a prefix, which must have a hash tag.
func Flush(prefix string) *wire.Op {
	f := floor.Floor{Scope: floor.Scope{Prefix: prefix, IsFlush: true}}
	return (&floor.Removal{Floor: f}).Request([]byte(prefix))
}

// keepEvicting makes random members evict up to one of their records, until the clients stop.
func (s *Cluster) keepEvicting(rng *rand.Rand) {
	if s.Ending {
		return
	}

	pause := s.Setup.scaled(time.Duration(50+rng.IntN(600)) * time.Millisecond)
	s.Net.After(pause, func() { s.keepEvicting(rng) })
	n := s.AnyMember()
	keys := slices.Sorted(maps.Keys(s.atomics.byKey))
	if !n.Up || len(keys) == 0 {
		return
	}

	key := keys[rng.IntN(len(keys))]
	rec, _ := cas.RecordOf(n.Disk.Live.Object(ring.PartitionOf([]byte(key)), []byte(key)))
	s.Send(n, Eviction(key, rec.At+cas.At(rng.IntN(8))), Timeout, func(response []byte) {
		if body, err := wire.DecodeResponse(response); response != nil && err == nil {
			evicted, _ := floor.DecodeCount(body)
			s.Counters["keys evicted"] += evicted.Keys
		}
	})
}

// adaptToCache gives half of the puts a TTL, and turns half of the deletes into flushes.
func (c *client) adaptToCache(op *wire.Op, in *casInput) *wire.Op {
	switch {
	case in.isRead || c.rng.IntN(2) == 0: // the request stays as it is
	case in.make.Do == wire.DoPut:
		in.hasTTL = true
		op.TTL = cacheTTL
	case in.make.Do == wire.DoDelete:
		in.isFlush = true
		return Flush(string(op.Key))
	}
	return op
}
