// Package eviction keeps the cache buckets of a node within their sizes and within its disk.
//
// The [Evictor] works in passes. A pass scans the node's own copy of a bucket, and chooses from a
// sample the time before which keys count as unused. [Recency] knows when a key was last written or
// read. The pass then evicts those keys, partition by partition: by raising the partition's floor
// where the node supports that, and otherwise with conditional deletes. Either way, a key that has
// been written since the scan survives. Each member of a cluster evicts for its own limits.
//
// A pass has one of two causes:
//
//   - The size of a bucket limits its keys and values. The evictor repeats the scan only when the
//     node has written enough that the bucket may have reached its size. The engine reclaims the
//     space in its own time.
//   - The disk limits the SSTables. A pass for the disk ends with a compaction, because only then
//     does the free space show whether it has evicted enough.
//
// Writers that are faster than a pass are delayed; see [Evictor.IsBehind].
//
//	store.go     what the evictor needs of its node
//	recency.go   the times of the last write and the last read
//	plan.go      when to evict and how much, as pure functions
//	census.go    the sample of a bucket, and the choice of keys from it
//	evictor.go   the loop, its state and what it reports
//	limits.go    the passes for the size and for the disk
//	victims.go   removing the chosen keys
package eviction
