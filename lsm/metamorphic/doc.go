// Package metamorphic tests kvd/lsm against its documented behavior. It generates random operation
// lists, replays each list on databases with very different options, and compares all results. The
// package is not part of the stable API; applications test with [kvd/lsm/vfs]. It contains only
// tests:
//
//	go test ./lsm/metamorphic -budget=10m
//
// Without -budget, only a few seeds run.
//
// # Comparison
//
// Each list is replayed under about ten plans. A plan gives the options for each Open. Plans vary
// the block size from one byte to 64 KiB, the memtable from three pairs to all data, and the tree
// from one level to seven. They also vary filters, caching, syncing, the limit on open files,
// tiering and value separation, and some change the options at every Open.
//
// The result of each operation is one line of a history. Options affect only performance, so all
// histories must be identical. A reference model, a sorted list of pairs that is copied for each
// snapshot, produces the expected history. A replay stops at the first difference.
//
// The replay also checks internal state. It runs DB.Check after flushes, compactions, checkpoints
// and recoveries, and occasionally between writes. It checks for impossible metrics and leaked
// files, and that a full compaction leaves exactly one entry per live key.
//
// # Transactions
//
// The model records the read set of each transaction and decides whether its commit conflicts, so
// both missed and spurious conflicts fail the test. Either result is allowed in one case: a range
// deletion overlaps the read set, but deletes no key in it. If such a commit conflicts, the replay
// applies its writes as a batch, so that the histories agree again.
//
// # Power loss
//
// The amount of data that survives a crash depends on the plan. The recovered state must equal the
// model's state after some operation, no earlier than the last write acknowledged as durable. The
// replay then repeats the lost writes so that the histories agree again. An open checkpoint must
// survive unchanged.
//
// # List format
//
// A list is a text file with one operation per line, so a failing list can be saved and replayed.
// This list, which has no "options" lines, uses every operation and passes:
//
//	put db "k" 30:7 sync
//	put db "\x00"*3+"\xff" 70000:8 nosync
//	delete db "k" async
//	deleterange db "l" "m" sync
//	batch db nosync put "a" 1:2 delete "a" put "b" 0:0 deleterange "x" -
//	take db 1 first nosync
//	get db "b"
//	multiget db "b" "a" "b"
//	interrupt Torn 9
//	ingest db 2 put "c" 9:1 delete "b" put "d" 1:1 overlay put "c" 2:2
//	begin t0 writable sync
//	get t0 "c"
//	put t0 "e" 1:1 sync
//	commit t0 close
//	begin t1 indexed nosync
//	scan t1 - - forward keysonly
//	discard t1
//	snapshot s0
//	get s0 "a"
//	iter i0 s0 "a" -
//	first i0
//	next i0 2
//	last i0
//	prev i0 1
//	seekge i0 "b"
//	seeklt i0 "b"
//	drop s0
//	close i0
//	scan db "a" "z" reverse
//	flush
//	compact - "m"
//	compacting "b" -
//	checkpoint c0 writable
//	put c0 "only\x20here" 1:1 sync
//	reopen
//	readonly
//	crash Torn 42 none peek again
//	leave c0
//	metrics
//	scrub
//
// The operands are:
//
//   - Keys are quoted strings. + concatenates strings and * repeats one. A minus sign is an open
//     bound.
//   - 30:7 is a value of 30 bytes generated from the seed 7. Odd seeds give incompressible bytes.
//   - The durability level comes last in a write and before the writes in a batch.
//   - db is the database, c0 and c1 are checkpoints, s0 to s3 are snapshots, t0 to t2 are
//     transactions or indexed batches, and i0 to i5 are iterators. An operation on a handle that is
//     not open does nothing, so any subset of a list is also a valid list.
//
// Some operations need explanation:
//
//   - "take" deletes the given number of pairs from the first or last end, in one batch.
//   - "ingest" builds tables with the given number of keys each, and ingests them. If that number
//     is even, it sets SkipChecksums. The writes after "overlay" are made by IngestOptions.Overlay.
//   - "begin" takes a kind and the durability of the commit; writes to the handle ignore their own.
//     The kinds "writable" and "readonly" call Begin, "update" and "view" suspend UpdateContext and
//     View inside their function, and "indexed" creates an indexed batch.
//   - "commit" first closes the transaction's iterators, unless its operand is "leak". An indexed
//     batch stays open. So does an update after its first conflict, for its second attempt.
//   - "compacting" starts a compaction that runs concurrently with the following operations.
//   - "crash" takes a mode of vfs.Mem.Crash, a seed, and the action before the crash (sync, flush
//     or none). With "peek", the crashed database is first opened read-only. With "again", the
//     power fails a second time after recovery.
//   - "interrupt" takes a mode of vfs.Mem.Crash and a number n. It copies the disk as a power loss
//     before the nth following file modification would leave it, usually in the middle of an
//     operation. The copy is recovered and checked, and the list continues on the original disk.
//   - "options" lines give the plans under which to replay the list.
//
// # Failures
//
// A failing list is shrunk by removing operations for as long as it still fails, and then by
// simplifying keys, values and flags. The test prints the reduced list, the options and the command
// to replay it:
//
//	go test ./lsm/metamorphic -run 'TestMetamorphic$' -metamorphic.replay=FILE
//
// -metamorphic.shrink limits the time for shrinking, and -failfast skips it.
//
// Detection and shrinking are themselves tested against deliberately faulty databases.
package metamorphic
