package walfile

import (
	"encoding/binary"
	"fmt"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/sstable"
	"kvd/wal"
)

// OpenBatch checks the header of a WAL record. It returns an iterator over the writes, their first
// sequence number and their count.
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

// CheckBatch decodes a WAL record and returns its last sequence number. If the argument follows is
// true, the first sequence number of the record must be last+1.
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

// TruncatedError returns the corruption error for a WAL that ends before closed, its end position
// at the last clean close.
func TruncatedError(dir string, r wal.Result, closed wal.Pos) error {
	return datadir.CorruptAt(datadir.LogName(dir, r.Segment), r.Offset, fmt.Sprintf(
		"the WAL ends at position %d, but ended at %d when the database was closed", r.End, closed))
}
