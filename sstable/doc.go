// Package sstable reads and writes SSTables, the storage engine's immutable sorted files. The
// package is not part of the stable API; applications build SSTables with [kvd/lsm/ingest].
//
//	w := sstable.NewWriter(file, sstable.WriterOptions{Num: 1, UID: uid})
//	w.Add(sstable.MakeKey([]byte("apple"), 7, sstable.KindPut), []byte("red"))
//	meta, err := w.Finish()
//	...
//	r, err := sstable.NewReader(file, size, sstable.ID{Num: meta.Num, UID: meta.UID}, cache)
//
// An entry consists of an internal key (user key, sequence number and kind) and a value. Entries
// are sorted by user key, with the newest version first. The versions of one key may span several
// blocks.
//
// A [Writer] packs sorted entries into data blocks of 2 to 4 KiB, and adds an index and a bloom
// filter. A [Reader] shares a [Cache] of data blocks with other readers. It keeps the index and the
// filter in memory, or reads them in pages through that cache, in which case the table is called
// paged; see [NewReaderWithin]. A [TableIter] iterates over one SSTable in either direction, and
// [Merge] combines several iterators. A [Salvager] reads the intact blocks of a corrupt SSTable.
//
// Unless the table is paged, a lookup that the filter rejects touches one CPU cache line, and that
// of an existing key needs at most one read. The exception is an old version of a key that spans
// several blocks.
//
// A paged table adds a read for a filter page, and three overlapping reads for an index page, if
// they are not cached. Pages have priority in up to three quarters of the Cache, where an index
// page takes about half its stored size. The filter is skipped while lookups keep finding their
// keys. A Reader stays paged until it is closed.
//
// # Concurrency and durability
//
// A Reader and a Cache are safe for concurrent use, but a Reader must be closed only after all
// other uses have ended. A Writer or an iterator must be used by one goroutine at a time. The
// Writer does not sync its file. The caller must do so after Finish.
//
// # Errors
//
// Corrupt data is never returned. Every checksum is seeded with the SSTable's UID and the offset of
// the data, so stale or misplaced blocks, and blocks from another SSTable, are detected like bit
// flips. For any file contents, a read returns either the correct result or a [*CorruptError].
// Memory use is bounded by the limits of the format and the size of the file.
//
// # Format
//
// Integers are little-endian. Varints use the minimal encoding of encoding/binary.
//
//	file       = data blocks | zeros to a multiple of 64 | filter | index | properties | footer
//	data block = payload | u8 type: 0 raw, 1 snappy, 2 zstd | u32 low half of the checksum of both
//	zstd       = uvarint length of the payload | uvarint length of the frames | zstd frames
//	payload    = u32 entries | u16 length of common prefix | u8 flags | u8 zero | u64 base
//	             | common prefix | end of each entry | entries
//	end        = u16, or u32 if flags has bit 0: when the payload has more than 65535 bytes;
//	             counted from the start of the payload
//	entry      = uvarint length of suffix | uvarint (seq - base)<<3|kind | suffix | value
//	             | u64 expiry time, if kind is 3
//	value      = the bytes of the value, or only its length as a uvarint if kind is 4
//	filter     = 64-byte lines of eight u64
//	index      = u32 blocks | u32 length of common prefix | common prefix
//	             | u32 length of each block | u32 end of each suffix | suffixes
//	properties = (uvarint number<<1|required | uvarint length | bytes) ..., numbers ascending
//	footer     = u64 UID | u64 Num | (u64 offset | u64 length | u64 checksum) of filter, index and
//	             properties | u32 version | u32 probes | u64 file size | u64 seq | u64 xxhash64
//	             of the footer so far | 8 bytes magic
//
// The index has one separator per block: a short user key that is at or after the block's last key
// and before the next block's first key. If the versions of a key continue in the next block, the
// separator is that key. Block lengths in the index include the five-byte trailer.
//
// The common prefix is removed from the keys of a block and from the separators of the index.
// Blocks have no restart points. Each entry has an end offset instead, which allows binary search
// and reverse iteration. base is the lowest sequence number in the block.
//
// Checksums are xxhash64 with the seed UID ^ offset*0x9e3779b97f4a7c15, where offset is the file
// offset of the checksummed bytes.
//
// seq is 0 unless the table was ingested (see [External]). The entries and properties of such a
// table are stored with sequence number 0, and readers add seq. Its checksums use the UID that it
// was built with, which is UID ^ xxhash64(u64 Num | u64 seq).
//
// For a user key with [Hash] h, the filter sets bits in line (h>>32)*lines>>32. Let x be the low 32
// bits of h. For each probe, the filter sets bit x>>23 and then multiplies x by 0x9e3779b9 modulo
// 2^32.
//
// # Example file
//
// This is SSTable 7, with UID 0x1122334455667788 and the entries apple#7,PUT = red, apple#3,DEL and
// apricot#5,PUT = orange.
//
//	00000000  03 00 00 00 02 00 00 00  03 00 00 00 00 00 00 00  |................|
//	00000010  61 70 20 00 25 00 32 00  03 21 70 6c 65 72 65 64  |ap .%.2..!plered|
//	00000020  03 00 70 6c 65 05 11 72  69 63 6f 74 6f 72 61 6e  |..ple..ricotoran|
//	00000030  67 65 00 4b 9d 2e 5a 00  00 00 00 00 00 00 00 00  |ge.K..Z.........|
//	00000040  00 00 00 00 00 00 00 00  00 00 00 00 00 00 02 00  |................|
//	00000050  04 00 00 00 20 00 10 02  00 00 00 00 00 40 00 10  |.... ........@..|
//	00000060  00 00 80 00 00 00 00 00  00 00 00 00 00 00 00 00  |................|
//	00000070  00 00 00 02 81 00 00 00  00 00 04 00 00 00 00 00  |................|
//	00000080  01 00 00 00 07 00 00 00  61 70 72 69 63 6f 74 37  |........apricot7|
//	00000090  00 00 00 00 00 00 00 03  05 61 70 70 6c 65 05 02  |.........apple..|
//	000000a0  81 0e 07 07 61 70 72 69  63 6f 74 09 02 81 0a 0b  |....apricot.....|
//	000000b0  01 03 0d 01 07 0f 01 03  11 01 01 13 01 1a 15 01  |................|
//	000000c0  01 17 01 37 19 01 32 1b  01 02 88 77 66 55 44 33  |...7..2....wfUD3|
//	000000d0  22 11 07 00 00 00 00 00  00 00 40 00 00 00 00 00  |".........@.....|
//	000000e0  00 00 40 00 00 00 00 00  00 00 00 22 b1 29 16 00  |..@........".)..|
//	000000f0  72 e1 80 00 00 00 00 00  00 00 17 00 00 00 00 00  |r...............|
//	00000100  00 00 99 2c eb 9d e6 62  9b 30 97 00 00 00 00 00  |...,...b.0......|
//	00000110  00 00 33 00 00 00 00 00  00 00 bd 2a ea 95 45 2b  |..3........*..E+|
//	00000120  a9 0e 01 00 00 00 06 00  00 00 4a 01 00 00 00 00  |..........J.....|
//	00000130  00 00 00 00 00 00 00 00  00 00 1b c4 bf d6 20 95  |.............. .|
//	00000140  a0 78 6b 76 64 00 73 73  74 0a                    |.xkvd.sst.|
//
// By hexadecimal offset:
//
//   - 00: the block header, with 3 entries, a common prefix of 2 bytes, no flags and base 3.
//   - 10: the prefix "ap" and the end offsets 0x20, 0x25 and 0x32.
//   - 18: the first entry, with suffix length 3, 0x21 = (7-3)<<3|1, "ple" and "red". The second
//     entry, a tombstone, is 03 00 "ple".
//   - 32: the block trailer, with type raw and checksum 0x5a2e9d4b.
//   - 40: the filter, a single line in which two keys have set up to 6 bits each.
//   - 80: the index of one block. The separator "apricot" is entirely in the common prefix, the
//     block length is 0x37, and the empty suffix ends at 0.
//   - 97: the properties. The first is 03 05 "apple", the smallest user key (number 1, required).
//   - ca: the footer.
package sstable
