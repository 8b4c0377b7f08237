package sstable

import (
	"encoding/binary"
	"fmt"
	"iter"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// A large value has a block of its own, which is written in pieces, straight from the caller's
// memory. An ordinary entry is staged (copied into the blockWriter), encoded and compressed, each
// in a buffer of its own. For a large value, that would take three times its size in every flush
// and compaction. Only its key is staged, until the next key determines the block's index entry.
const (
	largeBlockBytes = 1 << 20
	// pieceBytes is the size of the pieces that snappy compresses independently anyway.
	pieceBytes = 64 << 10
)

// largeHead returns the part of a large block's payload that precedes its value. The format is that
// of blockWriter.append.
func (b *blockWriter) largeHead(valueBytes int) (head []byte) {
	le := binary.LittleEndian
	e := &b.entries[0]
	suffix := b.staged[b.prefix:]
	head = le.AppendUint32(head, 1) // the number of entries
	head = le.AppendUint16(head, uint16(b.prefix))
	head = append(head, offsetsWide, 0)
	head = le.AppendUint64(head, b.minSeq)
	head = append(head, b.staged[:b.prefix]...)
	head = le.AppendUint32(head, uint32(len(head)+4+b.overhead(e)+len(suffix)+valueBytes))
	head = binary.AppendUvarint(head, uint64(int(e.keyBytes)-b.prefix))
	head = binary.AppendUvarint(head, e.trailer&7) // only the kind, because seq equals the base
	return append(head, suffix...)
}

// writeLargeBlock writes a block with the staged key and the given value, and returns its stored
// size. If a write fails, it returns 0 and leaves the error in w.err.
func (w *Writer) writeLargeBlock(value []byte) int {
	head := w.block.largeHead(len(value))
	size := len(head) + len(value)
	w.props.BlockBytes += uint64(size)
	kind := blockRaw
	// stored yields the bytes of the block in pieces.
	stored := func(yield func([]byte) bool) {
		if yield(head) {
			slices.Chunk(value, pieceBytes)(yield)
		}
	}

	// The header depends on the compressed size, and the pieces are not kept. They are therefore
	// compressed twice: here to measure them, and again as they are written.
	if w.options.Compress {
		bodyBytes := 0
		for piece := range stored {
			bodyBytes += len(w.compressor.body(piece))
		}
		if w.compressor.isWorthwhile(size, bodyBytes) {
			stored = w.compress(stored, size, bodyBytes)
			kind = w.compressor.kind
		}
	}

	var sum xxhash.Digest
	sum.ResetWithSeed(checksumSeed(w.options.UID, w.offset))
	length := 0
	for piece := range stored {
		sum.Write(piece) // never fails
		length += len(piece)
		w.out = append(w.out, piece...)
		if len(w.out) >= writeChunkBytes && w.flush() != nil {
			return 0
		}
	}

	sum.Write([]byte{kind})
	w.out = append(w.out, kind)
	w.out = binary.LittleEndian.AppendUint32(w.out, uint32(sum.Sum64()))
	return length + trailerBytes
}

// compress yields the compressed payload for pieces that total size bytes.
func (w *Writer) compress(pieces iter.Seq[[]byte], size, bodyBytes int) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		if !yield(w.compressor.appendHeader(nil, size, bodyBytes)) {
			return
		}
		for piece := range pieces {
			body := w.compressor.body(piece)
			bodyBytes -= len(body)
			if !yield(body) {
				return
			}
		}
		if bodyBytes != 0 { // the header would be wrong
			w.err = fmt.Errorf("write SSTable %d: a value was compressed inconsistently",
				w.options.Num)
		}
	}
}
