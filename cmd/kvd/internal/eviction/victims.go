package eviction

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/ring"
)

const (
	// Concurrent deletes share syncs and messages. But each reads the value that it deletes, and
	// the requests of clients wait behind those reads.
	minWorkers, maxWorkers, maxBytesInFlight = 4, 64, 256 << 10
	// maxFailures is the number of failed requests after which a batch is abandoned. Fewer may
	// concern only a few partitions.
	maxFailures = 2 * maxWorkers
	// batchBytes limits the memory for the keys that are sorted together. Each key counts with
	// keyOverhead.
	batchBytes, keyOverhead = 1 << 20, 64
)

// countKeys counts the keys of a bucket that have a TTL. Unless isExact is set, it reads no value,
// and so also counts the index entries of values that have been replaced.
func (e *Evictor) countKeys(ctx context.Context, b *bucket, isExact bool) (h histogram, err error) {
	err = e.storage.ScanExpiring(ctx, b.prefix, func(minute uint32, key []byte) bool {
		if ring.IsCompanion(key) { // such as an idempotency record, which has a TTL of its own
			return true
		}
		if isExact {
			k, _ := e.storage.Get(key) // evictUpTo reports an error
			if !expiresBy(k, minute) {
				return true
			}
		}
		if len(h) == 0 || h[len(h)-1].minute != minute {
			h = append(h, minuteCount{minute: minute})
		}
		h[len(h)-1].keys++
		return true
	})
	return h, err
}

func expiresBy(k replication.StoredKey, minute uint32) bool {
	return k.Expires > 0 && k.Expires <= int64(minute)*time.Minute.Milliseconds()
}

// evict evicts a share of the keys of a bucket, and the parts of the large hashes among them. It
// returns the bytes of the keys and values that are gone, not counting those parts.
func (e *Evictor) evict(ctx context.Context, b *bucket, share float64) (freed int64, err error) {
	if share > 0 {
		freed, err = e.evictShare(ctx, b, share, false)
	}
	if share > 0 && freed == 0 && err == nil { // all the chosen index entries were outdated
		freed, err = e.evictShare(ctx, b, share, true)
	}
	return freed, cmp.Or(err, e.reclaimParts(ctx, b))
}

func (e *Evictor) evictShare(ctx context.Context, b *bucket, share float64,
	isExact bool) (freed int64, err error) {
	h, err := e.countKeys(ctx, b, isExact)
	if err != nil || len(h) == 0 {
		return 0, err
	}
	minute, fraction := h.cutoff(share)
	return e.evictUpTo(ctx, b, minute, fraction)
}

// evictUpTo evicts the keys that expire before a minute, and a fraction of those that expire in it.
//
// A busy cache may have all its keys in one minute, within which the index is ordered by partition.
// A batch of that minute is thus a random sample, and the same fraction of each batch is close to
// the keys that expire first.
func (e *Evictor) evictUpTo(ctx context.Context, b *bucket, last uint32,
	fraction float64) (freed int64, err error) {
	var batch []replication.StoredKey
	size, share := 0, 1.0
	flush := func() bool {
		slices.SortFunc(batch, func(x, y replication.StoredKey) int {
			return cmp.Compare(x.Expires, y.Expires)
		})
		n, failure := e.deleteAll(ctx, batch[:int(math.Ceil(share*float64(len(batch))))])
		freed, err = freed+n, cmp.Or(err, failure)
		batch, size = batch[:0], 0
		return n > 0 || failure == nil
	}
	scanErr := e.storage.ScanExpiring(ctx, b.prefix, func(minute uint32, key []byte) bool {
		if minute > last {
			return false
		}
		if isFirstOfLast := minute == last && share != fraction; isFirstOfLast {
			flush()
			share = fraction
		}
		k, readErr := e.storage.Get(key)
		err = cmp.Or(err, readErr) // a corrupt value must not block the others
		// The entry may be that of a value that has been replaced.
		if expiresBy(k, last) && !ring.IsCompanion(key) {
			batch, size = append(batch, k), size+len(key)+keyOverhead
		}
		return size < batchBytes || flush()
	})
	flush()
	return freed, cmp.Or(err, scanErr)
}

// deleteAll deletes keys that are unchanged. It returns the bytes of the values that are gone,
// which includes those that others have deleted or replaced.
func (e *Evictor) deleteAll(ctx context.Context, keys []replication.StoredKey) (int64, error) {
	total := int64(1)
	for _, k := range keys {
		total += k.Bytes
	}
	workers := int(min(max(maxBytesInFlight*int64(len(keys))/total, minWorkers), maxWorkers))
	var freed atomic.Int64
	remove := func(ctx context.Context, k replication.StoredKey) error {
		err := e.delete(ctx, k)
		if err == nil || errors.Is(err, client.ErrCondition) {
			freed.Add(k.Bytes)
		}
		return err
	}
	// The replicas of a key reach their limits together, and choose the same keys. Each therefore
	// begins with its own partitions, and then finds most other keys gone.
	own, others := e.splitByOwner(ctx, keys)
	ownErr := forEach(ctx, own, workers, remove)
	err := forEach(ctx, others, workers, func(ctx context.Context, k replication.StoredKey) error {
		if now, err := e.storage.Get(k.Key); err == nil && now.Version != k.Version {
			freed.Add(k.Bytes)
			return nil
		}
		return remove(ctx, k)
	})
	return freed.Load(), cmp.Or(ownErr, err)
}

// splitByOwner separates the keys of which this node is the first replica from the others.
func (e *Evictor) splitByOwner(ctx context.Context,
	keys []replication.StoredKey) (own, others []replication.StoredKey) {
	r, err := e.store.Ring(ctx)
	if err != nil { // a standalone node has no ring
		return keys, nil
	}
	for _, k := range keys {
		if r.Members[r.Owners[ring.PartitionOf(k.Key)][0]].ID == r.Self {
			own = append(own, k)
		} else {
			others = append(others, k)
		}
	}
	return own, others
}

// delete deletes a key unless it has been written since k was read.
func (e *Evictor) delete(ctx context.Context, k replication.StoredKey) error {
	if _, isCached := e.node.Caches().Of(k.Key); !isCached { // a pass can take minutes
		return errors.New("the bucket is no longer a cache")
	}
	// An expired value counts as absent, but it takes space until the node purges it.
	when, hasExpired := client.IfVersion(k.Version), k.Expires <= time.Now().UnixMilli()
	if hasExpired {
		when = client.IfAbsent
	}
	_, err := e.store.Transact(ctx, client.Txn{Checks: []client.Check{{Key: k.Key, If: when}},
		Writes: []client.TxnWrite{{Key: k.Key, Delete: true}}})
	if err == nil && !hasExpired {
		e.evicted.Add(1)
	}
	return err
}

// reclaimParts deletes the parts of the large hashes of a bucket that have lost their root, whether
// by eviction or otherwise.
func (e *Evictor) reclaimParts(ctx context.Context, b *bucket) error {
	var owners [][]byte
	err := e.storage.Scan(ctx, hashpages.PartsPrefix(b.name), func(k replication.StoredKey) {
		if _, suffix, isPart := hashpages.ParsePart(k.Key); isPart && len(suffix) == 0 {
			owners = append(owners, bytes.Clone(k.Key))
		}
	})
	reclaim := func(ctx context.Context, owner []byte) error {
		return hashpages.Reclaim(ctx, e.store, owner)
	}
	return cmp.Or(err, forEach(ctx, owners, minWorkers, reclaim))
}

// forEach calls do for the items concurrently, and returns the first error. A condition that is not
// met is no error.
func forEach[T any](ctx context.Context, items []T, workers int,
	do func(context.Context, T) error) error {
	var next, failures atomic.Int64
	var first error
	frontend.Concurrently(min(len(items), workers), func(int) {
		for failures.Load() < maxFailures {
			i := int(next.Add(1)) - 1
			if i >= len(items) {
				return
			}
			limited, cancel := context.WithTimeout(ctx, frontend.StoreTimeout)
			err := do(limited, items[i])
			cancel()
			if err != nil && !errors.Is(err, client.ErrCondition) && failures.Add(1) == 1 {
				first = err
			}
		}
	})
	return first
}
