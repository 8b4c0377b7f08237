package sstable

import (
	"encoding/binary"
	"slices"
)

// The engine can separate a large value from its key, and store it in a value file. The tree then
// holds an entry of KindReference in its place.

// AppendReference appends the stored value of a KindReference entry to dst. It is only the length
// of the separated value. The key and the sequence number of the entry identify that value, so it
// can move to another value file without a change to the reference.
func AppendReference(dst []byte, valueBytes int) []byte {
	return binary.AppendUvarint(dst, uint64(valueBytes))
}

// ReferencedBytes returns the length of the value to which a KindReference entry refers, or 0 if
// its stored value is malformed.
func ReferencedBytes(stored []byte) int {
	length, n := uvarint(stored)
	if n != len(stored) || length > maxEntryBytes {
		return 0
	}
	return int(length)
}

// Sample returns the key of the entry that is stored at the given offset, which must be below
// Properties.DataBytes. With random offsets, each entry is drawn in proportion to its size. Sample
// leaves the iterator unpositioned.
func (it *TableIter) Sample(offset uint64) (Key, error) {
	if !it.locateOffset(offset) {
		return Key{}, it.err
	}

	i := it.x.first + it.x.blockAt(offset)
	if !it.load(i, false) {
		return Key{}, it.err
	}

	// The block may be compressed, so scale the offset within it to a position in the payload.
	b := it.block
	start := it.offsetOf(i)
	position := (offset - start) * uint64(len(b.data)) / (it.offsetOf(i+1) - start)
	entry := 0
	for uint32(b.searchWord(entry+1)) <= uint32(position) {
		entry++
	}
	suffix, trailer, _ := b.entry(entry)
	return Key{User: slices.Concat(b.commonPrefix(), suffix), Trailer: trailer}, nil
}
