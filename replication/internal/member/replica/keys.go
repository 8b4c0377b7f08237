package replica

import (
	"bytes"
	"encoding/binary"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The keys of a Store. All numbers are big endian, so that related keys form one range:
//
//	'd' partition u16, key               an object, owned or held as a fallback replica
//	'h' node u32, partition u16, key     a hint for the node, without a value: hint.go
//	'r' node u32, partition u16, key     a hint for a Paxos record: recordhint.go
//	't' partition u16, key               the tombstone index: tombstone.go
//	's' partition u16, leaf u8           a Merkle leaf: merklestore.go
//	'x' minute u32, partition u16, key   the expiry index: expiry.go
//	'j' position u64                     the journal of the change feed: journal.go
//	'a' key                              an object of a standalone node: package standalone
//	'm' name                             metadata:
//	    'i' 'd'             the node ID
//	    'a'                 the last round of key versions of a standalone node
//	    'c'                 the progress of a conversion to a cluster: package standalone
//	    'e'                 retired; version 1.2 keeps the feature levels of its peers here
//	    'j'                 the state of the journal: journal.go
//	    'k'                 the positions that the journal has jumped over: journaljumps.go
//	    'n'                 the incarnation
//	    'w'                 the record of a clean shutdown: actor.go
//	    'q'                 the clock of the tombstone grace period: tombstoneclock.go
//	    'p'                 the placement, while it is that of a member list: claim.go
//	    'y'                 how the disk has entered its cluster: dispute.go in package cluster
//	    'f', 'b'            markers of a store that started empty: incarnation.go
//	    'l' ...             incarnations of other nodes: incarnation.go
//	    'h', 'm', 'x'       the detection of reverted disks: history.go
//	    's'                 which persisted Merkle trees are valid: merklestore.go
//	    'r'                 the node's record as a topology voter: voter.go
//	    'v'                 the latest chosen topology: topology.go
//	    'u' ...             the user policy: users.go
//	    'g'                 the recovery fence: voter.go
//	    'd' partition u16   a partition that was deleted, except for hinted keys: drop.go
//	    'o' partition u16   the Paxos promise of the partition's acceptor: acceptor.go
//	    'z' partition u16   the floors of the partition: floor.go
//
// For example, key "k" of partition 5 and its hint for node number 0x01020304:
//
//	64 0005 6b
//	68 01020304 0005 6b
const (
	DataPrefix = 'd'
	HintPrefix = 'h'
	MetaPrefix = 'm'

	RecordHintPrefix = 'r'

	DataHeadBytes = 3
	hintHeadBytes = 7
)

// Compile-time check: the largest object is the largest value of the engine.
var _ = [1]struct{}{}[lsm.MaxValueBytes-version.MaxBytes]

// Compile-time check: the longest user key with the longest prefix is the longest key of the
// engine.
var _ = [1]struct{}{}[lsm.MaxKeyBytes-hintHeadBytes-wire.MaxObjectKeyBytes]

// AppendDataKey appends the storage key of an object to dst.
func AppendDataKey(dst []byte, part ring.Partition, key []byte) []byte {
	dst = append(dst, DataPrefix)
	dst = binary.BigEndian.AppendUint16(dst, uint16(part))
	return append(dst, key...)
}

// AppendHintKey appends the storage key of a hint for the node with the given number to dst.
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

// The following functions test whether a pair, which is a storage key and its value, has the form
// of one of the records above. They tell the data of a node from foreign data in the same database.

// IsObject reports whether a pair is a well-formed object.
func IsObject(k, value []byte) bool {
	part, _, ok := ObjectKey(k)
	_, err := version.DecodeObject(value)
	return ok && part < ring.Partitions && err == nil
}

// IsHint reports whether a pair is a well-formed hint.
func IsHint(k, value []byte) bool {
	return len(k) > hintHeadBytes && len(value) == 0 &&
		DecodePartition(k[hintHeadBytes-2:]) < ring.Partitions
}

// IsTombstoneEntry reports whether a pair is a well-formed entry of the tombstone index. Versions
// that predate the index leave its entries in place.
func IsTombstoneEntry(k, value []byte) bool {
	hasValidValue := len(value) == 0 || len(value) == agreementBytes
	return len(k) >= DataHeadBytes && DecodePartition(k[1:]) < ring.Partitions && hasValidValue
}

// IsExpiryEntry reports whether a pair is a well-formed entry of the expiry index.
func IsExpiryEntry(k, value []byte) bool {
	return len(k) > ExpiryHeadBytes && DecodePartition(k[ExpiryHeadBytes-2:]) < ring.Partitions &&
		len(value) == 0
}

// IsMetadata reports whether a pair under MetaPrefix has the form of a metadata record.
func IsMetadata(k, value []byte) bool {
	isOfPartition := len(k) == 4 && DecodePartition(k[2:]) < ring.Partitions
	isDropped := bytes.HasPrefix(k, droppedPrefix) && isOfPartition && len(value) == 8
	isPromise := bytes.HasPrefix(k, promisePrefix) && isOfPartition && len(value) > DiskIDBytes
	isFloor := bytes.HasPrefix(k, floorPrefix) && isOfPartition && len(value) > unsweptBytes
	isSingleRecord := len(k) == 2 || bytes.Equal(k, IdentityKey)
	isPeerIncarnation := bytes.HasPrefix(k, peerIncarnationPrefix)
	isPartitionRecord := isDropped || isPromise || isFloor
	return isSingleRecord || isPeerIncarnation || isPartitionRecord || isUsersKey(k)
}

// DataKey returns the storage key of an object.
func DataKey(part ring.Partition, key []byte) []byte {
	return AppendDataKey(make([]byte, 0, DataHeadBytes+len(key)), part, key)
}

// DataRange returns the range of storage keys that holds the objects of a partition.
func DataRange(part ring.Partition) (lower, upper []byte) { return dataSpan(part, nil, nil) }

// dataSpan returns the range of storage keys for the user keys [lower, upper) of a partition. An
// empty upper means the end of the partition.
func dataSpan(part ring.Partition, lower, upper []byte) (start, end []byte) {
	if len(upper) == 0 {
		return DataKey(part, lower), PrefixEnd(DataKey(part, nil))
	}
	return DataKey(part, lower), DataKey(part, upper)
}

// DecodePartition decodes the partition number at the start of b.
func DecodePartition(b []byte) ring.Partition { return ring.Partition(binary.BigEndian.Uint16(b)) }

// PrefixEnd returns the smallest key that is greater than all keys with the prefix, or nil if there
// is none.
func PrefixEnd(prefix []byte) []byte { return kv.AppendPrefixEnd(nil, prefix) }
