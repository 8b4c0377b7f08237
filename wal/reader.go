package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Segment is a segment file to read.
type Segment struct {
	Number uint64
	R      io.ReaderAt
	Size   int64 // file size in bytes; a shorter file causes a read error
	// Log is the expected Header.Log, or 0 to accept any log. Callers that replay a log should set
	// it, because the frames of another log's segment have valid checksums.
	Log uint64
}

// Frame is one frame of a segment. Payload is valid until the reader moves.
type Frame struct {
	Offset  int64 // of the frame in the file
	Pos     Pos   // of the first payload byte
	Durable Pos   // all earlier positions were synced before this frame was written
	Payload []byte
}

// End returns the position after the frame.
func (f Frame) End() Pos { return f.Pos + Pos(len(f.Payload)) }

const (
	readBytes = 1 << 20 // size of the read window

	// Resync, which searches for the next valid frame after corruption, checksums every candidate
	// frame header. A false header can claim a long payload, and a client could embed many of them
	// in a value. The work is therefore limited to resyncBytes plus resyncFactor times the rest of
	// the file. Beyond that limit, only frames of up to resyncSmallBytes are tried.
	resyncBytes      = 64 << 20
	resyncFactor     = 4
	resyncSmallBytes = 4 << 10

	// resyncSpan is the range of positions above Reader.minPos that Resync accepts when the
	// previous position is unknown. It is far larger than any log, and far smaller than a typical
	// random 64-bit value.
	resyncSpan = Pos(1) << 40
)

// Reader reads a segment frame by frame. It verifies a frame's checksum before allocating memory
// for its payload, so a corrupt length cannot cause a large allocation. A Reader is not safe for
// concurrent use.
type Reader struct {
	seg    Segment
	head   Header
	off    int64 // offset of the next frame
	pos    Pos   // expected position of the next frame; NoPos accepts any
	minPos Pos   // lowest position that Resync accepts while pos is NoPos
	frame  Frame
	ended  bool   // the END frame was read
	stop   string // why there is no next frame
	err    error

	win    []byte // read window, starting at file offset winOff
	winOff int64
	large  []byte // payload of a frame that exceeds the window
	digest xxhash.Digest
}

// NewReader returns a reader at the first frame of a segment. A segment without a valid header is a
// *CorruptError.
func NewReader(s Segment) (*Reader, error) {
	r := new(Reader)
	if err := r.reset(s); err != nil {
		return nil, err
	}
	return r, nil
}

// reset makes r a reader of s, keeping its memory.
func (r *Reader) reset(s Segment) error {
	*r = Reader{seg: s, off: HeaderBytes, pos: NoPos, win: r.win[:0], large: r.large}
	page, err := r.view(0, min(HeaderBytes, max(s.Size, 0)))
	if err != nil {
		return err
	}
	r.head, err = parseHeader(page, s)
	return err
}

// Header returns the header of the segment.
func (r *Reader) Header() Header { return r.head }

// Frame returns the frame that the last Next or Resync found.
func (r *Reader) Frame() Frame { return r.frame }

// Offset returns the file offset at which the next frame is expected.
func (r *Reader) Offset() int64 { return r.off }

// Stop describes why Next found no frame.
func (r *Reader) Stop() string { return r.stop }

// Err returns the read error that made Next or Resync return false, nil at the end of the frames.
func (r *Reader) Err() error { return r.err }

// Next advances to the frame that directly follows the current one, both in the file and in the
// record stream. It returns false if there is no such frame (see Stop) or a read fails (see Err).
func (r *Reader) Next() bool {
	if r.ended || r.err != nil {
		return false
	}
	if r.off+frameHeaderBytes > r.seg.Size {
		r.stop = "end of file"
		return false
	}

	p, err := r.view(r.off, frameHeaderBytes)
	if err != nil {
		r.err = err
		return false
	}

	h := parseFrameHeader(p)
	switch {
	case h == frameHeader{}:
		r.stop = "unwritten space"
		return false
	case r.pos != NoPos && h.pos != r.pos:
		r.stop = "no frame at the expected position"
		return false
	case !r.fits(h, r.off):
		r.stop = "invalid frame header"
		return false
	}
	return r.accept(h, r.off)
}

// fits reports whether h could be the header of a frame at off.
func (r *Reader) fits(h frameHeader, off int64) bool {
	return h.payload <= maxFrame && h.bytes() <= r.seg.Size-off && h.hasValidPositions()
}

// hasValidPositions reports whether a Writer could have produced the positions in h: only earlier
// records are durable, and the end of the frame does not overflow.
func (h frameHeader) hasValidPositions() bool {
	return h.durable <= h.pos && h.pos+Pos(h.payload) >= h.pos && h.pos != NoPos
}

// accept makes the frame at off the current frame if its checksum is valid.
func (r *Reader) accept(h frameHeader, off int64) bool {
	ok, err := r.verify(h, off)
	if err == nil && ok {
		r.frame = Frame{Offset: off, Pos: h.pos, Durable: h.durable}
		r.frame.Payload, err = r.payload(h, off)
	}
	if err != nil {
		r.err = err
		return false
	}
	if !ok {
		r.stop = "checksum mismatch"
		return false
	}

	r.off = off + h.bytes()
	r.pos = r.frame.End()
	r.ended = h.payload == 0
	if r.ended {
		r.stop = "END frame"
	}
	return true
}

// verify checks the checksum and padding of a plausible frame, one window at a time.
func (r *Reader) verify(h frameHeader, off int64) (bool, error) {
	var head [frameHeadroom]byte
	sum := h.sum
	h.sum = 0
	putFrameHeader(head[:], r.head.Nonce, off, h)
	r.digest.Reset()
	_, _ = r.digest.Write(head[:]) // never fails

	for at, end := off+frameHeaderBytes, off+h.bytes(); at < end; {
		n := min(end-at, readBytes)
		p, err := r.view(at, n)
		if err != nil {
			return false, err
		}

		_, _ = r.digest.Write(p)
		at += n
		if at == end {
			padding := h.bytes() - frameHeaderBytes - h.payload
			for _, b := range p[n-padding:] {
				if b != 0 {
					return false, nil
				}
			}
		}
	}

	return uint32(r.digest.Sum64()) == sum, nil
}

// payload returns the payload of a frame that verified.
func (r *Reader) payload(h frameHeader, off int64) ([]byte, error) {
	off += frameHeaderBytes
	if h.payload <= readBytes {
		return r.view(off, h.payload)
	}
	r.large = slices.Grow(r.large[:0], int(h.payload))[:h.payload]
	return r.large, r.read(r.large, off)
}

// view returns n bytes of the file at off, at most readBytes. They are valid until the next call.
func (r *Reader) view(off, n int64) ([]byte, error) {
	if off < r.winOff || off+n > r.winOff+int64(len(r.win)) {
		size := int(min(readBytes, r.seg.Size-off))
		r.win = slices.Grow(r.win[:0], size)[:size]
		r.winOff = off
		if err := r.read(r.win, off); err != nil {
			r.win = r.win[:0]
			return nil, err
		}
	}
	at := off - r.winOff
	return r.win[at : at+n : at+n], nil
}

// read fills p from off. EOF is an error, because the file size is known.
func (r *Reader) read(p []byte, off int64) error {
	n, err := r.seg.R.ReadAt(p, off)
	if n == len(p) {
		return nil
	}
	if err == nil || errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return fmt.Errorf("read log segment %d at offset %d: %w", r.seg.Number, off, err)
}

// Resync scans forward from where Next stopped and moves to the next valid frame. It accepts only a
// position that is consistent with the number of bytes skipped.
func (r *Reader) Resync() bool {
	if r.ended || r.err != nil {
		return false
	}

	low := r.pos
	start := r.off
	if low == NoPos {
		low = r.minPos
	}

	budget := resyncBytes + resyncFactor*max(r.seg.Size-start, 0)
	for off := start + frameAlign; off+frameHeaderBytes <= r.seg.Size; off += frameAlign {
		p, err := r.view(off, frameHeaderBytes)
		if err != nil {
			r.err = err
			return false
		}

		// The position advances by at most one for each byte of the file, so a frame here has a
		// position in [low, low+span]. For a lower position, the unsigned difference wraps around.
		// The position is at byte 8 of the header; see parseFrameHeader.
		span := Pos(off - start)
		if r.pos == NoPos {
			span = resyncSpan
		}
		if Pos(binary.LittleEndian.Uint64(p[8:]))-low > span {
			continue // this check rejects most offsets
		}

		h := parseFrameHeader(p)
		if h == (frameHeader{}) || !r.fits(h, off) {
			continue
		}

		budget -= h.payload // see resyncBytes
		if budget < 0 && h.payload > resyncSmallBytes {
			continue
		}
		if r.accept(h, off) {
			return true
		}
		if r.err != nil {
			return false
		}
	}
	r.stop = "end of file"
	return false
}
