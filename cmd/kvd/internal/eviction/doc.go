// Package eviction keeps the cache buckets of a node within their sizes and within its disk.
//
// The [Evictor] is a client of the store. It chooses keys from the node's own copy of the data, and
// deletes each with an ordinary request, on the condition that it still has the version that was
// chosen. Replicas, watchers and backups therefore see a delete like any other, and a key that has
// been written again survives. Each member of a cluster evicts for its own limits.
//
// Eviction works in passes. A pass deletes a share of the keys of a bucket, those that expire
// first, and then the parts of the large hashes that have lost their root. There are two causes:
//
//   - The size of a bucket limits its keys and values. The evictor measures them by a scan, and
//     repeats that only when the node has written enough that the bucket may have reached its size.
//     The engine reclaims the space in its own time.
//   - The disk limits the SSTables. A pass for the disk ends with a compaction, because only then
//     does the free space show whether it has evicted enough.
//
// Writers that are faster than a pass are delayed; see replication.Node.DelayCacheWrites.
//
//	plan.go      when to evict and how much, as pure functions
//	evictor.go   the loop, its state and what it reports
//	limits.go    the passes for the size and for the disk
//	victims.go   choosing and deleting keys
package eviction
