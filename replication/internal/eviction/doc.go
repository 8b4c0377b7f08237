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
//   - The size of a bucket limits its keys and values.
//   - The disk limits the space that all caches would take without their garbage.
//
// Only keys with a TTL are evictable. Garbage is the disk space of deleted and overwritten records
// that no compaction has reclaimed yet.
//
// The evictor repeats a scan only when the node has written enough that a limit may have been
// reached. The engine accounts for the garbage when it flushes the deletes, and decides when to
// reclaim it. Writers that are faster than eviction are delayed; see [Evictor.IsBehind]. A
// compaction is forced only while they wait for disk space, or if nothing is left to evict.
//
// A large Redis collection is stored as a root record and many pages; see [CollectionID]. It counts
// as one key with the size of its pages. The pages of a deleted collection do not count, and each
// pass begins by deleting them.
//
// Only a partition's leader sees its reads, and keeps them in memory. After a restart or a change
// of leader, a pass therefore defers the partition until the leader has observed some traffic.
//
// A position orders the writes of a partition; see cas.At. A floor is a position up to which all
// records count as evicted; see package floor.
//
//	store.go        what the evictor needs of its node
//	recency.go      the times of the last write and the last read
//	plan.go         when to evict and how much, as pure functions
//	census.go       the sample of a bucket, and the choice of keys from it
//	collections.go  the roots and pages of large collections
//	evictor.go      the loop, its state and what it reports
//	limits.go       the passes for the size and for the disk
//	victims.go      removing the chosen keys
package eviction
