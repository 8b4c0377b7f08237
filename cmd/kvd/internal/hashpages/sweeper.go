package hashpages

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
)

const (
	// sweepInterval is the pause between two passes of the sweeper.
	sweepInterval = 5 * time.Minute
	// gracePeriod is how long the parts of a hash are kept after the sweeper has found its root
	// gone. It protects the parts from programs that copy raw keys in any order, and so write the
	// root later. Imports do not rely on it; see Claim in bulk.go.
	gracePeriod = 10 * time.Minute
	// sweepBatch is the number of parts that one transaction deletes.
	sweepBatch = 256
	// After each step, the sweeper pauses for pauseFactor times the duration of that step.
	pauseFactor = 4
)

// Sweeper deletes the parts of large hashes whose root has been deleted, overwritten or has
// expired. Each member of a cluster sweeps the partitions of which it is the first replica.
//
// The sweeper reads an owner record, and then the key that it names. If that key has no root, it
// deletes the parts, on the condition that the record is unchanged. A root cannot appear unnoticed
// in between, because whatever gives existing parts a root also writes their owner record. The
// sweeper deletes nothing after a read that fails or that it cannot decode.
type Sweeper struct {
	Store  frontend.Store
	Node   *node.Node // set on a standalone node; nil in a cluster
	Logger *slog.Logger
	Caches func() ring.CacheBuckets // may be nil
}

// Run sweeps periodically until ctx is canceled.
func (s *Sweeper) Run(ctx context.Context) {
	for sleep(ctx, sweepInterval) == nil {
		deleted, err := s.Pass(ctx, s.Store.Now())
		if deleted > 0 {
			s.Logger.Info("removed the pages of deleted hashes", "keys", deleted)
		}
		if err != nil && ctx.Err() == nil {
			s.Logger.Warn("cannot check all large hashes for unused pages; the next pass retries",
				"error", err)
		}
	}
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Pass visits each large hash once, and returns the number of keys that it has deleted. After an
// error it continues with the next hash or partition, and returns the first error at the end.
func (s *Sweeper) Pass(ctx context.Context, now time.Time) (deleted int, err error) {
	buckets, partitions, err := s.scope(ctx)
	if err != nil {
		return 0, err
	}

	p := pass{store: s.Store, began: time.Now(), start: now}
	for _, bucket := range buckets {
		if s.Caches != nil {
			_, p.isCache = s.Caches()[bucket]
		}
		for _, part := range partitions {
			if err := p.sweepPartition(ctx, bucket, part); ctx.Err() != nil {
				return p.deleted, ctx.Err()
			} else if err != nil {
				p.err = cmp.Or(p.err, err)
			}
		}
	}

	return p.deleted, p.err
}

// PartsPrefix returns the prefix of all parts in a bucket.
func PartsPrefix(bucket string) []byte { return []byte(bucket + "/" + companionMark) }

// Reclaim deletes the parts of a hash that has no root, without the grace period and without
// pauses, because a cache bucket needs their space now. The parameter key is the key of the owner
// record. Reclaim leaves the parts of an import alone.
func Reclaim(ctx context.Context, store frontend.Store, key []byte) (err error) {
	id, _, _ := ParsePart(key)
	p := pass{store: store, began: time.Now(), start: store.Now(), hasNoGrace: true, isCache: true}
	for hasMore := true; hasMore && err == nil; {
		hasMore, err = p.sweepHash(ctx, key, id)
	}
	return err
}

// scope returns what this node sweeps.
func (s *Sweeper) scope(ctx context.Context) (buckets []string, parts []ring.Partition, err error) {
	if s.Node != nil {
		rules, err := s.Node.Buckets()
		return linearizable(rules), []ring.Partition{0}, err // any partition stands for all keys
	}
	r, err := s.Store.Ring(ctx)
	if err != nil {
		return nil, nil, err
	}
	for part, owners := range r.Owners {
		if len(owners) > 0 && r.Members[owners[0]].ID == r.Self {
			parts = append(parts, ring.Partition(part))
		}
	}
	rules, err := ring.ParseRules(r.Buckets)
	return linearizable(rules), parts, err
}

func linearizable(rules ring.Rules) []string {
	return slices.DeleteFunc(rules.Buckets(), func(bucket string) bool {
		return rules.Rule(bucket).Policy != version.Linearizable
	})
}

// pass is the state of one call of Sweeper.Pass.
type pass struct {
	store   frontend.Store
	start   time.Time // when the pass started by the caller's clock, which dates grace periods
	began   time.Time // the same moment by time.Now, only for measuring the elapsed time
	deleted int
	err     error // the first failure

	hasNoGrace bool // see Reclaim
	isCache    bool // the current bucket is a cache
}

func (p *pass) now() time.Time { return p.start.Add(time.Since(p.began)) }

// step runs a few requests and then pauses.
func (p *pass) step(ctx context.Context, do func(ctx context.Context) error) error {
	start := time.Now()
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	err := do(limited)
	cancel()
	return cmp.Or(err, sleep(ctx, pauseFactor*time.Since(start)))
}

// list returns up to limit keys of a partition.
func (p *pass) list(ctx context.Context, part ring.Partition, lower, upper []byte,
	limit int) (keys [][]byte, err error) {
	err = p.store.ScanPartitions(ctx, []ring.Partition{part}, lower, upper, limit,
		client.ReadOptions{}, func(key []byte, _ client.Values) error {
			keys = append(keys, bytes.Clone(key))
			return nil
		})
	return keys, err
}

// sweepPartition finds the owner records of a partition, and skips the parts that follow each.
func (p *pass) sweepPartition(ctx context.Context, bucket string, part ring.Partition) error {
	lower := PartsPrefix(bucket)
	for upper := frontend.PrefixEnd(lower); ; {
		var keys [][]byte
		err := p.step(ctx, func(ctx context.Context) (err error) {
			keys, err = p.list(ctx, part, lower, upper, 1)
			return err
		})
		if err != nil || len(keys) == 0 {
			return err
		}

		key := keys[0]
		id, suffix, ok := ParsePart(key)
		if !ok {
			lower = append(key, 0) // a user's key with the same prefix; continue after it
			continue
		}

		// The owner record has an empty suffix, so it sorts before the other parts of its hash.
		lower = frontend.PrefixEnd(key[:len(key)-len(suffix)])
		isOwnerRecord := len(suffix) == 0
		for hasMore := isOwnerRecord; hasMore && err == nil; {
			err = p.step(ctx, func(ctx context.Context) (err error) {
				hasMore, err = p.sweepHash(ctx, key, id)
				return err
			})
		}

		// A failed condition means that the hash has changed meanwhile. The next pass sees it
		// again.
		if err != nil && !errors.Is(err, client.ErrCondition) {
			p.err = cmp.Or(p.err, fmt.Errorf("%q: %w", key, err))
		}
	}
}

// sweepHash makes the next change for one owner record. It reports whether parts remain to delete.
//
// The record's field keepUntil is 0 while the hash is in use. When the root is gone, it becomes the
// end of the grace period, and after that time the special value sweeping. Each call then deletes a
// batch of parts, and the last one also deletes the record.
func (p *pass) sweepHash(ctx context.Context, key []byte, id ID) (hasMore bool, err error) {
	record, err := p.store.Get(ctx, key, client.ReadOptions{})
	if err != nil || len(record.All) == 0 || record.Version == 0 { // 0: not linearizable
		return false, err
	}

	o, err := decodeOwner(record.All[0])
	if err != nil || !bytes.Equal(ownerKey(o.key, id), key) {
		return false, errors.New("the owner record of a hash is invalid")
	}

	hasRoot, rootVersion, err := p.hasRoot(ctx, o.key, id)
	if err != nil {
		return false, err
	}

	txn := client.Txn{Checks: []client.Check{{Key: key, If: client.IfVersion(record.Version)}}}
	var parts [][]byte
	switch {
	case hasRoot && o.keepUntil == 0: // the hash is in use
		return false, nil
	case !hasRoot && p.now().UnixMilli() < o.keepUntil: // the grace period is running
		return false, nil
	case hasRoot: // the root has appeared during the grace period
		o.keepUntil = 0
	case o.keepUntil == 0 && !p.hasNoGrace: // the root is gone, so the grace period begins
		o.keepUntil = p.now().Add(gracePeriod).UnixMilli()
	default: // delete the next batch
		if o.keepUntil == 0 {
			// Without the grace period, a transaction that began before the root expired may still
			// be extending its TTL, which does not write the owner record.
			isUnchanged := client.Check{Key: o.key, If: client.IfVersion(rootVersion)}
			txn.Checks = append(txn.Checks, isUnchanged)
		}
		parts, err = p.list(ctx, ring.PartitionOf(key), key, frontend.PrefixEnd(key), sweepBatch)
		if err != nil {
			return false, err
		}
		o.keepUntil = sweeping
		hasMore = len(parts) == sweepBatch
	}

	isLast := o.keepUntil == sweeping && !hasMore
	txn.Writes = []client.TxnWrite{{Key: key, Delete: isLast}}
	if !isLast {
		txn.Writes[0].Value = o.encode()
	}

	for _, part := range parts {
		if !bytes.Equal(part, key) {
			txn.Writes = append(txn.Writes, client.TxnWrite{Key: part, Delete: true})
		}
	}

	if _, err := p.store.Transact(ctx, txn); err != nil {
		return false, err
	}

	p.deleted += len(txn.Writes) - 1
	if isLast {
		p.deleted++
	}
	return hasMore, nil
}

// hasRoot reports whether key holds the root of the hash with the ID, and returns the
// version of the key.
func (p *pass) hasRoot(ctx context.Context, key []byte, id ID) (bool, uint64, error) {
	// In a cache bucket, an ordinary read would count as a use of the key, and keep it from being
	// evicted. A synced read does not.
	v, err := p.store.Get(ctx, key, client.ReadOptions{Synced: p.isCache})
	if err != nil || len(v.All) == 0 || !IsRoot(v.All[0]) {
		return false, v.Version, err
	}
	r, err := decodeRoot(v.All[0])
	return r.id == id, v.Version, err
}
