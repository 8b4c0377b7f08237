// Package lsm is an embedded, ordered key-value store built on a log-structured merge (LSM) tree.
// It provides atomic batches, snapshots, iterators, range deletions, checkpoints, and tiering to an
// object store. Keys and values are byte strings, and keys are sorted bytewise.
//
//	db, err := lsm.Open("data", lsm.Options{})
//	if err != nil {
//		return err
//	}
//	defer db.Close()
//	if err := db.Put([]byte("apple"), []byte("red"), lsm.Sync); err != nil {
//		return err
//	}
//	value, err := db.Get([]byte("apple"))
//
// Writes go to a write-ahead log (WAL) and an in-memory table (memtable). Full memtables are
// flushed to immutable sorted files (SSTables), which background compactions merge. Compactions
// also reclaim the space of deleted and overwritten data, so there is no garbage collection to
// call.
//
// # Concurrency
//
// A [DB] and a [Snapshot] are safe for concurrent use. An [Iter] or a [Batch] must be used by one
// goroutine at a time. Only one DB at a time can have a directory open.
//
// Writes are committed in a total order. A read sees every write that returned before the read
// began. All writes in a batch become visible together. When flushes or compactions fall behind,
// writes are throttled gradually before they stall. [DB.ApplyContext] limits that delay.
//
// # Durability
//
// Each write selects a [Durability]:
//
//   - [Sync] survives a power loss. Concurrent writers share one sync.
//   - [Async] survives a process crash.
//   - [NoSync] survives a clean [DB.Close].
//
// After a crash, the database contains a prefix of the commit order. The prefix includes every
// write whose durability level covers that kind of crash. A batch is recovered entirely or not at
// all. [Open] discards an unsynced, torn tail of the WAL, but fails if synced data is corrupt.
//
// # Errors
//
// Test errors with [errors.Is] and [errors.As]. A write that fails was not applied, unless the
// error matches [ErrInDoubt].
//
//   - [ErrNotFound]: the key does not exist.
//   - [ErrInDoubt]: the outcome is unknown. The write was applied entirely or not at all.
//   - [ErrDiskFull], [ErrSuspended]: a resource is exhausted. Writes resume automatically.
//   - [ErrReadOnly]: the database was opened read-only, or a write or sync of the WAL or the
//     manifest (the file that lists the SSTables) failed. Reads still work. Reopen the database to
//     write again.
//   - [ErrTierAway]: the object store is unavailable. A retry may succeed.
//   - [*CorruptError]: a file is corrupt. Corrupt data is never returned.
//
// # Corruption
//
// A background scrub verifies every file once per Options.ScrubPeriod, bypassing the page cache. If
// an intact copy of the data is still available, the scrub rewrites the manifest, CURRENT, the WAL
// records or the SSTable. All corruption is logged with its file and offset and counted in
// [Metrics], even if it is repaired.
//
// An SSTable that cannot be repaired stays in place and is excluded from compaction. Only reads of
// its corrupt parts fail. [Verify] checks a closed database, and [Salvage] copies the intact data
// into a new one. The fields of their results are documented in package [kvd/lsm/internal/repair].
//
// # Performance
//
// [DB.DeleteRange] writes one record regardless of the size of the range.
//
// The database can serve as a queue. Scans remember key ranges that contain only tombstones and
// skip them, so reading the first or last key does not slow down as keys are deleted. Seeking past
// the last consumed key is faster still.
//
// A goroutine that waits for a disk read briefly holds one of the Go scheduler's processors. If
// many goroutines read a database that is larger than memory, setting GOMAXPROCS above the number
// of cores can increase throughput.
//
// # Related packages
//
// Package [kvd/lsm/backup] makes incremental backups. Package [kvd/lsm/tier] provides object
// stores. Package [kvd/lsm/vfs] provides an in-memory file system with simulated crashes for tests.
package lsm
