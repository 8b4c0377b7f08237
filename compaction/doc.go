// Package compaction implements leveled compaction for the storage engine. It chooses which
// SSTables to merge, merges them, and drops versions that no reader can see. Applications need only
// [Config], which they set through lsm.Options.
//
//	picker := compaction.NewPicker(compaction.Config{})
//	if job, ok := picker.Pick(&levels, nil); ok {
//		// Merge the inputs with Run, then pass the result of job.Change to levels.Apply.
//	}
//
// [Config.Targets] computes a target size for each level, and [Config.Scores] compares the levels
// with their targets. [Picker.Pick] takes the most urgent level with a score of at least 1, and
// returns a [Job] of SSTables from that level and the overlapping SSTables of the target level.
// [Picker.PickIdle] does the same for periods without writes, and [Manual.Next] for a requested
// compaction. Only [Run] performs I/O, through the functions in [Env].
//
// # Concurrency, durability and errors
//
// [Levels] is an immutable value that any number of goroutines may read. A Picker must be used by
// one goroutine at a time.
//
// Several jobs may run concurrently. A job takes all overlapping SSTables of its source and target
// levels, except newer ones in level 0. None of its inputs may belong to a running job, and running
// jobs with the same target level may not overlap ([Limits]). Data therefore cannot overtake a
// running job, and data below a job's target level can only move deeper.
//
// The package opens no files. The caller makes the outputs durable and records the change. Run
// checks that the number of entries read equals the number written, shadowed and dropped. If that
// check or any I/O fails, the job leaves no output.
//
// # Level sizes
//
// Level 0 holds flushed memtables, newest first, and its SSTables may overlap. Each deeper level is
// one sorted run of SSTables with disjoint user keys, and holds older data than the level above.
// Data goes to the bottom level, L6, first. Levels are added above it as the database grows.
//
// With BaseBytes = 256 MiB and Multiplier = 10, a 100 GiB tree has 90% of its data in the bottom
// level:
//
//	L0   1.0 GiB   16 flushes: 1/12 of the tree, limited to between 1 and 4 times BaseBytes;
//	               less if its SSTables are compressed (Config.Compress)
//	L4   1.0 GiB   the base level, because 92160 MiB / 100 = 922 MiB is less than twice L0
//	L5   9.0 GiB   92160 MiB / 10
//	L6    90 GiB   the bottom level
//
// Level 0 is compacted directly into L4, and the levels in between are empty. The upper levels
// total between one ninth and one fifth of the bottom level, which bounds the space used by
// overwritten versions. When a level exceeds its target, SSTables are merged into the next level.
// Each byte is thus rewritten about once per level, together with the data that it overlaps there.
// With sequential keys, most SSTables change level without being rewritten.
//
// # Bulk writes
//
// Level 0 is normally kept small to limit read amplification. While there are few reads and the
// disk has ample room, the engine sets Config.BulkBytes. Level 0 is then compacted at 32 SSTables
// or 1 GiB, or at half of the tree if that is less. In a tree of up to 4 GiB it merges directly
// into the bottom level, but only as long as no other level has data. Value files count toward the
// size that determines the number of SSTables.
//
// The limit of half of the tree bounds garbage, so new keys (Config.InsertedBytes) do not count
// toward it. When a load of new keys ends, a small remainder in level 0 is compacted into the
// normal base level instead of rewriting the bottom level.
//
// # Dropping old versions
//
// A snapshot at sequence number s sees the newest version of each key up to s. Snapshots thus
// divide the sequence numbers into stripes, and only the newest version in each stripe is visible.
// This example has snapshots at 4 and 7, and no data below the job's target level:
//
//	key k, newest first     kept      reason
//	  PUT 9                 PUT 9     newest version above all snapshots
//	  DEL 8                           shadowed by 9
//	  ------ snapshot 7
//	  DEL 6                 DEL 6     visible to snapshot 7; must hide 3
//	  PUT 5                           shadowed by 6
//	  ------ snapshot 4
//	  PUT 3                 PUT 0     visible to snapshot 4; sequence number is zeroed
//	  PUT 1                           shadowed by 3
//
// If version 3 were a tombstone, it would be dropped, because it is in the oldest stripe and has
// nothing to hide. If a deeper level could contain k, the tombstone would be kept, and a put would
// keep its sequence number. Versions in higher levels are newer and do not affect the decision. All
// versions in the job's own levels are among its inputs.
//
// # Reclaiming space
//
// Levels that are within their targets may still contain garbage: data hidden by tombstones, large
// values overwritten by small ones, expired entries, and versions kept for closed snapshots. A
// garbage compaction rewrites up to 4 bytes to reclaim one, or up to 10 when there are no writes. A
// quarter or a tenth of the tree, respectively, may therefore remain garbage, in addition to data
// visible to open snapshots.
//
// To limit their effect on request latency, garbage compactions pause for three times as long as
// they work, unless compaction has fallen behind ([Rest]).
//
// Each SSTable records how much smaller its puts and tombstones are than the versions that they
// shadow (Meta.Buried). The writer estimates this by measuring the older versions of a sample of
// keys. Overwrites of equal size count as zero, because the level targets already bound their
// number.
//
// On a nearly full disk, the picker passes over jobs whose inputs exceed Limits.Room. The caller
// can still free space with [Picker.InPlace] and Env.Obsolete, which need room for one SSTable.
//
// An entry that has expired for every reader (Env.Expired) is treated as a tombstone. Each SSTable
// records when a tenth, a quarter and the last of its data expire, and those bytes then count as
// its garbage. [Picker.NextExpiry] returns the next such time, so the caller need not poll. An
// SSTable that has expired entirely and has no older data below it is dropped without being read.
//
// # Range deletions
//
// Range tombstones belong to the tree rather than to individual SSTables. SSTables that contain
// only deleted keys are dropped first, without being read. An SSTable is rewritten when a quarter
// of it is deleted, or a tenth when there are no writes.
//
// # Value files
//
// Separated values are in SSTables outside the tree, which are ordered by sequence number instead
// of by key. [ValueFiles.Pick] chooses adjacent ones to merge, for their garbage or their small
// size, and [Run] drops the values that Env.Obsolete reports.
//
// # Small SSTables
//
// Each SSTable needs a file descriptor, so their number must follow the data size rather than the
// number of flushes. Small level-0 SSTables are compacted together, and adjacent SSTables are
// merged in a level that has too many. If compacting a few small level-0 SSTables would rewrite
// much of the base level, they are merged within level 0 instead.
//
// # Write throttling
//
// [Pressure] expresses the compaction backlog as one number, and [Delay] converts it into a write
// delay. There is no delay up to a pressure of 0.5. At 1, writes are slowed to the rate of
// compaction, and above 1 they are slowed further. The delay changes continuously. The engine
// raises the pressure when garbage is about to fill the disk.
package compaction
