package walfile

import (
	"encoding/binary"
	"fmt"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/sstable"
	"kvd/wal"
)

// OpenBatch checks the header of a log record. The record is read, never kept.
func OpenBatch(record []byte) (ops kv.Writes, base sstable.Seq, count uint32, err error) {
	if len(record) < kv.BatchHeaderBytes {
		return ops, 0, 0, fmt.Errorf("batch of %d bytes is shorter than its header", len(record))
	}
	base = sstable.Seq(binary.LittleEndian.Uint64(record))
	count = binary.LittleEndian.Uint32(record[8:])
	if count == 0 || base == 0 || base > sstable.SeqMax-sstable.Seq(count) {
		return ops, 0, 0, fmt.Errorf("invalid batch header: %d writes at sequence number %d",
			count, base)
	}
	return kv.WritesOf(record), base, count, nil
}

// CheckBatch decodes a record of the log, which continues after sequence number last if follows is
// set, and returns the last sequence number in it.
func CheckBatch(rec []byte, last sstable.Seq, follows bool) (sstable.Seq, error) {
	ops, base, count, err := OpenBatch(rec)
	if err == nil && follows && base != last+1 {
		err = fmt.Errorf("batch at sequence number %d does not directly follow %d", base, last)
	}
	n := uint32(0)
	for err == nil && ops.Next() {
		n++
	}
	if err == nil {
		err = ops.Err
	}
	if err == nil && n != count {
		err = fmt.Errorf("batch has %d writes, but its header records %d", n, count)
	}
	return base + sstable.Seq(count) - 1, err
}

// TruncatedError is the damage of a log that ends before the place where it was closed.
func TruncatedError(dir string, r wal.Result, closed wal.Pos) error {
	return datadir.CorruptAt(datadir.LogName(dir, r.Segment), r.Offset, fmt.Sprintf(
		"the WAL ends at position %d, but ended at %d when the database was closed", r.End, closed))
}
