// Peers runs the same workload on kvd's engine, Pebble, Badger, goleveldb, bbolt, LMDB and
// RocksDB, and prints tables that compare them:
//
//	go run . --rounds 2
//
// README.md describes the rows and the settings that make the comparison fair.
//
// A row is one measurement, and a line of a table. A fact is a supplementary figure. A session
// runs one engine for one round, in stages that each use a new database and produce several rows.
// The state "left" is a database as its load has left it, before a full compaction.
//
// Each engine is wrapped as a store (an extended bench.Target) in a file store_NAME.go. LMDB and
// RocksDB need their C libraries, so they are included only with the build tags lmdb and rocksdb.
//
// rows.go defines the rows, drive.go the timed loops and session.go the stages of one engine.
// bulk.go holds the bulk load and the reads that follow it. large.go, sustain.go and raftlog.go
// hold the long-running rows, and cost.go counts their I/O. main.go, child.go and limit.go run each
// engine in its own process, and settle.go detects when background work has finished.
package main
