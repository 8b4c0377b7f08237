package sstable

import (
	"bytes"
	"encoding/binary"
)

// This file validates the payload of a data block, and builds its search table, which has one word
// for each entry. The package comment has the format of the payload. See block.go for the search
// table, and for the terms head, suffix and sequence code.

// searchTableBytes returns the size of the search table for the payload data.
func searchTableBytes(data []byte) int {
	if len(data) < blockHeaderBytes {
		return 0
	}
	// An entry and its offset take at least four bytes. decodeBlock rejects a larger count.
	n := int(min(uint(binary.LittleEndian.Uint32(data)), uint(len(data)/4)))
	return 8 * (n + 1)
}

// decodeBlock initializes b from the payload data, which it retains, and fills table, which must
// have searchTableBytes(data) bytes. On failure it returns a non-empty reason and b is unusable.
func decodeBlock(b *block, data, table []byte) (reason string) {
	var ends entryEnds
	if reason := b.decodeHeader(data, &ends); reason != "" {
		return reason
	}
	if len(table) != 8*(ends.count+1) {
		return "block has more entries than bytes"
	}
	return b.decodeEntries(&ends, 0, ends.count, table)
}

// oneEntryTableBytes is the size of the search table of a block with one entry.
const oneEntryTableBytes = 16

// decodeEntryFor is like decodeBlock for a block that serves only one lookup, for which a whole
// search table would be wasted. b gets a single entry: the first one at or after target, or else
// the last. A search of b for target thus has the same outcome as one of the whole block.
//
// stamp is the sequence number that the Reader adds to those in the block. It is 0 unless the table
// was ingested; see stamp.go.
func decodeEntryFor(b *block, data, table []byte, target Key, stamp Seq) (reason string) {
	var ends entryEnds
	if reason := b.decodeHeader(data, &ends); reason != "" {
		return reason
	}

	// A target without the common prefix is before or after all entries, so any one will do.
	rest, hasPrefix := bytes.CutPrefix(target.User, b.commonPrefix())
	lo, hi := 0, ends.count-1
	for hasPrefix && lo < hi {
		mid := int(uint(lo+hi) >> 1)
		if reason := b.decodeEntries(&ends, mid, mid+1, table); reason != "" {
			return reason
		}

		suffix, trailer, _ := b.entry(0)
		order := bytes.Compare(suffix, rest)
		isNewerVersion := order == 0 && trailer+uint64(stamp)<<8 > target.Trailer
		if order < 0 || isNewerVersion {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	return b.decodeEntries(&ends, lo, lo+1, table)
}

// entryEnds is the array of end offsets in a payload. Its elements have not been verified.
type entryEnds struct {
	stored     []byte
	count      int
	isWide     bool // see offsetsWide
	firstStart int  // the offset of entry 0, which follows the array
}

// end returns the offset at which entry i ends.
func (e *entryEnds) end(i int) int {
	if e.isWide {
		return int(binary.LittleEndian.Uint32(e.stored[4*i:]))
	}
	return int(binary.LittleEndian.Uint16(e.stored[2*i:]))
}

// decodeHeader initializes ends and all of b but its search table.
func (b *block) decodeHeader(data []byte, ends *entryEnds) (reason string) {
	le := binary.LittleEndian
	if len(data) < blockHeaderBytes {
		return "block is shorter than its header"
	}

	width := 2
	flags := byte(0)
	if len(data) > 0xffff {
		width = 4
		flags = offsetsWide
	}
	if data[6] != flags || data[7] != 0 {
		return "unknown flags in block header"
	}

	count := int(le.Uint32(data))
	prefix := int(le.Uint16(data[4:]))
	endsStart := blockHeaderBytes + prefix
	if count <= 0 || count > len(data)/width || endsStart+width*count > len(data) {
		return "block is shorter than its entries"
	}
	firstStart := endsStart + width*count
	*ends = entryEnds{data[endsStart:firstStart], count, width == 4, firstStart}
	if ends.end(count-1) != len(data) {
		return "last entry does not end with the block"
	}

	b.data = data
	b.prefix = uint32(prefix)
	copy(b.lead[:], data[blockHeaderBytes:endsStart])
	b.base = le.Uint64(data[8:])
	if b.base > uint64(SeqMax) {
		return "invalid sequence number in block header"
	}
	return ""
}

// decodeEntries verifies the entries [from, to) of the payload, and makes them the entries of b.
// table must have one word more than that.
func (b *block) decodeEntries(ends *entryEnds, from, to int, table []byte) (reason string) {
	start := ends.firstStart
	if from > 0 {
		start = ends.end(from - 1)
	}
	if start < ends.firstStart {
		return "block offsets out of order"
	}

	// checkCommonEntry does not check that the sequence number and the key length stay within their
	// limits once the base and the prefix are added. That can fail only in a block near those
	// limits.
	isNearLimits := b.base > uint64(SeqMax)-maxCommonCode || b.prefix > MaxKeyBytes-maxCommonSuffix
	b.searchTable = table
	for i := from; i < to; i++ {
		end := ends.end(i)
		if end <= start || end > len(b.data) {
			return "block offsets out of order"
		}
		entry := b.data[start:end]
		head, ok := checkCommonEntry(entry)
		if !ok || isNearLimits {
			head, ok = b.checkEntry(entry)
		}
		if !ok {
			return "malformed entry in block"
		}

		binary.LittleEndian.PutUint64(table, head<<32|uint64(start))
		table = table[8:]
		start = end
	}
	binary.LittleEndian.PutUint64(table, uint64(start))
	return ""
}

// The largest suffix length that takes one byte, and the largest sequence code that takes four.
const maxCommonSuffix, maxCommonCode = 1<<7 - 1, 1<<28 - 1

// checkCommonEntry is a fast path for the usual entry. It is like checkEntry for a put or a
// tombstone whose suffix and sequence code are within the limits above, and returns false for any
// other entry. Its branches do not depend on the lengths, which vary unpredictably from one entry
// to the next.
func checkCommonEntry(e []byte) (head uint64, ok bool) {
	const headBytes = 4
	if len(e) < 1+4+headBytes {
		return 0, false
	}

	word := binary.LittleEndian.Uint64(e)
	length := int(e[0])
	code, width := shortUvarint(word >> 8)
	isMinimal := (code|1)>>(7*uint(width-1)&63) != 0 // the varint does not end with a padding byte
	if width > 4 || !isMinimal || length > maxCommonSuffix || 1+width+length > len(e) {
		return 0, false
	}

	// The head of a suffix that is shorter than headBytes is padded with zeros.
	beyondSuffix := uint64(0xffffffff) >> (8 * uint(min(length, headBytes)))
	head = uint64(binary.BigEndian.Uint32(e[1+width:])) &^ beyondSuffix
	return head, Kind(code&7) <= KindPut
}

// checkEntry verifies one entry and returns the head of its suffix.
func (b *block) checkEntry(e []byte) (h uint64, ok bool) {
	length, i := uvarint(e)
	if i == 0 {
		return 0, false
	}
	code, j := uvarint(e[i:])
	if j == 0 || code>>3 > uint64(SeqMax)-b.base {
		return 0, false
	}
	e = e[i+j:]
	if length > uint64(len(e)) || length+uint64(b.prefix) > MaxKeyBytes {
		return 0, false
	}
	return shortHead(e[:length]), isValidEntry(Kind(code&7), e[length:])
}
