// Package manifest implements the manifest, the log of edits that determines which SSTables, range
// tombstones, remote objects and WAL segments make up a database. [Edit] is one record, [Writer]
// appends records and rotates the file, and [Read] replays a file, usually into a [State]. The file
// has the format of a WAL segment; see package wal.
package manifest
