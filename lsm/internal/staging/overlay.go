package staging

import (
	"bytes"
	"errors"
	"io"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// The overlay is a batch of further writes that is ingested atomically with the caller's tables,
// and is newer than they are. Get lets the caller read those tables while it builds the batch, and
// AddOverlay turns the batch into one more table. [Set] lists the steps of an ingestion.

// Get returns a copy of the value that the caller's tables have for key, or kv.ErrNotFound if they
// lack or delete the key. It may be called only between Bring and Stamp.
func (s *Set) Get(key []byte) ([]byte, error) {
	i, _ := slices.BinarySearchFunc(s.files, key, func(f *file, key []byte) int {
		return bytes.Compare(f.meta.Largest.User, key)
	})
	if i == len(s.files) {
		return nil, kv.ErrNotFound
	}

	f := s.files[i]

	// Keep at most maxOpen readers open, by closing the oldest.
	if f.reader == nil {
		s.readers = append(s.readers, f)
	}
	if len(s.readers) > maxOpen {
		s.readers[0].closeReader()
		s.readers = s.readers[1:]
	}
	if err := s.openReader(f); err != nil {
		return nil, fileError(err, f.source.path)
	}

	// The reader has no block cache, so the lookup needs no RCU read section (see package rcu).
	value, kind, _, ok, err := f.reader.Get([]byte{}, key, sstable.Hash(key), sstable.SeqMax)
	switch {
	case err != nil:
		return nil, fileError(err, f.source.path)
	case !ok || kind == kv.KindDelete:
		return nil, kv.ErrNotFound
	}
	return value, nil
}

// AddOverlay writes b to a table in the data directory that is newer than the caller's tables. b
// may be empty. The caller syncs the directory.
func (s *Set) AddOverlay(b *kv.Batch, o sstable.WriterOptions) error {
	switch {
	case b.Err() != nil || b.Len() == 0:
		return b.Err()
	case kv.ContentOf(b).Ranges > 0:
		return errors.New("the overlay of an ingestion must not contain a range deletion")
	case kv.ContentOf(b).HasExpiring:
		return errors.New("the overlay of an ingestion must not contain an expiring write")
	}

	f := &file{num: s.NewNum()}
	out, err := s.FS.Create(s.name(f))
	if err != nil {
		return err
	}

	o.UID = datadir.RandomID()
	f.meta, err = writeSorted(sstable.NewWriter(io.NewOffsetWriter(out, 0), o), b)
	if err == nil {
		f.table, err = sstable.ReadExternal(out, int64(f.meta.Bytes))
	}
	if err = errors.Join(err, out.Close()); err != nil {
		return fileError(err, s.name(f))
	}
	s.overlay = f
	return nil
}

// writeSorted writes the last write of each key in b to w, and finishes the table.
func writeSorted(w *sstable.Writer, b *kv.Batch) (sstable.Meta, error) {
	type write struct {
		key   sstable.Key
		value []byte
	}
	writes := make([]write, 0, b.Len())
	b.Each(func(kind kv.Kind, key, value []byte) bool {
		writes = append(writes, write{sstable.MakeKey(key, 0, kind), value})
		return true
	})
	slices.SortStableFunc(writes, func(x, y write) int {
		return bytes.Compare(x.key.User, y.key.User)
	})

	for i, x := range writes {
		if i+1 < len(writes) && bytes.Equal(x.key.User, writes[i+1].key.User) {
			continue
		}
		if err := w.Add(x.key, x.value); err != nil {
			return sstable.Meta{}, err
		}
	}
	return w.Finish()
}
