// Package walfile manages the WAL segment files of a database. [Pool] creates segments ahead of
// their use, recycles obsolete ones, and releases their unused space when the database is idle or
// closed. [OpenBatch] and [CheckBatch] decode the batches that the segments hold, for recovery and
// for the offline tools. Package wal implements the framing.
package walfile
