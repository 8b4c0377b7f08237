package eviction

import (
	"context"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Store is the node whose keys are evicted. A standalone node has all keys in partition 0.
type Store interface {
	Caches() ring.CacheBuckets
	Disk() lsm.DiskMetrics
	// Now returns the time by which values expire.
	Now() time.Time
	// WrittenBytes returns the size of all writes since the node started.
	WrittenBytes() int64
	// DiskBytes estimates the disk space of the keys with a prefix.
	DiskBytes(prefix []byte) (int64, error)
	// FlushDeletes flushes the deletes of evicted keys, which adds their data to the engine's
	// account of garbage.
	FlushDeletes(ctx context.Context) error
	// Reclaim forces the compactions that free the space of the evicted keys with a prefix.
	Reclaim(ctx context.Context, prefix []byte) error

	// Partitions lists all partitions, beginning with those that this node usually leads.
	Partitions() []ring.Partition
	// Records visits the local records with a prefix in the partitions from first to last, until
	// visit fails. visit may block, and may retain the key.
	Records(ctx context.Context, prefix []byte, first, last ring.Partition,
		visit func(Record) error) error
	// Transact executes a transaction on keys of one partition.
	Transact(ctx context.Context, txn *wire.Txn) error

	// Round returns the latest Paxos round of a partition that the local replica knows. Each change
	// or restart of the leader begins a new one, but only with the next request.
	Round(part ring.Partition) uint64
	// ConfirmLeader sends a request to the partition that changes no key of the bucket, so that
	// Round reveals a new leader.
	ConfirmLeader(ctx context.Context, bucket string, part ring.Partition) error
	// Floor returns the local replica's floor. Records up to it have been evicted.
	Floor(bucket string, part ring.Partition) cas.At
	// RaiseFloor evicts the keys up to a position that have not been read within idle. It returns
	// their number and size, or errors.ErrUnsupported if the node cannot use floors.
	RaiseFloor(ctx context.Context, bucket string, part ring.Partition, upTo cas.At,
		idle time.Duration) (keys, bytes int64, err error)
}

// Record describes a stored value or tombstone.
type Record struct {
	Key         []byte
	Bytes       int64 // of the key and the value
	Partition   ring.Partition
	At, Version cas.At // see cas.Record
	Expires     int64  // in Unix milliseconds; 0 means never
	IsTombstone bool
	RootOf      CollectionID // see CollectionOf
}

// isEvictable reports whether the record is a value with a TTL under a client's key. A companion
// key, such as a page of a collection, lives as long as the key that it belongs to.
func (r *Record) isEvictable() bool {
	return !r.IsTombstone && r.Expires != 0 && !ring.IsCompanion(r.Key)
}

func (r *Record) hasExpired(now time.Time) bool {
	return r.isEvictable() && r.Expires <= now.UnixMilli()
}
