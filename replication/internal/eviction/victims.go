package eviction

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	// partitionWorkers is the number of partitions that are evicted concurrently. Concurrent
	// requests share syncs and messages, but those of clients wait behind them, and the leader of a
	// partition may propose dozens of records for one request.
	partitionWorkers = 8
	// maxFailures is the number of failed requests after which a pass is abandoned. Fewer may
	// concern only a few partitions.
	maxFailures = 128
	// These limit one transaction of deletes. It reads the values that it deletes, while other
	// writes wait.
	batchKeys, batchBytes = 256, 256 << 10
)

var errNoCache = errors.New("the bucket is no longer a cache")

// pass removes the keys of one bucket that a selection describes; see census.go. It does so by
// raising the floor of each partition, the position in its order of writes up to which all records
// count as evicted, or else with deletes.
type pass struct {
	*selection
	evictor     *Evictor
	bucket      *bucket
	census      *census
	warmUpStart time.Duration // a leader that began after this time is new; see census.warmUpStart
	isUrgent    bool          // the pass cannot wait for new leaders to learn of reads

	freed      atomic.Int64 // bytes of the keys and values, without the pages of collections
	isDeferred atomic.Bool  // some keys were left to a later pass, because their leader is new
}

// evict deletes the pages of deleted collections, and then evicts a share of a bucket. A large
// Redis collection is a root record and many pages; see collections.go.
func (e *Evictor) evict(ctx context.Context, b *bucket, c *census, share float64,
	isUrgent bool) (*pass, error) {
	p := &pass{selection: choose(c.samples, share), evictor: e, bucket: b, census: c,
		warmUpStart: c.warmUpStart(), isUrgent: isUrgent}
	orphanErr := e.reclaimPages(ctx, c.collections, func(root *Record) bool { return root == nil })
	err := forEach(ctx, e.store.Partitions(), partitionWorkers, p.evictPartition)

	// The eviction has removed only the roots of the collections that it chose.
	now := e.store.Now()
	pagesErr := e.reclaimPages(ctx, c.collections, func(root *Record) bool {
		return root != nil && (p.isUnused(root) || root.hasExpired(now))
	})
	return p, cmp.Or(err, orphanErr, pagesErr)
}

// deferIfLeaderIsNew deselects the keys of a partition whose leader is new. A leader knows only the
// reads that it has served itself, so a new one cannot tell yet which keys are in constant use. In
// a full cache those have the oldest writes, and would be evicted first.
//
// Each leader has its own Paxos round. Evictor.terms has the round that the evictor last saw in
// each partition, and since when. The leader is new if that round, or the bucket's use as a cache,
// began too recently, or if the round has changed again.
func (p *pass) deferIfLeaderIsNew(ctx context.Context, part ring.Partition) (err error) {
	store := p.evictor.store
	t := p.evictor.terms[part]
	isNew := max(t.since, p.bucket.since) >= p.warmUpStart
	if !isNew {
		// A change of leader shows in the round only after a request.
		err = store.ConfirmLeader(ctx, p.bucket.name, part)
	}
	if isNew || store.Round(part) != t.round {
		p.upTo[part] = 0
		p.isDeferred.Store(true)
	}
	return err
}

// isCache is checked before each request, because a pass can take minutes.
func (p *pass) isCache() bool {
	_, isCache := p.evictor.store.Caches()[p.bucket.name]
	return isCache
}

// evictPartition evicts the selected keys of a partition by raising its floor, or with deletes if
// the node cannot use floors.
func (p *pass) evictPartition(ctx context.Context, part ring.Partition) error {
	if p.hasVictims(part) && !p.isUrgent {
		if err := p.deferIfLeaderIsNew(ctx, part); err != nil {
			return err
		}
	}

	err := p.raiseFloor(ctx, part)
	if errors.Is(err, errors.ErrUnsupported) {
		return p.deleteKeys(ctx, part, p.isUnused)
	}
	if err == nil && p.hasExpired[part] {
		// Choose no key, so that only the expired ones are deleted.
		return p.deleteKeys(ctx, part, func(*Record) bool { return false })
	}
	return err
}

// hasVictims reports whether keys of a partition are selected, and its floor has not risen since
// the scan. The replicas of a partition reach their limits together, so another member may have
// raised the floor first. Each member begins with the partitions that it usually leads (see
// Store.Partitions), and then finds that most other floors have risen.
func (p *pass) hasVictims(part ring.Partition) bool {
	return p.upTo[part] != 0 && p.evictor.store.Floor(p.bucket.name, part) == p.census.floors[part]
}

func (p *pass) raiseFloor(ctx context.Context, part ring.Partition) error {
	e := p.evictor
	b := p.bucket
	if !p.hasVictims(part) {
		return nil
	}
	if !p.isCache() {
		return errNoCache
	}

	keys, bytes, err := e.store.RaiseFloor(ctx, b.name, part, p.upTo[part], p.idle(e.now()))
	if err != nil {
		return err
	}

	b.requested[part] = p.upTo[part]
	e.evicted.Add(uint64(keys))
	p.freed.Add(bytes)
	return nil
}

// isUnused reports whether the pass has selected a record for its age.
func (p *pass) isUnused(r *Record) bool {
	return r.isEvictable() && r.At <= p.upTo[r.Partition] && p.evictor.lastRead(r.Key) <= p.cutoff
}

// deleteKeys deletes the chosen keys of a partition. It also deletes the expired ones, which take
// space until the node purges them.
func (p *pass) deleteKeys(ctx context.Context, part ring.Partition,
	isChosen func(*Record) bool) error {
	var batch []Record
	var size int64
	store := p.evictor.store
	now := store.Now()
	floor := store.Floor(p.bucket.name, part)
	err := store.Records(ctx, p.bucket.prefix, part, part, func(r Record) error {
		if r.At > floor && (r.hasExpired(now) || isChosen(&r)) {
			batch = append(batch, r)
			size += r.Bytes
		}
		if len(batch) < batchKeys && size < batchBytes {
			return nil
		}
		err := p.deleteUnchanged(ctx, batch)
		batch = batch[:0]
		size = 0
		return err
	})

	return cmp.Or(err, p.deleteUnchanged(ctx, batch))
}

// maxConflicts is the number of changed keys after which a batch is left to the next pass. Another
// member is then probably evicting it.
const maxConflicts = 4

// deleteUnchanged deletes the keys that have not been written since their records were read.
func (p *pass) deleteUnchanged(ctx context.Context, batch []Record) error {
	for conflicts := 0; len(batch) > 0 && conflicts < maxConflicts; conflicts++ {
		if !p.isCache() {
			return errNoCache
		}

		txn, liveKeys, bytes := deletionOf(batch, p.evictor.store.Now())
		err := p.evictor.store.Transact(ctx, txn)
		if err == nil {
			p.evictor.evicted.Add(liveKeys)
			p.freed.Add(bytes)
		}

		failed, isConflict := errors.AsType[*wire.CheckError](err)
		if !isConflict || failed.Index >= len(batch) {
			return err
		}
		batch = slices.Delete(batch, failed.Index, failed.Index+1)
	}

	return nil
}

// deletionOf returns a transaction that deletes the keys of a batch if none of them has changed. An
// expired key reads as absent, so that is its condition. liveKeys counts the other keys.
func deletionOf(batch []Record, now time.Time) (txn *wire.Txn, liveKeys uint64, bytes int64) {
	txn = new(wire.Txn)
	for _, r := range batch {
		check := wire.Check{Key: r.Key, If: wire.IfAbsent}
		if !r.hasExpired(now) {
			check.If = wire.IfVersion
			check.At = uint64(r.Version)
			liveKeys++
		}
		txn.Checks = append(txn.Checks, check)
		txn.Writes = append(txn.Writes, wire.TxnWrite{Key: r.Key, Delete: true})
		bytes += r.Bytes
	}
	return txn, liveKeys, bytes
}

// forEach calls do for the items concurrently, and returns the first error. A condition that is not
// met is no error.
func forEach[T any](ctx context.Context, items []T, workers int,
	do func(context.Context, T) error) error {
	var next, failures atomic.Int64
	var first error
	work := func() {
		for failures.Load() < maxFailures {
			i := int(next.Add(1)) - 1
			if i >= len(items) {
				return
			}
			err := do(ctx, items[i])
			if err == nil || errors.Is(err, wire.ErrCondition) {
				continue
			}
			if n := failures.Add(1); n == 1 {
				first = err
			}
		}
	}

	var running sync.WaitGroup
	for range min(len(items), workers) {
		running.Go(work)
	}
	running.Wait()
	return first
}
