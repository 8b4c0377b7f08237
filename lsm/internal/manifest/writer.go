package manifest

import (
	"errors"
	"fmt"
	"io/fs"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/wal"
)

// Writer appends edits to the manifest in force and starts a new one when it has grown or when
// an append failed: after a failed append nobody knows what the old file holds, so nothing is ever
// appended behind it. Guarded by DB.installing.
type Writer struct {
	FS            vfs.FS
	Dir           string
	DirSync       *datadir.Syncer // of dir
	PrewriteBytes int64           // in which it grows ahead of syncs
	Remover       *datadir.Remover

	Application ApplicationID // of the next manifest
	HasRanges   bool          // it, or the log, may have range tombstones
	HasObjects  bool          // the one in force speaks of objects
	Restoring   bool          // CURRENT has the name RestoringName

	Num          uint64
	Log          *wal.Writer // nil when the last append failed
	bytes        int64       // appended so far
	Limit        int64       // size at which a new manifest is started
	MayBeCurrent bool        // the last edit failed, but may be in force
	stale        []uint64    // manifests that failed and that CURRENT may name
}

// minRotateBytes is the size below which a manifest is never rewritten.
const minRotateBytes = 1 << 20

// Append makes e durable. all returns the state after e, for the case that a new manifest is
// started; its number is drawn before, so that the state knows it to be taken. An error leaves it
// unknown whether e took effect; the next append settles it by a new manifest that states
// everything.
func (m *Writer) Append(e *Edit, all func() *Edit, draw func() uint64) error {
	if m.Log == nil || m.bytes > m.Limit || e.hasObjects() && !m.HasObjects {
		num := draw()
		return m.rotate(all(), num)
	}
	data := e.encode(nil)
	m.bytes += int64(len(data))
	m.MayBeCurrent = true
	if err := m.Log.Sync(m.Log.Append(data)); err != nil {
		m.Abandon()
		return err
	}
	return nil
}

// CurrentText is what CURRENT says when that manifest is in force.
func (m *Writer) CurrentText(num uint64) string {
	format := datadir.FormatName
	switch {
	case m.HasObjects:
		format = datadir.FormatObjects
	case m.HasRanges:
		format = datadir.FormatRanges
	case m.Application&ApplicationOnly != 0:
		format = datadir.FormatApplication
	}
	return datadir.CurrentText(num, format)
}

// CurrentName is the name of CURRENT.
func (m *Writer) CurrentName() string {
	if m.Restoring {
		return datadir.RestoringName
	}
	return datadir.CurrentName
}

func (m *Writer) Abandon() {
	if m.Log != nil {
		_ = m.Log.Close() // it has failed already, or everything in it is superseded
		m.Log = nil
	}
}

// rotate writes a new manifest of one edit and makes it the one in force.
func (m *Writer) rotate(all *Edit, num uint64) error {
	old := m.Num
	m.Abandon()
	m.MayBeCurrent = false
	name, mark := datadir.ManifestName(m.Dir, num), m.DirSync.Mark()
	h := wal.Header{Segment: num, Nonce: datadir.RandomID(), Log: uint64(m.Application),
		PrewriteBytes: m.PrewriteBytes}
	w, err := create(m.FS, name, h)
	if err != nil {
		_ = m.Remover.Remove(name)
		return err
	}
	m.HasRanges, m.HasObjects = m.HasRanges || len(all.Deleted) > 0, all.hasObjects()
	data := all.encode(nil)
	if err = w.Sync(w.Append(data)); err == nil {
		err = m.DirSync.Sync(mark)
	}
	if err == nil {
		m.MayBeCurrent, err = datadir.ReplaceFile(m.DirSync, m.CurrentName(), m.CurrentText(num))
	}
	if err != nil {
		_ = w.Close()
		if !m.MayBeCurrent {
			_ = m.Remover.Remove(name)
		} else { // the rename to CURRENT may have happened: the new file must stay
			m.stale = append(m.stale, num)
		}
		return err
	}
	m.Num, m.Log = num, w
	m.bytes, m.Limit = 0, max(minRotateBytes, 2*int64(len(data)))
	if old != 0 {
		m.stale = append(m.stale, old)
	}
	for _, num := range m.stale {
		// Tried again when the directory is opened.
		_ = m.Remover.Remove(datadir.ManifestName(m.Dir, num))
	}
	m.stale = nil
	return nil
}

func create(fsys vfs.FS, name string, h wal.Header) (*wal.Writer, error) {
	f, err := fsys.Create(name)
	if err != nil {
		return nil, err
	}
	if err := wal.WriteHeader(f, h); err != nil {
		_ = f.Close()
		return nil, err
	}
	return wal.NewWriter(f, h, 0), nil
}

// Read replays the edits of the manifest in force. fn gets each of them in order.
func Read(fsys vfs.FS, dir string, num uint64, fn func(*Edit) error) error {
	name := datadir.ManifestName(dir, num)
	f, err := fsys.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		return &kv.CorruptError{File: name, Offset: -1, Reason: "named by CURRENT, but missing"}
	}
	if err != nil {
		return err
	}
	defer f.Close()
	size, err := f.Size()
	if err != nil {
		return err
	}
	edits := 0
	segment := wal.Segment{Number: num, R: f, Size: size}
	_, err = wal.Recover([]wal.Segment{segment}, 0, func(rec []byte) error {
		edits++
		e, err := DecodeEdit(rec)
		if err == nil {
			err = fn(e)
		}
		if errors.Is(err, ErrMalformed) {
			reason := fmt.Sprintf("edit %d: %v", edits, err)
			return &kv.CorruptError{File: name, Offset: -1, Reason: reason}
		}
		return err
	})
	if err == nil && edits == 0 {
		// The first edit is durable before CURRENT names the file: this is no torn tail.
		err = &kv.CorruptError{File: name, Offset: -1, Reason: "the manifest contains no edits"}
	}
	return datadir.WithFile(err, name)
}
