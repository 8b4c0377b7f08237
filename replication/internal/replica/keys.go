package replica

import (
	"bytes"
	"encoding/binary"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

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

// RoundKey holds the last round of key versions that the node assigned while it was standalone.
var RoundKey = []byte{MetaPrefix, 'a'}

func IsObject(k, value []byte) bool {
	part, _, ok := ObjectKey(k)
	_, err := version.DecodeObject(value)
	return ok && part < ring.Partitions && err == nil
}

func IsHint(k, value []byte) bool {
	return len(k) > hintHeadBytes && len(value) == 0 &&
		DecodePartition(k[hintHeadBytes-2:]) < ring.Partitions
}

// IsTombstoneEntry: a deleted key. An older version, which lists none, leaves them where they are.
func IsTombstoneEntry(k, value []byte) bool {
	return len(k) > DataHeadBytes && DecodePartition(k[1:]) < ring.Partitions &&
		(len(value) == 0 || len(value) == agreementBytes)
}

func IsExpiryEntry(k, value []byte) bool {
	return len(k) > ExpiryHeadBytes && DecodePartition(k[ExpiryHeadBytes-2:]) < ring.Partitions &&
		len(value) == 0
}

func IsMetadata(k, value []byte) bool {
	isOfPartition := len(k) == 4 && DecodePartition(k[2:]) < ring.Partitions
	isDropped := bytes.HasPrefix(k, droppedPrefix) && isOfPartition && len(value) == 8
	isPledge := bytes.HasPrefix(k, promisePrefix) && isOfPartition && len(value) > DiskIDBytes
	return len(k) == 2 || bytes.Equal(k, IdentityKey) ||
		bytes.HasPrefix(k, peerIncarnationPrefix) ||
		isDropped || isPledge
}

func DataKey(part ring.Partition, key []byte) []byte {
	return AppendDataKey(make([]byte, 0, DataHeadBytes+len(key)), part, key)
}

func DataRange(part ring.Partition) (lower, upper []byte) {
	lower = AppendDataKey(nil, part, nil)
	return lower, PrefixEnd(lower)
}

// DecodePartition reads the partition out of a key of the store.
func DecodePartition(b []byte) ring.Partition { return ring.Partition(binary.BigEndian.Uint16(b)) }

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
