package node

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/eviction"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Evict keeps the cache buckets within their sizes and within the disk, until ctx is done. Package
// server calls it for its node. For reclaim, which may be nil, see server.Hooks.ReclaimPages.
func (n *Node) Evict(ctx context.Context, log *slog.Logger,
	reclaim func(ctx context.Context, ownerKey []byte) error) {
	n.evictor.Run(ctx, log, reclaim)
}

// EvictionStatus describes the cache buckets of a node.
type EvictionStatus struct {
	Keys      uint64 // evicted by this node since it started
	DiskBytes int64  // disk space of all caches
	Problem   string // why eviction cannot keep a limit; empty if it can
}

// EvictionStatus reports the work of [Node.Evict].
func (n *Node) EvictionStatus() EvictionStatus { return EvictionStatus(n.evictor.Status()) }

// evictionStore implements eviction.Store, which documents the methods, for a standalone node and
// for a cluster member. Only a member has floors, which evict many keys at once; see
// Leaders.
type evictionStore struct{ Storage }

func (s evictionStore) Caches() ring.CacheBuckets { return s.node.caches() }

func (s evictionStore) Now() time.Time { return s.node.Now() }

// maxSweepWait limits the wait for the sweeps that delete evicted records. A sweep may keep
// failing, perhaps for lack of the space that the following compaction would free.
const maxSweepWait = time.Minute

func (s evictionStore) FlushDeletes(ctx context.Context) (err error) {
	if m := s.node.member; m != nil {
		limited, cancel := context.WithTimeout(ctx, maxSweepWait)
		defer cancel()
		err = m.Leaders.AwaitSweeps(limited)
	}
	return errors.Join(err, s.node.db.Flush())
}

func (s evictionStore) Reclaim(ctx context.Context, prefix []byte) error {
	if s.node.member != nil { // each partition has keys of all buckets
		return s.node.db.Compact(ctx, nil, nil)
	}
	if err := s.Compact(ctx, prefix); err != nil {
		return err
	}
	index := []byte{replica.ExpiryPrefix}
	return s.node.db.Compact(ctx, index, replica.PrefixEnd(index))
}

func (s evictionStore) Partitions() []ring.Partition {
	if m := s.node.member; m != nil {
		return m.Leaders.Partitions()
	}
	return []ring.Partition{0}
}

func (s evictionStore) Records(ctx context.Context, prefix []byte, first, last ring.Partition,
	visit func(eviction.Record) error) error {
	headBytes := len(s.objectKey(0, nil))
	end := replica.PrefixEnd(s.objectKey(last, prefix))
	var page []eviction.Record
	collect := func(k, object []byte) bool {
		key := bytes.Clone(k[headBytes:])
		r, err := s.record(key, object)
		// Skip an object that has no position in the order of writes (At), or that is corrupt. It
		// must not block the eviction of the others.
		if err != nil || r.At == 0 {
			return true
		}
		record := eviction.Record{Key: key, Bytes: int64(len(key) + len(r.Value)), At: r.At,
			Version: r.Version, Expires: int64(r.Expires), IsTombstone: r.Deleted,
			RootOf: eviction.CollectionOf(r.Value)}
		if s.node.member != nil {
			record.Partition = ring.PartitionOf(key)
		}
		page = append(page, record)
		return true
	}

	var err error
	for from := s.objectKey(first, prefix); from != nil && err == nil; page = page[:0] {
		from, err = s.readPage(ctx, from, end, headBytes, prefix, collect)
		for i := 0; i < len(page) && err == nil; i++ {
			err = visit(page[i])
		}
	}
	return err
}

func (s evictionStore) Transact(ctx context.Context, txn *wire.Txn) error {
	ctx, cancel := context.WithTimeout(ctx, wire.DefaultTimeout)
	defer cancel()
	if m := s.node.member; m != nil {
		return m.Leaders.Transact(ctx, txn)
	}
	_, err := s.node.store.Transact(ctx, txn)
	return err
}

func (s evictionStore) Round(part ring.Partition) uint64 {
	if m := s.node.member; m != nil {
		return m.Leaders.Round(part)
	}
	return 0
}

func (s evictionStore) ConfirmLeader(ctx context.Context, bucket string,
	part ring.Partition) error {
	if s.node.member == nil {
		return nil
	}
	// A new leader begins its round only with its first request, so send it a read. The key only
	// has to be in the bucket and in the partition. ring.Companion builds one that is in the
	// partition of its second argument.
	unused := ring.Companion([]byte(bucket+"/"), cas.CommitKey(part), nil)
	return s.Transact(ctx, &wire.Txn{Reads: [][]byte{unused}})
}

func (s evictionStore) Floor(bucket string, part ring.Partition) cas.At {
	if m := s.node.member; m != nil {
		return m.Leaders.Floor(bucket, part)
	}
	return 0
}

func (s evictionStore) RaiseFloor(ctx context.Context, bucket string, part ring.Partition,
	upTo cas.At, idle time.Duration) (keys, bytes int64, err error) {
	if s.node.member == nil {
		return 0, 0, errors.ErrUnsupported
	}
	keys, bytes, err = s.node.member.Leaders.RaiseFloor(ctx, bucket, part, upTo, idle)
	if errors.Is(err, wire.ErrBadRequest) { // the cluster is held below ring.LRUCaches
		err = errors.ErrUnsupported
	}
	return keys, bytes, err
}
