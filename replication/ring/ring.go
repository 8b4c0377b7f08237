package ring

import (
	"bytes"

	"github.com/cespare/xxhash/v2"
)

// A key finds its replicas in two steps. Its hash selects a partition, and a [Placement] maps that
// partition to the nodes that own it. The first step is in this file and never changes. Only the
// second depends on the members of the cluster.
//
// The 64 bits of a key's hash are used as follows, from the highest bit down:
//
//	| partition: 10 bits | leaf of the partition's Merkle tree: 8 bits | other: 46 bits |

// Partitions is the number of partitions, 1024. It can never change, because the partition of a key
// is part of the stored data.
//
// The partitions have equal hash ranges and are far more numerous than the nodes of a typical
// cluster (strategy 3 of DeCandia et al., "Dynamo", SOSP 2007). The load of a node is therefore a
// count of partitions, and rebalancing moves whole partitions.
const Partitions = 1 << partitionBits

// leafBits is the number of hash bits that select a leaf of a [Tree].
const leafBits = 8

// Partition is the number of a partition, from 0 to Partitions-1.
type Partition uint16

// PartitionOf returns the partition of a key: the first ten bits of its [KeyHash].
func PartitionOf(key []byte) Partition {
	return Partition(xxhash.Sum64(Tag(key)) >> (64 - partitionBits))
}

// PartitionOfHash returns the partition for a [KeyHash].
func PartitionOfHash(hash uint64) Partition { return Partition(hash >> (64 - partitionBits)) }

// KeyHash returns the hash of a key. The first ten bits select its partition, and the next eight
// its Merkle tree leaf.
//
// The partition bits come from the xxhash64 of the key's [Tag], so "{cart7}a" and "{cart7}b" are in
// the same partition. All other bits come from the xxhash64 of the whole key. If they came from the
// tag too, all keys with the same tag would share one leaf, and anti-entropy could not narrow down
// which of them differ.
func KeyHash(key []byte) uint64 {
	hash := xxhash.Sum64(key)
	if tag := Tag(key); len(tag) < len(key) {
		const belowPartition = 1<<(64-partitionBits) - 1 // mask of all but the partition bits
		hash = (xxhash.Sum64(tag) &^ belowPartition) | (hash & belowPartition)
	}
	return hash
}

// LeafOf returns the index of the [Tree] leaf for a [KeyHash], from 0 to Leaves-1.
func LeafOf(hash uint64) int {
	return int((hash >> (64 - partitionBits - leafBits)) % Leaves)
}

// Tag returns the part of a key that selects its partition. This is the hash tag, the text between
// the first '{' and the next '}', or the whole key if that text is missing or empty. As in Redis
// Cluster, an application gives several keys the same hash tag to keep them on the same nodes.
func Tag(key []byte) []byte {
	open := bytes.IndexByte(key, '{')
	if open < 0 {
		return key
	}
	length := bytes.IndexByte(key[open+1:], '}')
	if length <= 0 { // no closing brace, or "{}"
		return key
	}
	return key[open+1 : open+1+length]
}

// NodeID is the name of a node: 1 to 64 bytes of letters, digits, '.', '_' and '-'.
type NodeID string

// Number returns the 32-bit hash that identifies the node in vector clocks. The members of a
// cluster must have distinct numbers.
func (id NodeID) Number() uint32 { return uint32(xxhash.Sum64String(string(id))) }
