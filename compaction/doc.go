// Package compaction implements leveled compaction for the storage engine. [Picker.Pick] chooses
// which SSTables to merge, and [Run] merges them and drops the versions that no reader can see. The
// caller opens the files, makes the outputs durable and records the change. Apart from [Config],
// which applications set as lsm.Options.Compaction, the package is not part of the stable API.
//
// # Required work
//
// Level 0 holds flushed memtables, which may overlap. Each deeper level is one sorted run, ten
// times as large as the one above ([Config.Targets]). A level that exceeds its target is merged
// into the next, and adjacent small SSTables are joined. The target of level 0 is higher while
// there are few reads (Config.BulkBytes). Value files, which hold large values outside the tree,
// are rewritten when their garbage exceeds a share of their size ([ValueFiles.Pick]). A nearly full
// disk also forces work ([Picker.PickReclaim], [Picker.InPlace]). If required work falls behind,
// writes are delayed ([Levels.Pressure], [Delay]).
//
// # Optional work
//
// Every other job must have earned the bytes of its inputs ([Credit.Pays]):
//
//	source of credit                                      during writes   when idle
//	a byte of deleted or expired data that it reclaims    4               10
//	a byte that it merges from level 0                    0               10
//	a block that a seek has read from level 0             1 KiB           1 KiB
//	the same, if level 0 is under a tenth of the job      32              1 KiB at rest
//	a tombstone that an iterator has stepped over         16              16
//	an SSTable in level 0 that a program has opened       32 KiB, at Open
//
// The rates are in bytes. A database is idle during a pause in its writes, and at rest once that
// pause has lasted five minutes.
//
// The work of an idle period is a debt, which a tenth of all other bytes written repays
// ([Account]). In debt, only a pause that is much longer than usual, or lasts five minutes, counts
// as idle. Regular pauses thus cost little, and a database at rest still returns its garbage. Close
// counts as idle for the bytes that its own process has written. It also reclaims the garbage
// that earlier runs were too short to reclaim.
//
// # Work that is avoided
//
// An SSTable that is entirely range-deleted or expired is dropped unread ([Picker.PickDrop]). One
// that overlaps nothing changes its level without being rewritten. The engine also leaves out of a
// job the SSTables that no new key overlaps, and flushes keys that extend the tree, such as the
// tail of a queue, directly to the bottom level.
package compaction
