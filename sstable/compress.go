package sstable

import (
	"encoding/binary"

	"github.com/golang/snappy"
	"github.com/klauspost/compress/zstd"
)

// The payload of a data block is its encoded entries. In compressed form, it is a header, which has
// its uncompressed size, and a body. A large payload is compressed in pieces (see large_block.go).
// The bodies of those pieces can be concatenated, because each is a sequence of Snappy elements or
// of zstd frames.

// zstdMagic begins every zstd frame.
const zstdMagic = "\x28\xb5\x2f\xfd"

// compressor compresses the blocks of a Writer.
type compressor struct {
	kind   byte // blockSnappy or blockZstd
	buffer []byte
	zstd   *zstd.Encoder // nil until it is needed; about 1.5 MB
}

// body compresses p. The result is valid until the next call.
func (c *compressor) body(p []byte) []byte {
	if c.kind == blockSnappy {
		c.buffer = snappy.Encode(c.buffer[:cap(c.buffer)], p)
		// Snappy's output starts with the uncompressed size, which belongs in the header.
		return c.buffer[uvarintLen(uint64(len(p))):]
	}
	if c.zstd == nil {
		// Only invalid options cause an error. Blocks have their own checksum.
		c.zstd, _ = zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderCRC(false),
			zstd.WithWindowSize(pieceBytes), zstd.WithLowerEncoderMem(true),
			zstd.WithAllLitEntropyCompression(true)) // also for text without repetitions
	}
	c.buffer = c.zstd.EncodeAll(p, c.buffer[:0])
	return c.buffer
}

// appendHeader appends the header for a payload of size bytes whose body has bodyBytes.
func (c *compressor) appendHeader(dst []byte, size, bodyBytes int) []byte {
	dst = binary.AppendUvarint(dst, uint64(size))
	if c.kind == blockZstd { // lets a Salvager find the end of the block without the index
		dst = binary.AppendUvarint(dst, uint64(bodyBytes))
	}
	return dst
}

// isWorthwhile reports whether a payload of size bytes shrinks by at least an eighth.
func (c *compressor) isWorthwhile(size, bodyBytes int) bool {
	var header [2 * binary.MaxVarintLen32]byte
	return len(c.appendHeader(header[:0], size, bodyBytes))+bodyBytes <= size-size/8
}

// parseZstdHeader returns the lengths of the header and the body of the zstd payload that begins p,
// or zeros if there is none.
func parseZstdHeader(p []byte) (header, body int) {
	size, n := uvarint(p)
	length, m := uvarint(p[n:])
	if n == 0 || m == 0 || size > maxBlockBytes || length > size {
		return 0, 0
	}
	return n + m, int(length)
}

// unpackedBytes returns the size that a compressed block declares, without verifying the block. It
// returns 0 for a raw block and for an invalid size.
func unpackedBytes(stored []byte) int {
	if len(stored) < trailerBytes || stored[len(stored)-trailerBytes] == blockRaw {
		return 0
	}
	size, _ := uvarint(stored)
	if size > maxBlockBytes {
		return 0
	}
	return int(size)
}

// decompress decodes a payload of the given block type, using dst, which has its declared size. It
// returns nil if the payload is malformed.
func (c *Cache) decompress(dst []byte, kind byte, payload []byte) []byte {
	if kind == blockSnappy {
		plain, _ := snappy.Decode(dst, payload) // nil after an error
		return plain
	}

	header, body := parseZstdHeader(payload)
	if header+body != len(payload) {
		return nil
	}

	decoder, ok := c.decoders.Get().(*zstd.Decoder)
	if !ok {
		// Only invalid options cause an error. Without a stream, a decoder needs no Close.
		decoder, _ = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1),
			zstd.WithDecoderMaxMemory(maxBlockBytes), zstd.WithDecodeAllCapLimit(true))
	}
	defer c.decoders.Put(decoder)

	plain, err := decoder.DecodeAll(payload[header:], dst[:0])
	if err != nil || len(plain) != len(dst) {
		return nil
	}
	return plain
}
