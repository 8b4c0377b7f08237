package sstable

import (
	"io"

	"github.com/golang/snappy"
)

// minCutBytes is the size from which a file may be recognized by a block header alone. That is weak
// evidence in a short file, which almost any block would exceed, and which takes little space.
const minCutBytes = 4 << 10

// Recognize reports whether a [Writer] has written the first size bytes of f, even if it did not
// finish. The checksums of an unfinished table cannot be verified, because their seed is in the
// footer. Such a table is recognized by the structure of its first block. If the file ends
// within that block, as it may with a large value, the header of the block must suffice.
func Recognize(f io.ReaderAt, size int64) (bool, error) {
	w := window{f: f, size: size, step: windowBytes}
	s := &Salvager{window: w, lookahead: w}

	if size >= footerBytes {
		end, err := s.view(size-int64(len(footerMagic)), len(footerMagic))
		if err != nil || string(end) == footerMagic {
			return err == nil, err
		}
	}
	if size < blockHeaderBytes+trailerBytes {
		return false, nil
	}

	lengths := [...]func(off, end int64) int64{s.rawLength, s.snappyLength, s.zstdLength}
	for blockType, length := range lengths {
		n := length(0, size)
		if s.err != nil {
			return false, s.err
		}
		if n == 0 || n > size {
			isCut := n > size || (byte(blockType) == blockSnappy && s.endsInSnappyBlock(size))
			if isCut && size >= minCutBytes {
				return true, nil
			}
			continue
		}

		block, err := s.view(0, int(n))
		if err != nil {
			return false, err
		}
		if isBlock(block, byte(blockType)) {
			return true, nil
		}
	}
	return false, s.err
}

// endsInSnappyBlock reports whether a file without a complete Snappy block at its start begins with
// a compressed block header, and is short enough to end within that block.
func (s *Salvager) endsInSnappyBlock(size int64) bool {
	const maxHead = 10 + 6*blockHeaderBytes // an element takes up to 6 bytes per byte of output
	p, err := s.view(0, int(min(maxHead, size)))
	if err != nil {
		s.err = err
		return false
	}
	decoded, used := uvarint(p)
	if used == 0 || decoded > maxBlockBytes ||
		size >= int64(snappy.MaxEncodedLen(int(decoded)))+trailerBytes {
		return false
	}

	var header []byte
	for p = p[used:]; len(header) < blockHeaderBytes; {
		if len(p) == 0 {
			return false
		}
		stored, produced, back := snappyElement(p)
		if stored == 0 || back > int64(len(header)) {
			return false
		}
		for i := range min(produced, int64(blockHeaderBytes-len(header))) {
			if back > 0 {
				header = append(header, header[int64(len(header))-back])
			} else if at := stored - produced + i; at >= 0 && at < int64(len(p)) { // a literal
				header = append(header, p[at])
			} else {
				return false
			}
		}
		p = p[min(stored, int64(len(p))):]
	}
	last, _ := lastEndAt(header)
	return last > 0 && last < int64(decoded)
}

// isBlock checks the trailer of a block whose length is plausible. Other engines use Snappy too, so
// such a block must also decode to a plausible header.
func isBlock(block []byte, blockType byte) bool {
	stored := block[:len(block)-trailerBytes]
	if block[len(stored)] != blockType {
		return false
	}
	if blockType != blockSnappy {
		return true
	}

	payload, err := snappy.Decode(nil, stored)
	if err != nil {
		return false
	}
	last, _ := lastEndAt(payload)
	return last > 0 && last < int64(len(payload))
}
