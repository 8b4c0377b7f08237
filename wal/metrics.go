package wal

import "math/bits"

// groupBuckets is the number of buckets of Metrics.Groups.
const groupBuckets = 16

// Metrics is a snapshot of a writer's counters, all since NewWriter.
type Metrics struct {
	Records uint64 // appended
	Frames  uint64 // written, the END frame included
	Bytes   uint64 // written as frames, padding included
	Padding uint64 // zero bytes written ahead of the frames
	Syncs   uint64 // of segment files

	// Groups is a histogram of the records made durable per sync. Bucket i counts syncs of
	// [2^(i-1), 2^i) records. Bucket 0 counts empty syncs, and the last bucket has no upper bound.
	Groups [groupBuckets]uint64
}

func (m *Metrics) countGroup(records uint64) {
	m.Groups[min(bits.Len64(records), groupBuckets-1)]++
}

// Metrics returns a snapshot of the counters. Safe for concurrent use.
func (w *Writer) Metrics() Metrics {
	w.mu.Lock()
	defer w.mu.Unlock()
	m := w.metrics
	m.Records = w.records
	return m
}
