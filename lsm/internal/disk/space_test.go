package disk

import (
	"log/slog"
	"testing"

	"kvd/lsm/vfs"
)

// volume is a file system of 50 MB with the given usage.
type volume struct {
	*vfs.Mem
	used int64
}

func (v *volume) Usage(string) (used, capacity int64, err error) { return v.used, 50e6, nil }

// The inputs of a compaction were deleted in the middle of a measurement, and a write was rejected.
func TestDeletionDuringAMeasurementDoesNotFillTheDisk(t *testing.T) {
	for _, deleted := range []int64{0, 11e6} {
		v := &volume{Mem: vfs.NewMem(), used: 47e6}
		observe := func(u *Usage) {
			v.used = 47e6 - deleted
			u.Tables = v.used
		}
		s := NewSpace(Config{MemtableBytes: 64 << 20}, v, "/db", slog.New(slog.DiscardHandler), observe)
		if state := s.Measure(); (state.Full == nil) != (deleted > 0) {
			t.Errorf("after %d bytes were deleted, %d are free: %v", deleted, state.Free, state.Full)
		}
	}
}
