// Package lsm is an embedded, ordered key-value store built on a log-structured merge (LSM) tree.
// It provides atomic batches, serializable transactions, snapshots, iterators, range deletions,
// expiring keys, bulk ingestion, checkpoints, and tiering to an object store. Keys and values are
// byte strings, and keys are sorted bytewise.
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
// also reclaim the space of deleted, overwritten and expired data, so there is no garbage
// collection to call.
//
// An idle database wakes only when data expires, for the scrub (a periodic check of all files) and
// for tiering. It watches the disk every second only if space is low, or if Options.OnEvent or
// Options.RejectWhenStalled is set.
//
// # Common tasks
//
//   - Write: [DB.Put], [DB.Delete], [DB.DeleteRange], and [DB.Apply] for an atomic [Batch].
//   - Read: [DB.Get], [DB.Has], [DB.MultiGet], [DB.NewIter], and [DB.NewSnapshot] for several reads
//     of one state.
//   - Read and write atomically: [DB.Update], or [DB.NewIndexedBatch] without conflict detection.
//   - Let keys expire: [DB.PutExpiring] and [DB.Expiry].
//   - Load sorted data: package [kvd/lsm/ingest] and [DB.Ingest].
//   - Copy: [DB.Checkpoint], and package [kvd/lsm/backup] for incremental backups.
//   - Monitor: [DB.Metrics], [DB.Disk], [DB.Size], [DB.EstimateSize] and [Event].
//   - Limit memory and open files, choose the [Compression], or separate large values: [Options].
//   - Move cold data to an object store: [Tier] and package [kvd/lsm/tier].
//   - Test with an in-memory file system and simulated crashes: package [kvd/lsm/vfs].
//
// A key has 1 byte to 64 KiB, a value at most 8 MiB, and a batch at most 64 MiB. In DeleteRange and
// in iterators, a nil bound is unbounded. If you come from Pebble, Badger or bbolt, read
// docs/engine.md in the repository.
//
// Most programs need neither the Inspect functions, which serve diagnostic tools, nor [Hooks] and
// the other names that are meant for the kvd server. These are not part of the stable API.
//
// # Concurrency
//
// A [DB] and a [Snapshot] are safe for concurrent use. An [Iter], a [Txn] or a batch must be used
// by one goroutine at a time. Only one DB at a time can have a directory open.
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
//   - [ErrConflict]: a transaction read something that was written, or has expired, before it
//     could commit.
//   - [ErrInDoubt]: the outcome is unknown. The write was applied entirely or not at all.
//   - [ErrDiskFull], [ErrSuspended]: a resource is exhausted. Writes resume automatically.
//   - [ErrDiskStalled]: the disk does not respond. It also matches ErrSuspended.
//   - [ErrReadOnly]: the database was opened read-only, or a write or sync of the WAL or the
//     manifest (the file that lists the SSTables) failed. Reads still work. Reopen the database to
//     write again.
//   - [ErrTierAway]: the object store is unavailable. A retry may succeed.
//   - [*CorruptError]: a file is corrupt. Corrupt data is never returned.
//
// # Full and stalled disks
//
// New data is rejected with [ErrDiskFull] while there is still room to flush and compact. That room
// is the reserve. Deletes and range deletions continue from it, compactions free their space, and
// puts then resume. A small put that serves to free space can use the reserve too; see
// [kv.Batch.AllowWhenFull]. Options.ReserveBytes sets the size of the reserve. Even without any
// free space, a database can be opened, read and checkpointed to another disk. If it has less than
// 4 GiB to grow into, it uses smaller memtables and SSTables.
//
// Before garbage fills the disk, puts are throttled to the rate at which compactions reclaim it.
// Close to the reserve, they stall for up to 5 seconds at a time. Deletes do not wait behind them.
//
// The sizes of the memtable and the reserve follow the space that the database has or could get,
// which on a shared volume is its own size plus the free space. With the default options they are:
//
//	space     memtable   reserve
//	16 MiB    256 KiB    2 MiB
//	400 MiB   6.25 MiB   46 MiB
//	10 GiB    64 MiB     834 MiB
//	100 GiB   64 MiB     1.6 GiB
//	1 TiB     64 MiB     5.2 GiB
//
// Puts resume about a second after enough space is free. Snapshots, iterators and checkpoints on
// the same volume keep deleted data on the disk. Only Linux, macOS and FreeBSD have a reserve.
//
// The reserve is free space, which another program or database can take. Deletes then also fail
// until some space is free. backup.SaveDB must then copy the database to TMPDIR first, so TMPDIR
// should be on a disk, not in memory.
//
// Options.Ballast guards against the loss of the reserve, and against a quota that the file system
// does not report, by holding further space back in the file reserve-ballast. The file follows the
// size of the data, from about 2 MiB to one memtable plus the largest SSTable. The first write that
// lacks space releases it. It needs a file system with fallocate, and is not part of checkpoints,
// backups or [DB.Size].
//
// With a ballast, the first EDQUOT makes the database treat the size of its files as the capacity
// of the volume, until it is reopened. While it is full, it checks every second whether the quota
// has grown.
//
// A disk operation that is pending for 5 seconds is logged. Writes keep waiting for the disk unless
// Options.RejectWhenStalled is set. [DB.Disk] reports both the space and any stall.
//
// # Corruption
//
// Every read verifies checksums, and a background scrub reads all files once per
// Options.ScrubPeriod. Corruption is logged and counted in [Metrics]. If an SSTable cannot be
// repaired, only reads of its corrupt parts fail. Three calls examine a database on demand:
//
//   - [DB.Scrub] finds corruption in an open, writable database. It reads the local files from the
//     disk, bypassing the page cache, and repairs a file if an intact copy of its data is still
//     available. It is the right choice for a running program.
//   - [Verify] finds corruption in a closed database, even one that [Open] refuses. It changes
//     nothing. Use it for a checkpoint or after a failure, and then [Salvage] to copy the intact
//     data into a new database.
//   - [DB.Check] tests the engine's invariants in an open database, such as the order of keys and
//     the absence of leaked files. It does not read the WAL and repairs nothing. It is meant for
//     tests and for diagnosing bugs.
//
// Scrub and Verify list corruption in their results, and return an error only if they could not
// finish. Check returns what it finds as an error.
//
// # Performance
//
// [DB.DeleteRange] writes one record regardless of the size of the range. The database can also
// serve as a queue: reading the first or last key does not slow down as keys are deleted. Expired
// keys are different: iterators step over each one until a flush or a compaction removes it.
//
// In a transaction, repeated seeks do not step over the same deletions again, so a loop that takes
// and deletes the first pair runs in linear time.
//
// On 64-bit Linux, SSTables that are in the page cache are read through memory mappings; see
// Options.NoMappedReads.
//
// On Linux, a lookup starts its disk read and lets other goroutines run until the data arrives.
// On other systems, a disk read holds one of the Go scheduler's processors, so a program with many
// readers of a large database benefits from a GOMAXPROCS above the number of cores.
package lsm
