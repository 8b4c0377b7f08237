package sstable

import "encoding/binary"

// Compression takes more than half of the CPU time of a compaction. A value that fills a block is
// compressed to the same bytes every time, so its block is copied instead.

// Table returns the TableIter of the current input, or nil if it has none.
func (m *Merge) Table() *TableIter { return m.children[m.tree[0]].Table }

// IsCopyable reports whether the entry has a compressed block of its own that Writer.Copy can
// reuse. A cached block is not copyable, because the cache holds only decompressed blocks. Nor is a
// block of an ingested table, because it lacks the sequence number of its entry; see stamp.go.
func (it *TableIter) IsCopyable() bool {
	if it.block != &it.scratch.block || it.block.entries() != 1 || it.r.stamp.seq != 0 {
		return false
	}
	// The Writer has other rules for the blocks of very large values and of long keys.
	if len(it.value) >= largeBlockBytes || len(it.key) > longPrefixBytes {
		return false
	}
	return blockType(it.storedBlock(it.blockNumber)) != blockRaw
}

func blockType(stored []byte) byte { return stored[len(stored)-trailerBytes] }

// Copy adds the iterator's entry, like Add. If possible, the entry is not compressed again.
func (w *Writer) Copy(it *TableIter) error {
	// An entry of up to half a block is better off sharing one.
	fillsBlock := 2*len(it.value) > w.options.BlockBytes
	if w.options.Compress && fillsBlock && it.IsCopyable() &&
		blockType(it.storedBlock(it.blockNumber)) == w.compressor.kind {
		w.source = it
	}
	err := w.Add(it.Key(), it.value)
	w.source = nil
	return err
}

// copyBlock appends the block of w.source to w.out, and returns its stored size. The iterator has
// verified the block. The checksum changes, because it covers the table and the offset.
func (w *Writer) copyBlock() int {
	stored := w.source.storedBlock(w.source.blockNumber)
	covered := stored[:len(stored)-4]
	w.props.BlockBytes += uint64(unpackedBytes(stored))
	w.out = append(w.out, covered...)
	sum := checksum(covered, w.options.UID, w.offset)
	w.out = binary.LittleEndian.AppendUint32(w.out, uint32(sum))
	return len(stored)
}
