package eviction

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

const (
	// checkInterval is the time between two checks of the limits, and idleInterval that between two
	// checks for a cache while there is none.
	checkInterval, idleInterval = 50 * time.Millisecond, 500 * time.Millisecond
	// A pass that has not helped is repeated after retryFactor times its duration, within bounds.
	retryFactor                  = 10
	minRetryPause, maxRetryPause = time.Second, time.Minute
)

// unknownBytes exceeds every limit, and can be added to without overflow.
const unknownBytes = 1 << 60

// Evictor evicts the keys of a node's cache buckets. The package comment describes its passes.
type Evictor struct {
	*Recency
	store Store

	evicted    atomic.Uint64          // number of keys that have been evicted
	cacheBytes atomic.Int64           // disk space of all caches
	problem    atomic.Pointer[string] // never nil
	isOutrun   atomic.Bool            // writers are outrunning a pass
	canFree    atomic.Bool            // waiting for disk space may help a writer

	// Only Run uses these.
	log        *slog.Logger
	reclaim    func(ctx context.Context, ownerKey []byte) error // may be nil
	buckets    map[string]*bucket
	terms      [ring.Partitions]leaderTerm
	disk       outcome   // of the last pass for the disk
	measuredAt time.Time // when cacheBytes was updated
	// spaceHistory has the last measurements of the space that the caches have or could get.
	spaceHistory [4]int64
	// diskBound + Store.WrittenBytes() estimates the disk space of the caches without their
	// garbage. WrittenBytes only grows, and diskBound is the estimate of the last pass minus
	// WrittenBytes at that time. The sum is thus that estimate plus all that was written since.
	diskBound int64
	// relievedAt is when the disk was last found not to be critical, or a pass for it ended.
	relievedAt time.Time
}

// leaderTerm is the Paxos round of a partition's leader, which changes with the leader, and the
// time of the check that first saw it.
type leaderTerm struct {
	round uint64
	since time.Duration
}

// bucket is what the evictor knows of a cache bucket.
type bucket struct {
	name   string
	prefix []byte
	since  time.Duration // when the evictor found it to be a cache; no earlier reads are known

	size outcome // of the last pass for the size
	// bound + Store.WrittenBytes() is at least the size of the keys and values, like
	// Evictor.diskBound. It is valid if isMeasured is set.
	bound        int64
	isMeasured   bool
	futilePasses int // consecutive passes for the size that have evicted nothing

	diskBytes int64 // the last measurement of its disk space, with garbage
	// compression is the lowest ratio of diskBytes to the size that a pass has counted
	// (census.footprint) since the last forced compaction. Garbage only raises that ratio, so the
	// lowest is the best estimate of the compression.
	compression float64

	// requested has the last floor that this node has asked for in each partition. A key that
	// remains below it was spared by the leader.
	requested [ring.Partitions]cas.At
}

// outcome is the result of the last pass for one limit.
type outcome struct {
	problem string // why the limit is exceeded
	retryAt time.Time
}

func (o *outcome) isDue() bool { return !time.Now().Before(o.retryAt) }

// postpone delays the next pass, because the one that has just ended was futile.
func (o *outcome) postpone(began time.Time) {
	pause := min(max(retryFactor*time.Since(began), minRetryPause), maxRetryPause)
	o.retryAt = time.Now().Add(pause)
}

// New returns the evictor of a node. memoryBytes is the node's budget for requests, or 0.
func New(store Store, memoryBytes int64) *Evictor {
	e := &Evictor{Recency: newRecency(store.Caches, memoryBytes), store: store,
		buckets: map[string]*bucket{}}
	e.problem.Store(new(""))
	return e
}

// IsBehind reports whether the writes of cache buckets must wait for eviction.
func (e *Evictor) IsBehind() bool {
	return e.isOutrun.Load() || (e.canFree.Load() && isDiskCritical(e.store.Disk()))
}

// Status is the state of eviction; see node.EvictionStatus.
type Status struct {
	Keys      uint64
	DiskBytes int64
	Problem   string
}

// Status reports the state of eviction.
func (e *Evictor) Status() Status {
	return Status{Keys: e.evicted.Load(), DiskBytes: e.cacheBytes.Load(),
		Problem: *e.problem.Load()}
}

// Run evicts keys until ctx is canceled. A large Redis collection whose root record is gone leaves
// its pages behind. Run calls reclaim for each collection that may be in that state, with the key
// of its owner record, which names the root; see package hashpages.
func (e *Evictor) Run(ctx context.Context, log *slog.Logger,
	reclaim func(ctx context.Context, ownerKey []byte) error) {
	e.log = log
	e.reclaim = reclaim
	var ticking sync.WaitGroup
	// Recency.tick (recency.go) has its own goroutine, so that it also runs during a pass.
	ticking.Go(func() { e.repeat(ctx, e.tick) })
	e.repeat(ctx, func() { e.check(ctx) })
	ticking.Wait()
	e.canFree.Store(false)
}

// repeat calls step periodically until ctx is canceled.
func (e *Evictor) repeat(ctx context.Context, step func()) {
	for {
		step()
		pause := checkInterval
		if len(e.store.Caches()) == 0 {
			pause = idleInterval
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}

// noteLeaders records when each partition got its current leader. A new leader knows no earlier
// reads; see pass.deferIfLeaderIsNew.
func (e *Evictor) noteLeaders() {
	for part := range ring.Partition(ring.Partitions) {
		if round := e.store.Round(part); round != e.terms[part].round {
			e.terms[part] = leaderTerm{round, e.now()}
		}
	}
}

// check runs the passes that are due.
func (e *Evictor) check(ctx context.Context) {
	caches := e.store.Caches()
	problem := ""
	e.canFree.Store(len(caches) > 0 && e.disk.problem != tooFewKeys)
	maps.DeleteFunc(e.buckets, func(name string, _ *bucket) bool {
		_, isCache := caches[name]
		return !isCache
	})
	if len(caches) > 0 {
		e.noteLeaders()
	}

	for _, name := range slices.Sorted(maps.Keys(caches)) {
		if e.buckets[name] == nil {
			e.buckets[name] = &bucket{name: name, prefix: []byte(name + "/"), since: e.now(),
				compression: 1}
			e.diskBound = unknownBytes // the estimate does not include the new cache
		}
		e.enforceSize(ctx, e.buckets[name], caches[name].Bytes)
		problem = cmp.Or(problem, e.buckets[name].size.problem)
	}

	e.enforceDiskLimit(ctx)
	problem = cmp.Or(e.disk.problem, problem)
	if problem == *e.problem.Load() || ctx.Err() != nil {
		return
	}

	e.problem.Store(new(problem))
	if problem != "" {
		e.log.Warn("cannot evict enough keys", "reason", problem)
	}
}
