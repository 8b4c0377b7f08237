package lsm

import (
	"math"
	"testing"
	"time"

	"kvd/lsm/vfs"
)

// A throttled ingestion is delayed in proportion to its size. All writers queue behind that delay.
func TestSmallIngestionIsThrottledByItsSize(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", Options{FS: disk})
	defer mustClose(t, db)
	paths := writesBetween(0, 1, "value").build(t, disk)

	// Set a delay of 10 ns per byte, and keep the pacer from recomputing it. The queue ends in the future, so that its
	// growth does not depend on the clock.
	const nanosPerByte, queueEnd = 10, int64(time.Hour)
	db.pace.lastUpdate.Store(queueEnd)
	db.pace.nextSlot.Store(queueEnd)
	db.pace.nanosPerByte.Store(math.Float64bits(nanosPerByte))
	done := make(chan error, 1)
	go func() { done <- db.Ingest(t.Context(), paths, IngestOptions{}) }()
	for db.pace.nextSlot.Load() == queueEnd && len(done) == 0 {
		time.Sleep(time.Millisecond)
	}
	charged := (db.pace.nextSlot.Load() - queueEnd) / nanosPerByte
	db.pace.nanosPerByte.Store(0) // ends the delay
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	if charged <= 0 || charged > 16<<10 {
		t.Errorf("an ingestion of one pair was delayed like a write of %d bytes", charged)
	}
}
