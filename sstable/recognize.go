package sstable

import (
	"io"

	"github.com/golang/snappy"
)

// Recognize reports whether a [Writer] has written the first size bytes of f, even if it did not
// finish. The checksums of an unfinished table cannot be verified, because their seed is in the
// footer. Such a table is recognized by the structure of its first block, which must be complete.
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
	return false, nil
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
