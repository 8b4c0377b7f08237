package node

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"

	"kvd/lsm"
	"kvd/lsm/procs"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Caches returns the cache buckets, whose keys the node may evict. The caller must not modify them.
func (n *Node) Caches() ring.CacheBuckets { return n.caches() }

// DelayCacheWrites makes the puts of cache buckets wait while isFull returns true, each for a few
// seconds at most. In a cluster, that includes the puts that other members receive for this node's
// partitions. Reads and other buckets are not delayed. isFull is called often, and must not block.
//
// [Node.Evict] delays writers by itself, so programs that embed a node do not need this.
func (n *Node) DelayCacheWrites(isFull func() bool) { n.cacheFull.Store(&isFull) }

// IsCacheFull reports whether the writes of cache buckets must wait.
func (n *Node) IsCacheFull() bool {
	isFull := n.cacheFull.Load()
	return n.evictor.IsBehind() || (isFull != nil && (*isFull)())
}

// Storage gives access to what a node stores of linearizable buckets, without asking its peers.
// Its results may be outdated, so a write that is based on them must be conditional.
//
// It is meant for the kvd server; programs that embed a node do not need it.
type Storage struct{ node *Node }

// Storage returns the local storage of the node.
func (n *Node) Storage() Storage { return Storage{n} }

// StoredKey describes a key that has a value. The value may have expired.
type StoredKey struct {
	Key     []byte
	Bytes   int64  // of the key and the value
	Version uint64 // see client.IfVersion
	Expires int64  // in Unix milliseconds; 0 means never
}

// Disk calls [lsm.DB.Disk].
func (s Storage) Disk() lsm.DiskMetrics { return s.node.db.Disk() }

// WrittenBytes returns the size of all writes since the database was opened.
func (s Storage) WrittenBytes() int64 {
	m := s.node.db.Metrics()
	return int64(m.Log.Bytes + m.IngestedBytes)
}

// objectKey returns the storage key that a key has if it is in the given partition.
func (s Storage) objectKey(part ring.Partition, key []byte) []byte {
	if s.node.member != nil {
		return replica.DataKey(part, key)
	}
	return standalone.EngineKey(s.node.db.Hooks().ApplicationID(), key)
}

// partitions returns the number of ranges into which the keys with one prefix are divided.
func (s Storage) partitions() ring.Partition {
	if s.node.member != nil {
		return ring.Partitions
	}
	return 1
}

// DiskBytes estimates the disk space of the keys with a prefix; see [lsm.DB.EstimateSize].
//
// The engine counts a block toward the range that contains its index key, a separator between that
// block and the next. In an SSTable with few blocks for each partition, most separators lie between
// partitions, so a sum over the partitions misses most blocks. That sum therefore serves only as a
// sample, which gives the share of the prefix in the size of all objects.
func (s Storage) DiskBytes(prefix []byte) (n int64, err error) {
	sizeOf := func(lower, upper []byte) float64 {
		size, sizeErr := s.node.db.EstimateSize(lower, upper)
		err = cmp.Or(err, sizeErr)
		return float64(size.Local)
	}
	var withPrefix, sample float64
	for part := range s.partitions() {
		lower := s.objectKey(part, prefix)
		withPrefix += sizeOf(lower, replica.PrefixEnd(lower))
		// These bounds enclose practically all keys of the partition.
		sample += sizeOf(s.objectKey(part, []byte{0}), s.objectKey(part, []byte{0xff, 0xff}))
	}
	if s.node.member != nil && withPrefix > 0 {
		withPrefix *= sizeOf(replica.ObjectKeys()) / max(sample, withPrefix)
	}
	return int64(withPrefix), err
}

// Compact reclaims the space of the deleted keys with a prefix. On a cluster member that also
// compacts the other buckets, because each partition has keys of all of them.
func (s Storage) Compact(ctx context.Context, prefix []byte) error {
	last := s.objectKey(s.partitions()-1, prefix)
	return s.node.db.Compact(ctx, s.objectKey(0, prefix), replica.PrefixEnd(last))
}

// Get describes a key. Version is 0 if the key has no value.
func (s Storage) Get(key []byte) (StoredKey, error) {
	object, err := s.node.db.Get(s.objectKey(ring.PartitionOf(key), key))
	if errors.Is(err, lsm.ErrNotFound) {
		return StoredKey{}, nil
	}
	if err != nil {
		return StoredKey{}, err
	}
	return s.decode(key, object)
}

func (s Storage) record(key, object []byte) (cas.Record, error) {
	if s.node.member == nil {
		return standalone.DecodeRecord(key, object)
	}
	o, err := version.DecodeObject(object)
	r, _ := cas.RecordOf(o)
	return r, err
}

func (s Storage) decode(key, object []byte) (StoredKey, error) {
	r, err := s.record(key, object)
	if err != nil || !r.Exists() {
		return StoredKey{}, err
	}
	return StoredKey{Key: key, Bytes: int64(len(key) + len(r.Value)), Version: uint64(r.Version),
		Expires: int64(r.Expires)}, nil
}

// Scan calls visit for each key with a prefix. The key is valid only during the call, which must
// not block.
func (s Storage) Scan(ctx context.Context, prefix []byte, visit func(StoredKey)) (err error) {
	head := s.objectKey(0, nil)
	end := replica.PrefixEnd(head[:1])
	for from := head; from != nil && err == nil; {
		var decodeErr error
		from, err = s.readPage(ctx, from, end, len(head), prefix, func(k, object []byte) bool {
			var stored StoredKey
			if stored, decodeErr = s.decode(k[len(head):], object); stored.Version > 0 {
				visit(stored)
			}
			return decodeErr == nil
		})
		err = errors.Join(err, decodeErr)
	}
	return err
}

// storagePageBytes limits the data that one iterator reads. An open iterator keeps the SSTables
// that compactions have replaced on the disk.
const storagePageBytes = 2 << 20

// stepsPerYield is the number of entries that a scan reads before it lets requests run.
const stepsPerYield = 64

// readPage visits the entries with storage keys in [from, end). A storage key consists of a head of
// headBytes, which holds for example the partition, and the user key. Under each head, readPage
// seeks to the user keys that have the prefix, and skips the others. next is where the next page
// begins, or nil after the last page.
func (s Storage) readPage(ctx context.Context, from, end []byte, headBytes int, prefix []byte,
	visit func(k, value []byte) bool) (next []byte, err error) {
	it := s.node.db.NewIter(lsm.IterOptions{Lower: from, Upper: end, NoFill: true})
	var yielder procs.Yielder
	for ok, read, steps := it.First(), 0, 1; ok && next == nil; steps++ {
		if steps%stepsPerYield == 0 {
			yielder.Yield()
		}

		k := it.Key()
		head := k[:min(headBytes, len(k))]
		switch rest := k[len(head):]; {
		case read >= storagePageBytes:
			next = bytes.Clone(k)
		case bytes.HasPrefix(rest, prefix):
			read += len(k) + len(it.Value())
			ok = visit(k, it.Value()) && it.Next()
		case bytes.Compare(rest, prefix) < 0:
			ok = it.SeekGE(slices.Concat(head, prefix))
		default:
			ok = it.SeekGE(replica.PrefixEnd(head))
		}
	}

	return next, errors.Join(it.Close(), ctx.Err())
}
