package ring

import (
	"bytes"

	"github.com/cespare/xxhash/v2"
)

// Partitions is the number of partitions. It can never change, because the partition of a key is
// part of the stored data. The partitions have equal hash ranges and are far more numerous than the
// nodes of a typical cluster (strategy 3 of DeCandia et al., "Dynamo", SOSP 2007). The load of a
// node is therefore a count of partitions, and rebalancing moves whole partitions.
const Partitions = 1 << partitionBits

const leafBits = 8

// Partition is the number of a partition, from 0 to Partitions-1.
type Partition uint16

// PartitionOf returns the partition of a key: the first ten bits of its [KeyHash].
func PartitionOf(key []byte) Partition {
	return Partition(xxhash.Sum64(Tag(key)) >> (64 - partitionBits))
}

// KeyHash returns the hash of a key. The first ten bits select its partition, and the next eight
// its Merkle tree leaf.
//
// The partition bits come from the xxhash64 of the key's [Tag], so "{cart7}a" and "{cart7}b" are in
// the same partition. All other bits come from the xxhash64 of the whole key. Otherwise all keys
// with the same tag would share one leaf.
func KeyHash(key []byte) uint64 {
	hash := xxhash.Sum64(key)
	if tag := Tag(key); len(tag) < len(key) {
		const low = 1<<(64-partitionBits) - 1
		hash = xxhash.Sum64(tag)&^low | hash&low
	}
	return hash
}

// LeafOf returns the index of the [Tree] leaf for a [KeyHash], from 0 to Leaves-1.
func LeafOf(hash uint64) int {
	return int(hash >> (64 - partitionBits - leafBits) % Leaves)
}

// Tag returns the part of a key that selects its partition. This is the hash tag, the text between
// the first '{' and the next '}', or the whole key if that text is missing or empty.
func Tag(key []byte) []byte {
	open := bytes.IndexByte(key, '{')
	if open < 0 {
		return key
	}
	length := bytes.IndexByte(key[open+1:], '}')
	if length <= 0 {
		return key
	}
	return key[open+1 : open+1+length]
}

// NodeID is the name of a node: 1 to 64 bytes of letters, digits, '.', '_' and '-'.
type NodeID string

// Number returns the 32-bit hash that identifies the node in vector clocks. The members of a
// cluster must have distinct numbers.
func (id NodeID) Number() uint32 { return uint32(xxhash.Sum64String(string(id))) }
