package wal

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"
)

// A frame is the unit that a flush writes. It is little-endian and starts at an 8-byte aligned
// offset:
//
//	payloadLen u32 | sum u32 | pos u64 | durable u64 | payload | zeros to a multiple of 8
//
// In memory it is preceded by 16 bytes of context, which are hashed but not written. A frame is
// thus valid only at its own offset, and only until the file is recycled with a new nonce:
//
//	nonce u64 | file offset u64
//
// sum is the low half of the xxhash64 of the context and the padded frame, with sum set to 0.
// The payload is a sequence of whole records, each prefixed with its length as a minimal uvarint.
const (
	contextBytes     = 16
	frameHeaderBytes = 24
	frameHeadroom    = contextBytes + frameHeaderBytes // precedes the payload in a buffer
	frameSumAt       = 4
	frameAlign       = 8
)

// maxFrame is the maximum payload of a frame in bytes. A record and its length prefix must fit in
// one frame. The limit is part of the format: a reader treats a larger length as corruption.
const maxFrame = 1 << 30

// frameHeader is the decoded header of a frame.
type frameHeader struct {
	payload int64  // length in bytes, without padding; 0 is the END frame
	sum     uint32 // checksum
	pos     Pos    // of the first payload byte
	durable Pos    // all earlier positions were synced before this frame was written
}

// bytes is the size of the frame in the file.
func (h frameHeader) bytes() int64 {
	return frameHeaderBytes + (h.payload+frameAlign-1)&^(frameAlign-1)
}

func parseFrameHeader(p []byte) frameHeader {
	_ = p[frameHeaderBytes-1]
	return frameHeader{
		payload: int64(binary.LittleEndian.Uint32(p)),
		sum:     binary.LittleEndian.Uint32(p[frameSumAt:]),
		pos:     Pos(binary.LittleEndian.Uint64(p[8:])),
		durable: Pos(binary.LittleEndian.Uint64(p[16:])),
	}
}

// putFrameHeader writes the context and the header h to the start of p.
func putFrameHeader(p []byte, nonce uint64, off int64, h frameHeader) {
	_ = p[frameHeadroom-1]
	binary.LittleEndian.PutUint64(p, nonce)
	binary.LittleEndian.PutUint64(p[8:], uint64(off))
	binary.LittleEndian.PutUint32(p[16:], uint32(h.payload))
	binary.LittleEndian.PutUint32(p[20:], h.sum)
	binary.LittleEndian.PutUint64(p[24:], uint64(h.pos))
	binary.LittleEndian.PutUint64(p[32:], uint64(h.durable))
}

// sealFrame turns buf, which holds frameHeadroom bytes and a payload, into a padded and checksummed
// frame for the given offset. The caller writes the result without its first contextBytes.
func sealFrame(buf []byte, nonce uint64, off int64, pos, durable Pos) []byte {
	h := frameHeader{payload: int64(len(buf) - frameHeadroom), pos: pos, durable: durable}
	for len(buf)%frameAlign != 0 {
		buf = append(buf, 0)
	}
	putFrameHeader(buf, nonce, off, h)
	sum := uint32(xxhash.Sum64(buf))
	binary.LittleEndian.PutUint32(buf[contextBytes+frameSumAt:], sum)
	return buf
}

// recordBytes returns the size of a record of n bytes, including its length prefix.
func recordBytes(n int) int {
	size := n + 1
	for v := uint64(n); v >= 0x80; v >>= 7 {
		size++
	}
	return size
}

// NextRecord splits the first record off the payload of a frame. Both slices share memory with
// payload. ok is false when the payload does not start with a whole record.
func NextRecord(payload []byte) (rec, rest []byte, ok bool) {
	n, used := binary.Uvarint(payload)
	if used <= 0 {
		return nil, nil, false
	}
	isMinimal := used == 1 || payload[used-1] != 0
	if !isMinimal || n > uint64(len(payload)-used) {
		return nil, nil, false
	}

	end := used + int(n)
	return payload[used:end:end], payload[end:], true
}
