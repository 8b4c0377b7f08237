// Package tier defines [Store], the object store interface that tiering and backups use, and
// implements it for a local directory. Package kvd/lsm/tier/s3 implements it for S3.
//
//	store, err := tier.OpenDir("/mnt/cold")
//	...
//	db, err := lsm.Open("data", lsm.Options{Tier: lsm.Tier{Store: store}})
//
// Objects are written once, read by byte range, and deleted only by their owner. The interface
// needs neither conditional writes nor renames, so any S3-compatible store can implement it. Stores
// are safe for concurrent use, and an object is durable when Put returns. [ErrAway] marks failures
// that are worth retrying.
//
// # Which SSTables move
//
//   - The filter and the index of a remote SSTable are loaded on first use, within the same memory
//     limit as those of local SSTables. Once half of that limit is in use, they are read from the
//     local disk in pages.
//   - A heavily read SSTable moves back only while disk usage is at most --tier-disk and at most
//     90%.
//   - If a compaction merges new keys that amount to more than 1/16 of an SSTable into a remote
//     one, the result stays local for another --tier-after. Otherwise it still counts as rarely
//     read, and is uploaded again without that delay.
//
// # Stubs and copies
//
// A cluster member keeps the stubs of a remote SSTable, which hold the keys with their vector
// clocks and digests, in the file NNNNNN.stubs. Checkpoints and backups do not contain stubs. If
// they are missing or corrupt, the node reads the SSTable from the store once to rebuild them, but
// only while disk usage is at most 90%.
//
// A node that runs on a copy of a data directory reads the original's objects and never deletes
// them.
//
// # Requests and memory
//
// A database reads remote data in chunks of 256 KiB. Concurrent readers of a chunk share one
// request, and a scan in either direction reads up to 2 MiB ahead while less than half of the limit
// for chunks is in use.
//
// Two limits apply to the reads in flight:
//
//   - Lookups, and reads below 1 MiB by scans and compactions, use chunks and are cached. Their
//     limit is 96 requests and 24 MiB.
//   - Bulk reads of 1 MiB or more, by compactions and by scans of large values, are not cached.
//     Their limit is 32 requests and 32 MiB.
//
// Further reads wait in arrival order. The two limits are separate, so a lookup does not wait for
// the bulk reads of a compaction. There is one exception: while a lookup on the same SSTable is in
// progress, a bulk read counts as a lookup if it covers only one large value, or if the SSTable is
// still in a backup. Reads from a backup during a restore have their own limits of the same size.
// If the database is read-only or its disk is nearly full, the cache file does not grow, and up to
// 32 MiB of chunks are cached in memory. On a node with little memory, each of these three sizes is
// at most a quarter of the memtable and the block cache together, and at least 4 MiB. The cache
// does not survive a restart.
//
// # Unresponsive stores
//
// If the store stops responding instead of returning errors, the first reads of remote data block.
// Writes to remote keys may wait for those reads for up to 10 seconds, plus one second for each 256
// KiB requested. Once a request for less than 1 MiB, or a read that is queued for chunks, has
// waited for 2 seconds without any response from the store, further reads fail immediately, except
// for one at a time that probes the store.
//
// A call to a hung file server may never return, and it counts against the limits after its
// timeout. If such calls leave no room for a read, the node probes the store with a one-byte
// request outside the limit. The interval between probes starts at 30 seconds and grows by one
// second with each probe. When the store responds to a probe, the hung calls stop counting and
// reads resume. Their buffers stay allocated until the calls return.
//
// # Splitting and rebalancing
//
// An SSTable is split into hot and cold key ranges when all of these conditions hold:
//
//   - The SSTable has been read repeatedly over a period of 1/30 of --tier-after (one day by
//     default).
//   - At least half of its bytes were not read in that time. An unread range counts only if it
//     reaches a minimum size, which is between 1 and 2 MB depending on the size of the SSTable.
//   - Disk usage is at most 90%.
//
// During rebalancing, the sender reads remote data in requests of at most 2 MiB. The data moves in
// rounds of 256 MB, and the move waits up to ten minutes for the receiver to upload each round.
// The data stays local for a full --tier-after if the receiver stops while it is in transit. So do
// the keys of linearizable buckets, unless they lie within a key range that is uploaded.
package tier
