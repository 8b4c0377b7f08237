package repair

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// The tombstone index is counted every countInterval. A large index is counted less often, so that
// the pause is countPauseFactor times as long as the count, but at most maxCountPause.
const (
	countInterval    = 5 * time.Second
	countPauseFactor = 100
	maxCountPause    = 10 * time.Minute
)

// tombstoneCounter keeps a recent count of the tombstone index.
type tombstoneCounter struct {
	next, began time.Duration      // when the next count is due, and when the last one began
	counts      []replica.KeyCount // the last result, for each partition
}

// tick counts the index when that is due, and calls reindex for the partitions that need it.
func (c *tombstoneCounter) tick(e *env.Env, reindex func(ring.Partition)) {
	if e.Now.Since < c.next {
		return
	}
	c.next = env.Never
	c.began = e.Now.Since
	e.Do(replica.CountTombstones(func(counts []replica.KeyCount) {
		c.done(e.Now.Since, counts)
		for _, n := range counts {
			if n.NeedsReindex {
				reindex(n.Part)
			}
		}
	}))
}

// done takes the result of a count. One that has failed covers no partition.
func (c *tombstoneCounter) done(now time.Duration, counts []replica.KeyCount) {
	c.counts = counts
	c.next = now + countInterval
	if c.hasTombstones() {
		c.next = max(c.next, now+min(countPauseFactor*(now-c.began), maxCountPause))
	}
}

func (c *tombstoneCounter) hasTombstones() bool {
	return slices.ContainsFunc(c.counts, func(n replica.KeyCount) bool { return n.Tombstones > 0 })
}

// Report returns the last count of the tombstones, and what they wait for now.
func (gc *TombstoneGC) Report() (t stats.Tombstones) {
	down := gc.membersWhere(func(id ring.NodeID) bool { return !gc.env.Reachable(id) })
	unreachable := map[ring.NodeID]bool{}
	lagging := map[ring.NodeID]bool{}
	for _, n := range gc.counter.counts {
		if gc.env.Place.Owners(n.Part)[0] != gc.env.Self {
			continue
		}

		t.Partitions++
		t.LiveKeys += n.Live
		t.Count += n.Tombstones
		if n.Tombstones == 0 {
			continue
		}

		// An owner that is down blocks all tombstones. Any other member blocks only those of
		// buckets with sloppy quorums, for which it can be a fallback replica.
		blocked := 0
		for _, id := range down {
			if gc.env.Place.Owns(id, n.Part) {
				blocked = n.Tombstones
				unreachable[id] = true
			} else if n.Sloppy > 0 {
				blocked = max(blocked, n.Sloppy)
				unreachable[id] = true
			}
		}

		if gc.hasDataOnNonOwners(n.Part) {
			blocked = n.Tombstones
			t.Moving = true
		}
		if id := gc.lagging[n.Part]; blocked == 0 && gc.env.Reachable(id) {
			lagging[id] = true
		}
		t.Blocked += blocked
	}

	t.Unreachable = slices.Sorted(maps.Keys(unreachable))
	t.Lagging = slices.Sorted(maps.Keys(lagging))
	return t
}
