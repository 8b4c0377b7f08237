package remote

import (
	"fmt"
	"io"
	"math"

	"kvd/lsm/internal/manifest"
	"kvd/sstable"
)

// File presents the data blocks and the tail of a remote SSTable as the original file.
type File struct {
	Data       io.ReaderAt
	Tail       io.ReaderAt
	TailOffset int64 // where the tail begins; no read spans this offset

	// LargeReads, if not nil, receives the size of each read from Data above ChunkBytes, by offset,
	// for [Cache.DropCorrupt]. Reads must then not be concurrent.
	LargeReads map[int64]int
}

// NewReader opens the SSTable that m describes, with c as its block cache, which may be nil. limit
// bounds the memory of filters and indexes; see sstable.NewReaderWithin.
func (f *File) NewReader(m *sstable.Meta, c *sstable.Cache, limit int64) (*sstable.Reader, error) {
	id := sstable.ID{Num: m.Num, UID: m.UID}
	r, err := sstable.NewReaderWithin(f, int64(m.Bytes), id, c, limit)
	if err == nil && int64(r.Properties().DataBytes) != f.TailOffset {
		_ = r.Close()
		return nil, &sstable.CorruptError{Num: m.Num, Reason: "the local tail file does not " +
			"start where the data blocks end"}
	}
	return r, err
}

// ReadAt implements io.ReaderAt.
func (f *File) ReadAt(p []byte, off int64) (int, error) {
	if off >= f.TailOffset {
		return f.Tail.ReadAt(p, off-f.TailOffset)
	}
	if f.LargeReads != nil && len(p) > ChunkBytes {
		f.LargeReads[off] = len(p)
	}
	return f.Data.ReadAt(p, off)
}

// OpenLocal opens the local file of the SSTable that m describes. For a remote SSTable, f is its
// tail, and reads of data blocks fail.
func OpenLocal(f io.ReaderAt, size int64, m *sstable.Meta) (*sstable.Reader, error) {
	if m.IsRemote() {
		file := &File{Data: unavailableData{manifest.ObjectName(m.Num, m.Object)}, Tail: f,
			TailOffset: int64(m.Bytes) - size}
		return file.NewReader(m, nil, math.MaxInt64)
	}
	return sstable.NewReader(f, size, sstable.ID{Num: m.Num, UID: m.UID}, nil)
}

// unavailableData stands for the data blocks of an object that is not accessible.
type unavailableData struct{ object string }

// ReadAt implements io.ReaderAt.
func (e unavailableData) ReadAt([]byte, int64) (int, error) {
	return 0, fmt.Errorf("the data blocks are in the object store, in object %s", e.object)
}
