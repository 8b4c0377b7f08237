// Package remote reads SSTables whose data is in an object store or a backup. [Cache] fetches
// objects in chunks, keeps them in a local file or in memory, limits the requests in flight and
// fails fast while the store is unresponsive.
//
// The object of a remote SSTable holds its whole file. The end of that file, with the filter, the
// index, the properties and the footer, is also kept on the local disk, and is called the tail.
// [File] joins an object with its tail. [Usage] tracks the reads of a local SSTable, from which the
// engine decides when to move the SSTable to the object store.
//
// # Limits on requests
//
// Concurrent readers of a chunk share one request, and a scan in either direction reads up to 2 MiB
// ahead while less than half of the limit for chunks is in use. Two limits apply to the reads in
// flight, and further reads wait in arrival order:
//
//   - Lookups, and reads below 1 MiB by scans and compactions, use chunks and are cached. Their
//     limit is 96 requests and 24 MiB.
//   - Bulk reads of 1 MiB or more, by compactions and by scans of large values, are not cached.
//     Their limit is 32 requests and 32 MiB.
//
// The limits are separate, so that a lookup does not wait for the bulk reads of a compaction.
// However, while a lookup on the same SSTable is in progress, a bulk read counts as a lookup if it
// covers only one large value, or if the SSTable is still in a backup. Reads from a backup during a
// restore have their own limits of the same size. If the database is read-only or its disk is
// nearly full, the cache file does not grow, and up to 32 MiB of chunks are cached in memory. On a
// node with little memory, each of these three sizes is at most a quarter of the memtable and the
// block cache together, and at least 4 MiB.
//
// # Unresponsive stores
//
// A request times out after 10 seconds, plus one second for each 256 KiB. Once a request for less
// than 1 MiB, or a read that is queued for chunks, has waited for 2 seconds without any response
// from the store, further reads fail immediately, except for one at a time that probes the store.
//
// A call to a hung file server may never return, and it counts against the limits after its
// timeout. If such calls leave no room for a read, the cache probes the store with a one-byte
// request outside the limit. The interval between probes starts at 30 seconds and grows by one
// second with each probe. When the store responds to a probe, the hung calls stop counting and
// reads resume. Their buffers stay allocated until the calls return.
package remote
