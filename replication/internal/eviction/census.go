package eviction

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

// maxSamples gives each partition about 32 samples, in 2 MiB.
const maxSamples = 32 << 10

// census is the result of a scan of one bucket. Its sizes omit the pages of deleted collections;
// see collections.go. The package comment defines positions and floors.
type census struct {
	bytes       int64 // of the keys and values
	pinned      int64 // the part of bytes that has no TTL
	footprint   int64 // estimate of the uncompressed size of all records, with tombstones
	collections collections

	floors     [ring.Partitions]cas.At // the floor of each partition before the scan
	candidates int                     // evictable keys and tombstones
	// samples has a uniform sample of the candidates, and in addition every evictable collection,
	// because a single collection may outweigh all other keys.
	samples []sample
}

// sample describes a record that may be evicted.
type sample struct {
	at            cas.At
	bytes         int64         // size of all the records that the sample represents
	written, read time.Duration // see Recency
	rank          float32       // fraction of the partition's samples up to this position
	part          ring.Partition
	hasExpired    bool
	isTombstone   bool
}

// recordOverhead is roughly what a stored record needs besides its key and value.
const recordOverhead = 48

// takeCensus scans a bucket.
func (e *Evictor) takeCensus(ctx context.Context, b *bucket) (*census, error) {
	c := &census{collections: collections{}}
	began := e.store.Now()
	for part := range c.floors {
		c.floors[part] = e.store.Floor(b.name, ring.Partition(part))
	}

	sampleOf := func(r *Record) sample {
		return sample{part: r.Partition, at: r.At, bytes: r.Bytes, read: e.lastRead(r.Key),
			hasExpired: r.hasExpired(began), isTombstone: r.IsTombstone}
	}
	err := e.store.Records(ctx, b.prefix, 0, ring.Partitions-1, func(r Record) error {
		if r.At <= c.floors[r.Partition] {
			return nil // it has been evicted already
		}
		if isInCollection := c.collections.add(r); isInCollection {
			return nil // it is counted below
		}

		c.count(&r)
		if !r.IsTombstone && !r.isEvictable() {
			return nil
		}
		if s := c.nextSample(); s != nil {
			*s = sampleOf(&r)
		}
		return nil
	})

	// Scale each sample to the share of the candidates that it represents.
	for i := range c.samples {
		c.samples[i].bytes = c.samples[i].bytes * int64(c.candidates) / int64(len(c.samples))
	}

	// A collection counts as one key with the size of its pages.
	for _, large := range c.collections {
		if large.root == nil {
			continue
		}
		large.root.Bytes += large.bytes
		c.count(large.root)
		c.footprint += large.pages * recordOverhead
		if large.root.isEvictable() {
			c.candidates++
			c.samples = append(c.samples, sampleOf(large.root))
		}
	}

	now := e.now()
	for i := range c.samples {
		s := &c.samples[i]
		s.written = e.writtenBy(s.part, s.at, now)
		if s.read == 0 && s.at <= b.requested[s.part] {
			// b.requested is the position up to which this node has last asked to evict. The key
			// lies below it and has survived, so the partition leader must know of a read that this
			// node has not seen.
			s.read = now
		}
	}
	return c, err
}

// count adds a record to the sizes of the census.
func (c *census) count(r *Record) {
	c.footprint += r.Bytes + recordOverhead
	// An idempotency record, which holds the result of a request for its retries, cannot be
	// evicted. It does not count toward the size, or keys would be evicted to make room for it.
	if r.IsTombstone || ring.IsIdempotencyRecord(r.Key) {
		return
	}
	c.bytes += r.Bytes
	if !r.isEvictable() {
		c.pinned += r.Bytes
	}
}

// nextSample implements reservoir sampling. It counts a candidate, and returns its place among the
// samples, or nil if it gets none.
func (c *census) nextSample() *sample {
	c.candidates++
	if len(c.samples) < maxSamples {
		c.samples = append(c.samples, sample{})
		return &c.samples[len(c.samples)-1]
	}
	if i := rand.IntN(c.candidates); i < maxSamples {
		return &c.samples[i]
	}
	return nil
}

// warmUpStart returns the time by which a node must have become a partition's leader in order to
// know which keys are in constant use. A leader knows only the reads that it has served, so
// deferIfLeaderIsNew (victims.go) postpones eviction under a more recent one.
//
// The result is the time since which the newest 5% (warmUpShare) of the keys have been written. A
// key in constant use is assumed to have been read during that period.
func (c *census) warmUpStart() time.Duration {
	var times []time.Duration
	for _, s := range c.samples {
		if !s.isTombstone {
			times = append(times, s.written)
		}
	}
	if len(times) == 0 {
		return 0
	}
	slices.Sort(times)
	return times[int((1-warmUpShare)*float64(len(times)))]
}

// selection describes the keys to evict: those that have expired, and those at or below the
// position upTo of their partition that have not been read after cutoff. A position tells only when
// a key was written, so cutoff is needed to spare old keys that are still being read.
type selection struct {
	upTo       [ring.Partitions]cas.At
	hasExpired [ring.Partitions]bool
	cutoff     time.Duration
}

// idle converts the cutoff to an age: how long a key must have gone unread in order to be evicted.
// The partition leader, which sees the reads, applies it. Times count from the start of this node,
// so a cutoff of 0 stands for an unknown time before that start. The result is then so large that
// every read of which the leader knows spares a key.
func (s *selection) idle(now time.Duration) time.Duration {
	const year = 365 * 24 * time.Hour
	if s.cutoff == 0 {
		return year
	}
	return now - s.cutoff
}

// weight returns the bytes that evicting the sample is sure to free. A tombstone is removed only if
// the node evicts by raising a floor. The node may have to use deletes instead, so a tombstone
// counts as 0.
func (s *sample) weight() float64 {
	if s.isTombstone {
		return 0
	}
	return float64(s.bytes)
}

// lastUse orders the samples for eviction. Expired keys come before all others.
func (s *sample) lastUse() time.Duration {
	if s.hasExpired {
		return -1
	}
	return max(s.written, s.read)
}

// choose selects the least recently used share of the bytes of the samples, which it reorders.
func choose(samples []sample, share float64) *selection {
	var counts, seen [ring.Partitions]float32
	var wanted float64 // bytes that remain to be selected
	for _, s := range samples {
		counts[s.part]++
		wanted += share * s.weight()
	}

	// Many keys can have the same age, as after a restart. Their positions order them within a
	// partition, but are not comparable between partitions. rank scales them to a fraction, which
	// as a tie-breaker interleaves the partitions, so that each loses the same share of its oldest
	// keys.
	slices.SortFunc(samples, func(a, b sample) int { return cmp.Compare(a.at, b.at) })
	for i := range samples {
		s := &samples[i]
		seen[s.part]++
		s.rank = seen[s.part] / counts[s.part]
	}

	slices.SortFunc(samples, func(a, b sample) int {
		return cmp.Or(cmp.Compare(a.lastUse(), b.lastUse()), cmp.Compare(a.rank, b.rank))
	})
	chosen := new(selection)
	for _, s := range samples {
		// Once the goal is reached, stop at the next live key. Taking the tombstones before it
		// evicts no further sample.
		if wanted <= 0 && !s.isTombstone {
			break
		}
		wanted -= s.weight()
		if s.hasExpired {
			chosen.hasExpired[s.part] = true
			continue
		}
		chosen.upTo[s.part] = max(chosen.upTo[s.part], s.at)
		chosen.cutoff = s.lastUse()
	}

	return chosen
}
