// Package wal implements a write-ahead log (WAL): an append-only sequence of records with group
// commit and crash recovery. The storage engine also stores its manifest in this format. The
// package is not part of the stable API; applications use [kvd/lsm].
//
//	err := wal.WriteHeader(file, header)
//	...
//	w := wal.NewWriter(file, header, 0)
//	pos := w.Append([]byte("record"))
//	err = w.Sync(pos)
//
// A log consists of segment files. The caller creates, names, recycles and deletes them, and passes
// them to [Recover] to replay the records.
//
// A [Pos] is a byte position in the record stream, counted from the first record of the log and
// including each record's length prefix. Positions continue across segments and are never reset.
// Append returns the position after the record. Write and Sync wait for all records before the
// given position.
//
// # Concurrency
//
// A [Writer] is safe for concurrent use. If the order of Append, Rotate and Close calls matters,
// the caller must serialize them. The package starts no goroutines. The first caller that has to
// wait becomes the leader, and writes and syncs the buffered records for the whole group.
// Meanwhile, other callers fill a second buffer. The leader then wakes the callers that it served,
// and one other caller to lead the next group.
//
// # Durability
//
// Records acknowledged by Sync survive a power loss. Records acknowledged by Write survive a
// process crash. A record is recovered entirely or not at all, and only if all earlier records are
// recovered. Recovery never returns a record that was not appended to this log, even from a
// recycled or misplaced file.
//
// When writers sync, segments are extended with zeros ahead of the writes, because a sync that also
// changes the file size is slower. Recycled segments already have their size. Recovery does not
// need the space after the frames: see [Writer.Trim] and [Writer.Extents].
//
// # Errors
//
// The first failed write or sync is permanent, and the Writer cannot make further records durable.
// During recovery, corruption of acknowledged records is reported as a [*CorruptError] with the
// segment and offset. A torn write after the last acknowledged record is discarded without an
// error.
//
// # Format
//
// A segment is a 4096-byte header page followed by frames. The page holds two copies of the 48-byte
// header, in different sectors. The header is synced before the file gets its final name, so a
// segment without a valid header is corrupt rather than new. The header contains a random nonce
// that identifies this use of the file, and a log ID that distinguishes segments of different logs.
// It contains no position, because a segment is prepared before its starting position is known.
//
// A frame holds the records of one group commit, or a part of them. Integers are little-endian:
//
//	payloadLen u32 | sum u32 | pos u64 | durable u64 | payload | zeros to a multiple of 8
//
// The payload is a sequence of records, each prefixed with its length as a uvarint. The checksum
// covers the nonce, the file offset and the frame. The durable field is the position up to which
// the log had been synced when the frame was written. Closing the log writes an END frame, which
// has no payload and marks all records as durable.
//
// Recovery stops where no valid frame continues the stream. If any later frame has a durable
// position beyond that point, acknowledged data has been lost and recovery returns a CorruptError.
// Otherwise the remainder is treated as a torn write.
//
// # Example segment
//
// This log has two synced frames and was then closed. The first frame holds "put a=1" and "put
// b=2", and the second holds "delete a". The segment number is 1 and the nonce is
// 0x0123456789abcdef. Each line shows a file offset and the bytes at that offset. Omitted bytes are
// zero.
//
//	@0:    6b766477616c0d0a           magic, "kvdwal\r\n"
//	@8:    01000000 00000000           version 1
//	@16:   0100000000000000           segment 1
//	@24:   efcdab8967452301           nonce
//	@32:   0011223344556677           log 0x7766554433221100
//	@40:   54c0e58a56ca8813           xxhash64 of the 40 bytes before
//	@2048: 6b766477616c0d0a 01000000 00000000 0100000000000000 efcdab8967452301
//	@2080: 0011223344556677 54c0e58a56ca8813   the other copy
//
//	@4096: 10000000 5a7f89b3           16 bytes of payload, sum
//	@4104: 0000000000000000           position 0
//	@4112: 0000000000000000           nothing is durable yet
//	@4120: 07 70757420613d31          "put a=1"
//	@4128: 07 70757420623d32          "put b=2"
//
//	@4136: 09000000 d410d6bc           9 bytes of payload, sum
//	@4144: 1000000000000000           position 16
//	@4152: 1000000000000000           all below 16 is durable
//	@4160: 08 64656c6574652061        "delete a"
//	@4169: 00000000000000             zeros to a multiple of 8
//
//	@4176: 00000000 0ebe6c09           END: no payload, sum
//	@4184: 1900000000000000           position 25
//	@4192: 1900000000000000           all below 25 is durable
package wal
