package lsm

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"kvd/lsm/vfs"
)

// scannedDB has four times as much data as its block cache, and counts the reads of its SSTables.
type scannedDB struct {
	*DB
	reads, readBytes, largestRead atomic.Int64
}

const scannedPairs, scannedPairBytes = 16_000, 1000

func scannedKey(i int) []byte { return fmt.Appendf(nil, "%08d", i) }

func openScannedDB(t *testing.T) *scannedDB {
	s := new(scannedDB)
	fs := vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
		if op.Kind == vfs.OpReadAt && strings.HasSuffix(op.Name, ".sst") {
			s.reads.Add(1)
			s.readBytes.Add(op.Len)
			s.largestRead.Store(max(s.largestRead.Load(), op.Len))
		}
		return nil
	})
	s.DB = mustOpen(t, "d", Options{FS: fs, CacheBytes: 4 << 20, Compression: NoCompression, ScrubPeriod: -1})
	t.Cleanup(func() { mustClose(t, s.DB) })
	for i := range scannedPairs {
		check(t, s.Put(scannedKey(i), make([]byte, scannedPairBytes), NoSync))
	}
	check(t, s.Compact(t.Context(), nil, nil))
	return s
}

// scan reads the pairs [from, to), and returns the open iterator. The counters are those of that scan.
func (s *scannedDB) scan(t *testing.T, from, to int, isReverse bool) *Iter {
	s.reads.Store(0)
	s.readBytes.Store(0)
	s.largestRead.Store(0)
	it := s.NewIter(IterOptions{Lower: scannedKey(from), Upper: scannedKey(to)})
	start, step, n := it.First, it.Next, 0
	if isReverse {
		start, step = it.Last, it.Prev
	}
	for ok := start(); ok; ok = step() {
		n++
	}
	if n != to-from {
		t.Errorf("the scan has %d of %d pairs: %v", n, to-from, it.Err())
	}
	return it
}

func TestScanReadsAheadWithinItsBounds(t *testing.T) {
	s := openScannedDB(t)
	for from, isReverse := range map[int]bool{1000: false, 4000: true} {
		check(t, s.scan(t, from, from+2000, isReverse).Close())
		if n, bytes := s.reads.Load(), s.readBytes.Load(); n > 50 || bytes > 2050*scannedPairBytes {
			t.Errorf("reverse %v: 2 MB took %d reads of %d bytes", isReverse, n, bytes)
		}
	}
}

func TestOnlyARepeatedScanFillsTheCache(t *testing.T) {
	s := openScannedDB(t)
	getHotKeys := func() (misses int64) {
		s.reads.Store(0)
		for i := range 100 {
			_, err := s.Get(scannedKey(i * scannedPairs / 100))
			check(t, err)
		}
		return s.reads.Load()
	}
	getHotKeys()
	getHotKeys()
	check(t, s.scan(t, 0, scannedPairs, false).Close())
	if n := getHotKeys(); n > 5 {
		t.Errorf("a full scan has evicted %d of 100 hot keys", n)
	}
	var total int64
	for range 10 {
		check(t, s.scan(t, 8000, 9000, false).Close())
		total += s.readBytes.Load()
	}
	if n := s.reads.Load(); n > 0 || total > 5*1000*scannedPairBytes {
		t.Errorf("ten scans of 1 MB have read %d bytes, and the last took %d reads", total, n)
	}
}

func TestOpenIteratorsShareALimitOnReadahead(t *testing.T) {
	s := openScannedDB(t)
	var open []*Iter
	for i := range 20 {
		open = append(open, s.scan(t, 300*i, 300*(i+1), false))
	}
	crowded := s.largestRead.Load()
	for _, it := range open {
		check(t, it.Close())
	}
	check(t, s.scan(t, 10_000, 11_000, false).Close())
	if alone := s.largestRead.Load(); crowded > 8<<10 || alone < 64<<10 {
		t.Errorf("a scan reads %d bytes at once beside 19 others, and %d alone", crowded, alone)
	}
}
