package remote

import (
	"fmt"
	"io"

	"kvd/lsm/internal/manifest"
	"kvd/sstable"
)

// File is a cold table as the file that it was.
type File struct {
	Data       io.ReaderAt
	Tail       io.ReaderAt
	TailOffset int64 // where the tail begins; no read goes across
}

// NewReader opens the table that m describes.
func (f *File) NewReader(m *sstable.Meta, c *sstable.Cache) (*sstable.Reader, error) {
	r, err := sstable.NewReader(f, int64(m.Bytes), sstable.ID{Num: m.Num, UID: m.UID}, c)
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
	return f.Data.ReadAt(p, off)
}

// OpenLocal opens a table that m describes by what is here of it.
func OpenLocal(f io.ReaderAt, size int64, m *sstable.Meta) (*sstable.Reader, error) {
	if m.Away() {
		cold := &File{Data: unavailableData{manifest.ObjectName(m.Num, m.Object)}, Tail: f,
			TailOffset: int64(m.Bytes) - size}
		return cold.NewReader(m, nil)
	}
	return sstable.NewReader(f, size, sstable.ID{Num: m.Num, UID: m.UID}, nil)
}

// unavailableData is data that cannot be read here.
type unavailableData struct{ object string }

// ReadAt implements io.ReaderAt.
func (e unavailableData) ReadAt([]byte, int64) (int, error) {
	return 0, fmt.Errorf("the data blocks are in the object store, in object %s", e.object)
}
