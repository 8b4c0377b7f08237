package wal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/cespare/xxhash/v2"
)

// File is a writable segment file, such as an *os.File. Sync may use fdatasync, because the log
// does not depend on file timestamps.
type File interface {
	io.WriterAt
	Sync() error
	Close() error
}

// Pos is a position in the stream of records, counted in record bytes, each record's length
// prefix included. It is contiguous across segments and never reset.
type Pos uint64

// NoPos is the largest position, and serves as a sentinel. For Recover it means the position of the
// first frame, and for Write and Sync it means all records appended so far. Append returns it if
// the writer has failed.
const NoPos Pos = 1<<64 - 1

// Header identifies a segment. A recycled file gets a new Header.
type Header struct {
	// Segment is the number of the segment. A later segment has a larger number.
	Segment uint64
	// Nonce is chosen at random each time a file becomes a segment, so that stale frames in a
	// recycled file fail their checksums.
	Nonce uint64
	// Log identifies the log to which the segment belongs. Two logs can have the same segment
	// numbers and positions, so without it a segment of one could be mistaken for a segment of the
	// other.
	Log uint64
	// Prewritten is the number of bytes at the start of the file that are known to be allocated and
	// written: the size of a recycled file, else 0. It is not stored. Syncing inside this area is
	// faster because the file system has no metadata to write.
	Prewritten int64
	// PrewriteBytes is the largest step by which a flush that syncs extends the file ahead of its
	// frames. A file that is smaller than the step is doubled instead. It is a multiple of 4096,
	// and 0 means 1 MiB. It is not stored.
	PrewriteBytes int64
}

// HeaderBytes is the size of the header page that precedes the frames of a segment. It is part of
// the format.
const HeaderBytes = 4096

// The header is little-endian:
//
//	magic u64 | version u32 | zero u32 | segment u64 | nonce u64 | log u64
//	| xxhash64 of the 40 bytes before
//
// It is stored at offset 0 and again at secondHeaderAt, in another sector, so that it survives the
// loss of one sector. The rest of the page is zero.
const (
	headerMagic     = "kvdwal\r\n" // CR LF detects newline conversion
	headerVersion   = 1
	secondHeaderAt  = 2048
	headerSumAt     = 40
	headerCopyBytes = 48
)

// ErrVersion is returned for a segment in a format this program does not know.
var ErrVersion = errors.New("unknown format version")

// WriteHeader writes and syncs the header page of a new or recycled segment. The caller must give
// the file its segment name only afterwards, so that every segment file has a valid header.
func WriteHeader(f File, h Header) error {
	if _, err := f.WriteAt(headerPage(h), 0); err != nil {
		return fmt.Errorf("write header of log segment %d: %w", h.Segment, err)
	}
	if err := f.Sync(); err != nil {
		return fmt.Errorf("sync header of log segment %d: %w", h.Segment, err)
	}
	return nil
}

func headerPage(h Header) []byte {
	page := make([]byte, HeaderBytes)
	putHeader(page, h)
	putHeader(page[secondHeaderAt:], h)
	return page
}

func putHeader(p []byte, h Header) {
	copy(p, headerMagic)
	binary.LittleEndian.PutUint32(p[8:], headerVersion)
	binary.LittleEndian.PutUint64(p[16:], h.Segment)
	binary.LittleEndian.PutUint64(p[24:], h.Nonce)
	binary.LittleEndian.PutUint64(p[32:], h.Log)
	binary.LittleEndian.PutUint64(p[headerSumAt:], xxhash.Sum64(p[:headerSumAt]))
}

// parseHeader decodes the first intact copy in the header page of s. page may be shorter than
// HeaderBytes.
func parseHeader(page []byte, s Segment) (Header, error) {
	for at := 0; at+headerCopyBytes <= len(page); at += secondHeaderAt {
		p := page[at : at+headerCopyBytes]
		if string(p[:8]) != headerMagic ||
			binary.LittleEndian.Uint64(p[headerSumAt:]) != xxhash.Sum64(p[:headerSumAt]) {
			continue
		}
		if v := binary.LittleEndian.Uint32(p[8:]); v != headerVersion {
			return Header{}, fmt.Errorf("log segment %d: %w %d", s.Number, ErrVersion, v)
		}

		h := Header{
			Segment: binary.LittleEndian.Uint64(p[16:]),
			Nonce:   binary.LittleEndian.Uint64(p[24:]),
			Log:     binary.LittleEndian.Uint64(p[32:]),
		}

		if h.Segment != s.Number {
			return Header{}, &CorruptError{s.Number, int64(at),
				fmt.Sprintf("the header belongs to segment %d", h.Segment)}
		}
		if s.Log != 0 && h.Log != s.Log {
			return Header{}, &CorruptError{s.Number, int64(at),
				fmt.Sprintf("the segment belongs to log %016x, not %016x", h.Log, s.Log)}
		}
		return h, nil
	}

	return Header{}, &CorruptError{s.Number, 0, "both header copies are corrupt or missing"}
}

// CorruptError reports corruption of a part of a segment that had been synced. It is never returned
// for a torn write at the end of the log.
type CorruptError struct {
	Segment uint64 // number of the segment
	Offset  int64  // in the segment file, bytes
	Reason  string
}

func (e *CorruptError) Error() string {
	return fmt.Sprintf("log segment %d is corrupt at offset %d: %s", e.Segment, e.Offset, e.Reason)
}

// HasMagic reports whether head, the first [HeaderBytes] of a file or less, begins a segment.
func HasMagic(head []byte) bool {
	second := head[min(secondHeaderAt, len(head)):]
	magic := []byte(headerMagic)
	return bytes.HasPrefix(head, magic) || bytes.HasPrefix(second, magic)
}
