package txn

import (
	"errors"
	"testing"

	"kvd/sstable"
)

// Seeks count toward the limit, and one that is refused reads nothing.
func TestSeeksAreLimited(t *testing.T) {
	reads := &ReadSet{size: MaxReadBytes - 10*(2*entryBytes+2)}
	it, seeks := NewTracker(sstable.NewMerge(), reads, Range{Upper: []byte("z")}), 0
	for it.SeekGE([]byte("a")); it.Err() == nil && seeks < 100; it.SeekGE([]byte("a")) {
		seeks++
	}
	if err := it.Err(); !errors.Is(err, ErrTooLarge) || seeks != 10 || it.Close() != nil || len(reads.Ranges) != 10 {
		t.Errorf("%d seeks added %d ranges: %v", seeks, len(reads.Ranges), err)
	}
	if err := reads.AddKey([]byte("k")); !errors.Is(err, ErrTooLarge) || len(reads.Keys) != 0 {
		t.Errorf("AddKey = %v", err)
	}
}
