package replication

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Store is the ordered map that holds a replica's objects: the storage engine, or a simulated disk
// in tests. Batches applied before a successful Sync survive a crash. Of later batches, a prefix
// survives, and each batch is atomic. Implementations must be safe for concurrent use.
type Store interface {
	// Get appends the value of key to dst, or fails with lsm.ErrNotFound.
	Get(dst, key []byte) ([]byte, error)
	// TryGet is like Get, but returns with done false if it would block on disk I/O.
	TryGet(dst, key []byte) (value []byte, done bool, err error)
	// Apply applies b atomically. The writes are visible immediately, but not yet durable.
	Apply(b *lsm.Batch) error
	// TryApply is like Apply, but if it would block, it changes nothing and done is false.
	TryApply(b *lsm.Batch) (done bool, err error)
	// Sync returns when all earlier writes have the durability d.
	Sync(d lsm.Durability) error
	// Iter returns an iterator over a snapshot of [lower, upper).
	Iter(lower, upper []byte) StoreIter
}

// StoreIter is a forward iterator. Key and Value are valid until the next call to Next.
type StoreIter interface {
	Next() bool
	Key() []byte
	Value() []byte
	// Close releases the iterator and returns the error that ended the iteration, if any.
	Close() error
}

// EngineStore implements Store on the storage engine.
type EngineStore struct{ DB *lsm.DB }

func (s EngineStore) Get(dst, key []byte) ([]byte, error) { return s.DB.GetTo(dst, key) }
func (s EngineStore) TryGet(dst, key []byte) (value []byte, done bool, err error) {
	return s.DB.TryGet(dst, key)
}
func (s EngineStore) Apply(b *lsm.Batch) error            { return s.DB.Apply(b, lsm.NoSync) }
func (s EngineStore) TryApply(b *lsm.Batch) (bool, error) { return s.DB.TryApply(b) }

// Sync applies an empty batch, which the engine treats as a barrier after all earlier writes.
// Concurrent callers share one sync of the WAL.
func (s EngineStore) Sync(d lsm.Durability) error {
	if d == lsm.NoSync {
		return nil
	}
	return s.DB.Apply(&lsm.Batch{}, d)
}

// hasRemote reports whether objects may be in an object store or in a backup.
func (s EngineStore) hasRemote() bool {
	m := s.DB.Metrics()
	return m.Tier.Prefix != "" || m.Restore.Tables > 0
}

func (s EngineStore) Iter(lower, upper []byte) StoreIter {
	return &engineIter{it: s.DB.NewIter(lsm.IterOptions{Lower: lower, Upper: upper})}
}

type engineIter struct {
	it    *lsm.Iter
	began bool
}

func (e *engineIter) Next() bool {
	if !e.began {
		e.began = true
		return e.it.First()
	}
	return e.it.Next()
}

func (e *engineIter) Key() []byte   { return e.it.Key() }
func (e *engineIter) Value() []byte { return e.it.Value() }
func (e *engineIter) Close() error  { return e.it.Close() }

// The keys of a Store. All numbers are big endian, so that what belongs together is one range:
//
//	'd' partition u16, key          an object: the replica's own, or one it keeps for another node
//	'h' node u32, partition u16, key   a hint: the node is owed this object; no value
//	't' partition u16, key          a deleted key, for who collects its tombstone: tombstone.go
//	's' partition u16, leaf u8      a leaf of a tree: trees.go
//	'x' minute u32, partition u16, key   an object with a value that expires: expiry.go
//	'a' key                         an object of a node by itself: pairs.go
//	'm' name                        what the node remembers of itself, and of the lives of others:
//	    'i' 'd'                         its id
//	    'c'                             how far it has grown into a cluster: grow.go
//	    'n'                             its incarnation
//	    'p'                             the placement, as long as it is that of a list
//	    'f' 'b'                         that it was empty: life.go
//	    'l' ...                         lives: life.go
//	    's'                             which trees count: trees.go
//	    'r'                             its votes: votes.go
//	    'v'                             the topology, the last value of the register: votes.go
//	    'g'                             the line that it is pledged to: line.go
//	    'd' partition u16               one that was dropped but for what is owed: leave.go
//	    'o' partition u16               what it promises as an owner: caswork.go
//
// Key "k" of partition 5, owed to the node with number 0x01020304:
//
//	64 0005 6b
//	68 01020304 0005 6b
const (
	DataPrefix = 'd'
	HintPrefix = 'h'
	MetaPrefix = 'm'

	DataHeadBytes = 3
	hintHeadBytes = 7
)

// An object is one value of the engine.
var _ = [1]struct{}{}[lsm.MaxValueBytes-version.MaxBytes]

// A key and what is put before it is a key of the engine.
var _ = [1]struct{}{}[lsm.MaxKeyBytes-hintHeadBytes-wire.MaxObjectKeyBytes]

func AppendDataKey(dst []byte, part ring.Partition, key []byte) []byte {
	dst = append(dst, DataPrefix)
	dst = binary.BigEndian.AppendUint16(dst, uint16(part))
	return append(dst, key...)
}

func AppendHintKey(dst []byte, node uint32, part ring.Partition, key []byte) []byte {
	dst = append(dst, HintPrefix)
	dst = binary.BigEndian.AppendUint32(dst, node)
	dst = binary.BigEndian.AppendUint16(dst, uint16(part))
	return append(dst, key...)
}

// ObjectKeys returns the range of storage keys that holds a replica's objects. Use it with
// [ObjectKey] to inspect the database of a stopped node.
func ObjectKeys() (lower, upper []byte) { return []byte{DataPrefix}, []byte{DataPrefix + 1} }

// ObjectKey splits a storage key into the partition and the user key. The key aliases k.
func ObjectKey(k []byte) (part ring.Partition, key []byte, ok bool) {
	if len(k) <= DataHeadBytes || k[0] != DataPrefix {
		return 0, nil, false
	}
	return DecodePartition(k[1:]), k[DataHeadBytes:], true
}

// PrefixEnd returns the first key behind all that begin with prefix.
func PrefixEnd(prefix []byte) []byte {
	end := append([]byte(nil), prefix...)
	for i := len(end) - 1; i >= 0; i-- {
		if end[i]++; end[i] != 0 {
			return end[:i+1]
		}
	}
	return nil
}

// IdentityError means that a data directory belongs to a different node or cluster than the one
// being started on it. Nothing was changed.
type IdentityError struct{ What, Have, Want string }

func (e *IdentityError) Error() string {
	return fmt.Sprintf("the data directory belongs to %s %s, not to %s", e.What, e.Have, e.Want)
}

var (
	IdentityKey    = []byte{MetaPrefix, 'i', 'd'}
	PlacementKey   = []byte{MetaPrefix, 'p'} // the digest, big endian, and the words for it
	IncarnationKey = []byte{MetaPrefix, 'n'}
)

// ClaimStore makes sure that the store is this node's and returns the incarnation it had last: 0
// for a store that has none, which is a first start or a disk that was lost.
func ClaimStore(s Store, self ring.NodeID) (last uint32, err error) {
	have, err := s.Get(nil, IdentityKey)
	switch {
	case errors.Is(err, lsm.ErrNotFound):
		isFree, err := HasIndexOnly(s)
		if err != nil {
			return 0, err
		}
		if !isFree {
			return 0, &IdentityError{"a standalone", "node", "node " + string(self)}
		}
		var b lsm.Batch
		b.Put(IdentityKey, []byte(self))
		return 0, s.Apply(&b)
	case err != nil:
		return 0, err
	case string(have) != string(self):
		return 0, &IdentityError{"node", string(have), string(self)}
	}
	text, err := s.Get(nil, IncarnationKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	if len(text) != 4 {
		return 0, fmt.Errorf("the stored incarnation number has an invalid length of %d bytes",
			len(text))
	}
	return binary.BigEndian.Uint32(text), nil
}

// ClaimPlacement makes sure that the store was filled by a cluster of this placement. Another one
// has other owners for a part of the keys, who would answer that there are none. A store of before
// this was kept takes the placement that it is given. The caller syncs.
func ClaimPlacement(s Store, p *ring.Placement) error {
	digest := binary.BigEndian.AppendUint64(nil, p.Digest())
	have, err := s.Get(nil, PlacementKey)
	switch {
	case errors.Is(err, lsm.ErrNotFound):
		var b lsm.Batch
		b.Put(PlacementKey, append(digest, p.String()...))
		return s.Apply(&b)
	case err != nil:
		return err
	case !bytes.HasPrefix(have, digest):
		return &IdentityError{"the cluster of", string(have[min(8, len(have)):]),
			"the cluster of " + p.String()}
	}
	return nil
}

// noPlacement is the digest of no list.
var noPlacement = make([]byte, 8)

// InvalidatePlacement has versions that know of lists only refuse the store, once the members have
// changed: to them its partitions would have the owners of before. It is enough to say that once.
func InvalidatePlacement(s Store, p *ring.Placement) error {
	have, err := s.Get(nil, PlacementKey)
	if err == nil && bytes.HasPrefix(have, noPlacement) ||
		err != nil && !errors.Is(err, lsm.ErrNotFound) {
		return err
	}
	text := "members that a later version has changed, to " + p.String()
	var b lsm.Batch
	b.Put(PlacementKey, append(slices.Clone(noPlacement), text...))
	return s.Apply(&b)
}

// nextIncarnation is the one after last, and never one that a life before may have had whose disk
// is gone: the time of day makes up for what was forgotten.
func nextIncarnation(last uint32, wallMillis int64) uint32 {
	seconds := uint32(max(wallMillis/1000, 1))
	return max(last+1, seconds)
}
