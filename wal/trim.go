package wal

import (
	"fmt"
	"slices"
)

// A segment file is usually longer than its frames, because it has been prewritten with zeros (see
// flush.go), or is recycled from an older segment. This file lets the caller free that space.

// truncater is a File that can release the space after its frames.
type truncater interface{ Truncate(size int64) error }

// Extent is the part of a segment file that recovery needs.
type Extent struct {
	Segment uint64
	// Bytes is the end of the page that holds the last frame. Truncating the file there never makes
	// the file system rewrite a page that has acknowledged records.
	Bytes int64
}

func (s *segment) extent() Extent { return Extent{s.Segment, s.initialized} }

// Extents returns the extents of the segments that were not released, oldest first. The rest of
// each file is prewritten or recycled space, which the caller may truncate. The result is nil
// until Close has synced the END frame, because the contents of the files are otherwise unknown.
func (w *Writer) Extents() []Extent {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.hasEndFrame {
		return nil
	}
	all := slices.Clone(w.extents)
	for _, s := range w.unsynced { // rotated after their last sync
		all = append(all, s.extent())
	}
	return slices.DeleteFunc(append(all, w.seg.extent()),
		func(e Extent) bool { return e.Segment < w.releasedBelow })
}

// Trim shrinks the current segment, if it is a recycled file, to the size that a new file with the
// same frames would have. The file must have a method Truncate(int64) error, as *os.File does.
// Trim does nothing while a flush is running or after the Writer has failed. A failed truncation
// does not fail the Writer.
func (w *Writer) Trim() (err error) {
	w.mu.Lock()
	// Header.Prewritten is 0 unless the file is recycled.
	if w.flushing || w.err != nil || w.seg.Prewritten == 0 {
		w.mu.Unlock()
		return nil
	}
	w.trimResult = &err
	w.leadLocked() // only a leader may change the file
	return err
}

// trim implements Writer.Trim. It needs no sync, because recovery accepts either size.
func (s *segment) trim() error {
	f, ok := s.file.(truncater)
	size := s.prewriteEnd()
	if !ok || min(s.Prewritten, s.prewritten) <= size {
		return nil
	}
	s.prewritten = size
	if err := f.Truncate(size); err != nil {
		return fmt.Errorf("truncate log segment %d: %w", s.Segment, err)
	}
	return nil
}
