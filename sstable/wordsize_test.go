package sstable

import (
	"encoding/binary"
	"math"
	"testing"
)

// These tests use numbers that overflow a 32-bit int. They matter most with GOARCH=386.

func TestBlockWithHugeEntryCountIsRejected(t *testing.T) {
	for _, count := range []uint32{1<<31 - 1, 1 << 31, 1<<31 + 1, 3 << 30, 1<<32 - 2, 1<<32 - 1} {
		data := encodeBlock(goldenEntries)
		binary.LittleEndian.PutUint32(data, count)
		size := searchTableBytes(data)
		if size <= 0 || size > 2*len(data)+8 {
			t.Fatalf("count %d: search table of %d bytes for a block of %d", count, size, len(data))
		}
		if decodeBlock(new(block), data, make([]byte, size)) == "" {
			t.Errorf("count %d: the block was accepted", count)
		}
	}
}

func TestFooterSectionMustFitAnInt(t *testing.T) {
	for _, c := range []struct{ filter, index uint64 }{{64, 64}, {1 << 31, 64}, {64, 1 << 31}, {64, 1<<32 + 64}} {
		f := footer{probes: 6, filter: section{offset: 5 << 30, length: c.filter}}
		f.index = section{offset: f.filter.end(), length: c.index}
		f.properties = section{offset: f.index.end(), length: 64}
		f.fileBytes = f.properties.end() + footerBytes
		_, reason := decodeFooter(appendFooter(nil, f), f.fileBytes)
		if fits := max(c.filter, c.index) <= math.MaxInt; fits != (reason == "") {
			t.Errorf("filter of %d bytes, index of %d: reason %q", c.filter, c.index, reason)
		}
	}
}

func TestFilterShapeDoesNotDependOnWordSize(t *testing.T) {
	if lines, _ := filterShape(1<<28, 16); lines != 1<<23 {
		t.Errorf("%d lines, want %d", lines, 1<<23)
	}
}
