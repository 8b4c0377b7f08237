package sstable

import (
	"bytes"
	"encoding/binary"

	"github.com/golang/snappy"
)

// This file finds the data blocks of a table whose index is corrupt, for a [Salvager]. The package
// comment has the format of a block.
//
// Data blocks are contiguous, and each encodes its own length. The last end offset of a raw payload
// is its length, and a snappy stream ends when it has produced its declared size. A table can
// therefore be scanned without its index. After a corrupt range, the next block is found by trying
// every offset. A false match would have to pass a 32-bit checksum seeded with its offset, decode
// correctly, and continue the key order.

// The work of scanning is limited to scanBytes plus scanFactor times the file size, because a
// crafted value can contain thousands of overlapping candidates for long blocks. When the limit is
// reached, the rest of the table is reported as lost.
const (
	scanBytes  = 64 << 20
	scanFactor = 8
)

// nextScanned finds the next block at or after s.at.
func (s *Salvager) nextScanned() bool {
	end := s.size
	if s.dataEnd > 0 {
		end = min(end, s.dataEnd)
	}

	start := s.at
	for off := start; off+blockHeaderBytes/2+trailerBytes < end; off++ {
		if s.entries > 0 && s.found >= s.entries {
			return false // all entries have been found
		}

		n, ok := s.tryBlock(off, end)
		if s.err != nil {
			return false
		}

		if ok {
			if off > start {
				s.startGap(start, off-start, "no valid block")
			}
			s.at = off + n
			return true
		}

		if s.scanWork > scanBytes+scanFactor*s.size {
			break
		}
	}

	if !s.complete(start, end) {
		s.startGap(start, max(end-start, 0), "no valid block up to the end of the data")
	}
	return false
}

// complete reports whether no data is missing after start, the end of the last valid block.
func (s *Salvager) complete(start, end int64) bool {
	// s.entries is the number of entries that the table should have, and s.found counts those
	// recovered. A gap is a range that could not be read.
	//
	// The number of entries decides, if it is known. After an earlier gap, however, missing entries
	// may have been lost there.
	if s.entries > 0 {
		if s.found >= s.entries {
			return true
		}
		if s.gaps == 0 && s.gap == nil {
			return false
		}
	}

	// Otherwise only the padding that aligns the filter to lineBytes may remain.
	if s.dataEnd == 0 || s.dataEnd > s.size || end-start >= lineBytes {
		return false
	}
	p, err := s.view(start, int(end-start))
	return err == nil && len(bytes.Trim(p, "\x00")) == 0
}

// tryBlock reports whether there is a valid block at off, and if so makes it the current block.
func (s *Salvager) tryBlock(off, end int64) (n int64, ok bool) {
	lengths := [...]func(off, end int64) int64{s.rawLength, s.snappyLength, s.zstdLength}
	for _, length := range lengths {
		n = length(off, end)
		if s.err != nil {
			return 0, false
		}
		if n == 0 || off+n > end {
			continue
		}
		if s.open(off, n) == "" { // no reason to reject the block
			return n, true
		}
		s.scanWork += n
	}
	return 0, false
}

// peek is like view, but does not move the main window, which the scan needs again for the next
// candidate offset.
func (s *Salvager) peek(off int64, n int) ([]byte, error) {
	if s.holds(off, n) {
		return s.view(off, n)
	}
	if !s.lookahead.holds(off, n) {
		s.scanWork += lookaheadBytes
	}
	return s.lookahead.view(off, n)
}

// rawLength returns the stored length of the raw block at off, 0 if there can be none.
func (s *Salvager) rawLength(off, end int64) int64 {
	if end-off < blockHeaderBytes+trailerBytes {
		return 0
	}

	p, err := s.view(off, blockHeaderBytes)
	if err != nil {
		s.err = err
		return 0
	}

	last, width := lastEndAt(p)
	if last == 0 || last+int64(width) > end-off {
		return 0
	}
	if p, err = s.peek(off+last, width); err != nil {
		s.err = err
		return 0
	}

	n := int64(binary.LittleEndian.Uint16(p))
	if width == 4 {
		n = int64(binary.LittleEndian.Uint32(p))
	}
	if n <= last || n > maxBlockBytes {
		return 0
	}
	return n + trailerBytes
}

// lastEndAt returns the position and width of the last end offset in a payload, or zeros if p is
// not a plausible block header.
func lastEndAt(p []byte) (at int64, width int) {
	le := binary.LittleEndian
	n := int64(le.Uint32(p))
	prefix := int64(le.Uint16(p[4:]))
	flags := p[6]
	// An entry takes at least four bytes. Byte 7 is always zero, and byte 15 is the top byte of a
	// sequence number, which has only 56 bits.
	if n == 0 || n > maxBlockBytes/4 || flags > offsetsWide || p[7] != 0 || p[15] != 0 {
		return 0, 0
	}
	width = 2
	if flags != 0 {
		width = 4
	}
	return blockHeaderBytes + prefix + int64(width)*(n-1), width
}

// zstdLength returns the stored length of the zstd block at off, 0 if there can be none.
func (s *Salvager) zstdLength(off, end int64) int64 {
	const maxHead = 2*binary.MaxVarintLen32 + int64(len(zstdMagic))
	p, err := s.view(off, int(min(maxHead, end-off)))
	if err != nil {
		s.err = err
		return 0
	}
	header, body := parseZstdHeader(p)
	if header == 0 || !bytes.HasPrefix(p[header:], []byte(zstdMagic)) {
		return 0
	}
	return int64(header + body + trailerBytes)
}

// snappyLength returns the stored length of the Snappy block at off, 0 if there can be none.
// It walks the elements of the stream, which are described in snappy's format_description.txt.
func (s *Salvager) snappyLength(off, end int64) int64 {
	const maxHead = 10 + 5 + 8 // stream header, first element header, and start of the payload
	p, err := s.view(off, int(min(maxHead, end-off)))
	if err != nil {
		s.err = err
		return 0
	}

	size, used := uvarint(p)
	if used == 0 || size < blockHeaderBytes || size > maxBlockBytes || used == len(p) ||
		p[used]&3 != 0 {
		return 0 // a stream must start with a literal
	}

	// A first literal of 8 bytes or more shows the start of the block header: the top byte of the
	// number of entries, the flags, and the zero byte.
	if literal, lead := snappyLiteral(p[used:]); literal >= 8 {
		q := p[used+lead:]
		if len(q) < 8 || q[3] != 0 || q[6] > offsetsWide || q[7] != 0 {
			return 0 // not a plausible block header
		}
	}

	// at counts the stored bytes of the elements so far, and made the bytes that they decode to.
	// The header of an element has up to 5 bytes.
	limit := min(end-off, int64(snappy.MaxEncodedLen(int(size)))+trailerBytes)
	at := int64(used)
	made := int64(0)
	for made < int64(size) {
		if at+5+trailerBytes > limit && at+trailerBytes >= limit {
			return 0
		}

		s.scanWork++
		p, err := s.peek(off+at, int(min(5, limit-at)))
		if err != nil {
			s.err = err
			return 0
		}

		stored, produced, back := snappyElement(p)
		if stored == 0 || back > made || produced > int64(size)-made {
			return 0
		}

		at += stored
		made += produced
		if at+trailerBytes > limit {
			return 0
		}
	}

	return at + trailerBytes
}

// snappyLiteral returns the length of the literal whose element starts p, and where it starts.
func snappyLiteral(p []byte) (length int64, lead int) {
	n := int(p[0] >> 2)
	if n < 60 {
		return int64(n) + 1, 1
	}
	extra := n - 59
	if len(p) < 1+extra {
		return 0, 0
	}
	for i := extra; i > 0; i-- {
		length = length<<8 | int64(p[i])
	}
	return length + 1, 1 + extra
}

// snappyElement parses the element at the start of p. It returns the encoded length, the decoded
// length, and the copy distance, which is 0 for a literal. stored is 0 if the element is invalid.
func snappyElement(p []byte) (stored, made, back int64) {
	le := binary.LittleEndian
	switch p[0] & 3 {
	case 0: // a literal
		n, lead := snappyLiteral(p)
		if lead == 0 {
			return 0, 0, 0
		}
		return int64(lead) + n, n, 0

	case 1: // a copy with an 11-bit distance
		if len(p) < 2 {
			return 0, 0, 0
		}
		stored = 2
		made = 4 + int64(p[0]>>2&7)
		back = int64(p[0]>>5)<<8 | int64(p[1])

	case 2: // a copy with a 16-bit distance
		if len(p) < 3 {
			return 0, 0, 0
		}
		stored = 3
		made = 1 + int64(p[0]>>2)
		back = int64(le.Uint16(p[1:]))

	default: // a copy with a 32-bit distance
		if len(p) < 5 {
			return 0, 0, 0
		}
		stored = 5
		made = 1 + int64(p[0]>>2)
		back = int64(le.Uint32(p[1:]))
	}

	if back == 0 {
		return 0, 0, 0
	}
	return stored, made, back
}
