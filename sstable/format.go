package sstable

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/cespare/xxhash/v2"

	"kvd/lsm/kv"
)

// Limits of the format. A Writer rejects larger data, and a Reader never allocates more.
const (
	MaxKeyBytes        = kv.MaxKeyBytes + kv.KeyExtra                   // a user key
	maxEntryBytes      = kv.MaxValueBytes + kv.ValueExtra + MaxKeyBytes // user key and value
	maxBlockBytes      = 16 << 20                                       // uncompressed
	maxTargetBytes     = 1 << 20                                        // see WriterOptions
	maxPropertiesBytes = 4 * MaxKeyBytes                                // two keys and some numbers
)

// On disk. Do not change without raising formatVersion.
const (
	formatVersion = 1
	footerMagic   = "kvd\x00sst\n"
	footerBytes   = 128
	trailerBytes  = 5  // of a data block: type and checksum
	lineBytes     = 64 // the filter section starts at a multiple of this
)

// Block types, the first byte of a block's trailer. On disk.
const (
	blockRaw    byte = 0
	blockSnappy byte = 1
	blockZstd   byte = 2
)

var (
	// errOrder is wrapped by Writer.Add when a key does not come after the one before it.
	errOrder = errors.New("SSTable key out of order")
	// errEmpty is returned by Writer.Finish when nothing was added.
	errEmpty = errors.New("SSTable has no entries")
	// errTooLarge is wrapped by Writer.Add for an entry over MaxKeyBytes or maxEntryBytes.
	errTooLarge = errors.New("SSTable entry too large")
	// errClosed is returned by a Writer that is used after Finish.
	errClosed = errors.New("SSTable writer is already finished")
)

// ID names a table: the number in its file name and the random identity written in its footer.
type ID struct{ Num, UID uint64 }

// CorruptError reports that the contents of a table differ from what was written. No data from the
// corrupt part has been returned.
type CorruptError struct {
	Num    uint64 // the table's file number
	Offset int64  // file offset at which the corrupt part starts
	Reason string
}

func (e *CorruptError) Error() string {
	return fmt.Sprintf("SSTable %d is corrupt at offset %d: %s", e.Num, e.Offset, e.Reason)
}

// checksumSeed makes checksums depend on the table and the offset, so that a misplaced block or
// section, or a stale one from an older file, fails verification.
func checksumSeed(uid, offset uint64) uint64 { return uid ^ offset*0x9e3779b97f4a7c15 }

// checksum returns the checksum of p when stored at offset in table uid.
func checksum(p []byte, uid, offset uint64) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(checksumSeed(uid, offset))
	d.Write(p) // never fails
	return d.Sum64()
}

// section is the location and checksum of a part of the file.
type section struct{ offset, length, sum uint64 }

func (s section) end() uint64 { return s.offset + s.length }

// footer is the last footerBytes of a table. The sections are contiguous, in field order, and end
// at the footer. Zero padding before the filter aligns it to a cache line.
//
// Numbers in the footer are little endian. Its offsets are:
//
//	  0  UID u64 | Num u64
//	 16  filter, index and properties, each as: offset u64 | length u64 | sum u64
//	 88  formatVersion u32 | probes u32 | fileBytes u64 | seq u64
//	112  checksum u64 of the preceding bytes | footerMagic
type footer struct {
	id                        ID
	filter, index, properties section
	probes                    uint32 // bits per key that the filter sets and tests; 0 = no filter
	fileBytes                 uint64
	seq                       Seq // of all entries of an ingested table; otherwise 0
}

func appendFooter(p []byte, f footer) []byte {
	le := binary.LittleEndian
	start := len(p)
	p = le.AppendUint64(p, f.id.UID)
	p = le.AppendUint64(p, f.id.Num)
	for _, s := range [...]section{f.filter, f.index, f.properties} {
		p = le.AppendUint64(p, s.offset)
		p = le.AppendUint64(p, s.length)
		p = le.AppendUint64(p, s.sum)
	}
	p = le.AppendUint32(p, formatVersion)
	p = le.AppendUint32(p, f.probes)
	p = le.AppendUint64(p, f.fileBytes)
	p = le.AppendUint64(p, uint64(f.seq))
	p = le.AppendUint64(p, xxhash.Sum64(p[start:]))
	return append(p, footerMagic...)
}

// decodeFooter parses the last bytes of a file of size bytes. The reason is empty on success.
func decodeFooter(p []byte, size uint64) (f footer, reason string) {
	le := binary.LittleEndian
	if len(p) != footerBytes || string(p[120:]) != footerMagic {
		return f, "not an SSTable: no magic number in the footer"
	}
	if le.Uint64(p[112:]) != xxhash.Sum64(p[:112]) {
		return f, "footer checksum mismatch"
	}
	if v := le.Uint32(p[88:]); v != formatVersion {
		return f, fmt.Sprintf("unsupported format version %d; this build reads version %d",
			v, formatVersion)
	}

	f.id = ID{UID: le.Uint64(p), Num: le.Uint64(p[8:])}
	for i, s := range [...]*section{&f.filter, &f.index, &f.properties} {
		q := p[16+24*i:]
		*s = section{le.Uint64(q), le.Uint64(q[8:]), le.Uint64(q[16:])}
		if s.length > size || s.offset > size-s.length {
			return f, "footer refers to a section outside the file"
		}
	}

	f.probes = le.Uint32(p[92:])
	f.fileBytes = le.Uint64(p[96:])
	f.seq = Seq(le.Uint64(p[104:]))
	switch {
	case f.fileBytes != size:
		return f, fmt.Sprintf("file has %d bytes, but its footer records %d", size, f.fileBytes)
	case f.seq > SeqMax:
		return f, "invalid sequence number in footer"
	case f.filter.offset%lineBytes != 0, f.filter.length%lineBytes != 0,
		(f.filter.length == 0) != (f.probes == 0), f.probes > maxProbes:
		return f, "invalid filter parameters in footer"
	case f.index.offset != f.filter.end(), f.properties.offset != f.index.end(),
		f.properties.end() != size-footerBytes:
		return f, "sections are not contiguous"
	case f.properties.length > maxPropertiesBytes:
		return f, "properties are too long"
	case max(f.filter.length, f.index.length) > math.MaxInt:
		return f, "filter or index is too long for a 32-bit platform"
	}

	return f, ""
}

// readFull reads len(p) bytes at off. It reports a premature EOF as corruption.
func readFull(f io.ReaderAt, p []byte, num uint64, off int64) error {
	n, err := f.ReadAt(p, off)
	if n == len(p) {
		return nil
	}
	if err == nil || errors.Is(err, io.EOF) {
		return &CorruptError{num, off, fmt.Sprintf("file ends after %d of %d bytes", n, len(p))}
	}
	return fmt.Errorf("SSTable %d: read %d bytes at offset %d: %w", num, len(p), off, err)
}

// uvarint decodes a minimal unsigned varint and returns its length, 0 if there is none.
func uvarint(p []byte) (uint64, int) {
	if len(p) > 0 && p[0] < 0x80 {
		return uint64(p[0]), 1
	}
	v, n := binary.Uvarint(p)
	if n <= 1 || p[n-1] == 0 { // truncated, over 64 bits, or padded
		return 0, 0
	}
	return v, n
}

// uvarintLen returns the number of bytes of v as a uvarint.
func uvarintLen(v uint64) int {
	n := 1
	for ; v >= 0x80; v >>= 7 {
		n++
	}
	return n
}
