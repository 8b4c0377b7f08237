package eviction

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication"
)

const (
	// checkInterval is the time between two checks of the limits, and idleInterval that between two
	// checks for a cache while there is none.
	checkInterval, idleInterval = 50 * time.Millisecond, 500 * time.Millisecond
	// A pass that has not helped is repeated after retryFactor times its duration, within bounds.
	retryFactor                  = 10
	minRetryPause, maxRetryPause = time.Second, time.Minute
)

// Evictor evicts the keys of a node's cache buckets.
type Evictor struct {
	node    *replication.Node
	storage replication.Storage
	log     *slog.Logger

	evicted    atomic.Uint64
	cacheBytes atomic.Int64           // disk space of all caches
	problem    atomic.Pointer[string] // never nil
	isOversize atomic.Bool            // writers are outrunning a pass for the size of a bucket
	canFree    atomic.Bool            // waiting for disk space may help a writer

	// Only Run uses these.
	store    frontend.Store
	buckets  map[string]*bucket
	disk     outcome
	measured time.Time // when cacheBytes was updated
}

// bucket is what the evictor knows of a cache bucket.
type bucket struct {
	name   string
	prefix []byte

	size outcome
	// bound, plus all that the node has written, is at least the size of the keys and values.
	bound      int64
	isMeasured bool

	diskBytes int64
	// diskPerKey is the disk space per evictable key after the last compaction, or 0 before it.
	diskPerKey float64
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

// New returns the evictor of a node. From now on, the node delays the writes of cache buckets while
// eviction is behind.
func New(node *replication.Node, log *slog.Logger) *Evictor {
	e := &Evictor{node: node, storage: node.Storage(), log: log, buckets: map[string]*bucket{}}
	e.problem.Store(new(""))
	node.DelayCacheWrites(e.isBehind)
	return e
}

func (e *Evictor) isBehind() bool {
	return e.isOversize.Load() || e.canFree.Load() && isDiskCritical(e.storage.Disk())
}

// Status reports the state of eviction. A nil Evictor has evicted nothing.
func (e *Evictor) Status() status.Eviction {
	if e == nil {
		return status.Eviction{}
	}
	return status.Eviction{Keys: e.evicted.Load(), DiskBytes: e.cacheBytes.Load(),
		Problem: *e.problem.Load()}
}

// Describe implements frontend.Options.Evictor.
func (e *Evictor) Describe(prefix []byte) frontend.Cache {
	settings, isCache := e.node.Caches().Of(prefix)
	return frontend.Cache{IsOn: isCache, Cache: settings, Evicted: e.evicted.Load()}
}

// Run evicts keys from store, which must be that of the node, until ctx is canceled.
func (e *Evictor) Run(ctx context.Context, store frontend.Store) {
	e.store = store
	for {
		e.check(ctx)
		pause := checkInterval
		if len(e.buckets) == 0 {
			pause = idleInterval
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}

// check runs the passes that are due.
func (e *Evictor) check(ctx context.Context) {
	caches, problem := e.node.Caches(), ""
	e.canFree.Store(len(caches) > 0 && e.disk.problem == "")
	maps.DeleteFunc(e.buckets, func(name string, _ *bucket) bool {
		_, isCache := caches[name]
		return !isCache
	})
	for _, name := range slices.Sorted(maps.Keys(caches)) {
		if e.buckets[name] == nil {
			e.buckets[name] = &bucket{name: name, prefix: []byte(name + "/")}
		}
		e.keepSize(ctx, e.buckets[name], caches[name].Bytes)
		problem = cmp.Or(problem, e.buckets[name].size.problem)
	}
	e.keepDisk(ctx)
	if problem = cmp.Or(e.disk.problem, problem); problem == *e.problem.Load() || ctx.Err() != nil {
		return
	}
	if e.problem.Store(new(problem)); problem != "" {
		e.log.Warn("cannot evict enough keys", "reason", problem)
	}
}
