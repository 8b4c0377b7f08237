package manifest

import (
	"errors"
	"fmt"
	"io/fs"
	"sync/atomic"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/wal"
)

// Writer appends edits to the current manifest. It starts a new manifest when the file has grown
// too large, and after a failed append, because the contents of the old file are then unknown. It
// is not safe for concurrent use; DB guards it with its installing mutex.
type Writer struct {
	FS            vfs.FS
	Dir           string
	DirSync       *datadir.Syncer
	PrewriteBytes int64 // step in which the file is extended ahead of syncs; 0 for no padding
	Remover       *datadir.Remover

	// These fields decide what is written to CURRENT, the file that names the current manifest and
	// the format of the database. The format keeps older versions from opening a database whose
	// features they lack; see datadir.FormatName.
	Application ApplicationID // written to the header of the next manifest
	HasRanges   bool          // the manifest or the WAL may contain range tombstones
	HasObjects  bool          // the current manifest has remote SSTables (format kvd-4)
	HasIngested bool          // the current manifest has ingested SSTables (format kvd-5)
	HasZstd     bool          // the current manifest has SSTables with zstd (format kvd-6)
	HasExpiry   bool          // the SSTables or the WAL may contain expiring entries
	hasValues   bool          // the current manifest has separated values (format kvd-8)
	Restoring   bool          // CURRENT is named datadir.RestoringName

	Num          uint64      // file number of the current manifest
	Log          *wal.Writer // nil if the next Append must start a new manifest
	bytes        int64       // appended since the first edit, a snapshot of the whole state
	Limit        int64       // size at which a new manifest is started
	MayBeCurrent bool        // after a failed Append: the edit may have taken effect
	stale        []uint64    // obsolete or failed manifests that CURRENT may still name

	written atomic.Int32 // see WrittenFormat
}

// minRotateBytes is the size below which a manifest is never rewritten.
const minRotateBytes = 1 << 20

// Append makes e durable. If it starts a new manifest, it calls newFileNum and then snapshot, which
// returns the state after e. In this order, the snapshot's NextFile is above the new number.
//
// After an error, MayBeCurrent reports whether e may have taken effect. The next Append resolves
// that by writing a snapshot to a new manifest.
func (m *Writer) Append(e *Edit, snapshot func() *Edit, newFileNum func() uint64) error {
	if m.Log == nil || m.bytes > m.Limit || m.needsNewerFormat(e) {
		num := newFileNum()
		return m.rotate(snapshot(), num)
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

// needsNewerFormat reports whether e uses a feature that the current manifest does not. The format
// is recorded in CURRENT, which only a rotation rewrites.
func (m *Writer) needsNewerFormat(e *Edit) bool {
	return (e.hasObjects() && !m.HasObjects) ||
		(e.hasIngested() && !m.HasIngested) ||
		(e.hasZstd() && !m.HasZstd) ||
		(e.hasValues() && !m.hasValues)
}

// CurrentText returns the contents of CURRENT for manifest num.
func (m *Writer) CurrentText(num uint64) string { return datadir.CurrentText(num, m.format()) }

// WrittenFormat returns the number of the format that m last wrote to CURRENT, or 0 if it has
// written none. Unlike the other methods, it may be called concurrently.
func (m *Writer) WrittenFormat() int { return int(m.written.Load()) }

// format returns the oldest format that can describe the database.
func (m *Writer) format() string {
	format := datadir.FormatName
	switch {
	case m.hasValues:
		format = datadir.FormatValues
	case m.HasExpiry:
		format = datadir.FormatExpiry
	case m.HasZstd:
		format = datadir.FormatZstd
	case m.HasIngested:
		format = datadir.FormatIngested
	case m.HasObjects:
		format = datadir.FormatObjects
	case m.HasRanges:
		format = datadir.FormatRanges
	case m.Application&ApplicationOnly != 0:
		format = datadir.FormatApplication
	}

	return format
}

// CurrentName returns the base name of the CURRENT file, which differs during a restore.
func (m *Writer) CurrentName() string {
	if m.Restoring {
		return datadir.RestoringName
	}
	return datadir.CurrentName
}

// Abandon closes the file, so that the next Append starts a new manifest.
func (m *Writer) Abandon() {
	if m.Log != nil {
		_ = m.Log.Close() // the file has failed or is about to be superseded
		m.Log = nil
	}
}

// Close closes the file and truncates the padding after its last edit. An error means only that the
// padding remains.
func (m *Writer) Close() error {
	log := m.Log
	m.Abandon()
	if log == nil {
		return nil
	}
	for _, e := range log.Extents() { // at most one, because the log never rotates
		if err := datadir.Truncate(m.FS, datadir.ManifestName(m.Dir, m.Num), e.Bytes); err != nil {
			return err
		}
	}
	return nil
}

// rotate writes manifest num with snapshot as its only edit, and makes it current.
func (m *Writer) rotate(snapshot *Edit, num uint64) error {
	old := m.Num
	m.Abandon()
	m.MayBeCurrent = false

	name := datadir.ManifestName(m.Dir, num)
	mark := m.DirSync.Mark()
	h := wal.Header{Segment: num, Nonce: datadir.RandomID(), Log: uint64(m.Application),
		PrewriteBytes: max(m.PrewriteBytes, wal.HeaderBytes)}
	w, err := create(m.FS, name, h)
	if err != nil {
		_ = m.Remover.Remove(name)
		return err
	}

	m.HasRanges = m.HasRanges || len(snapshot.Deleted) > 0 // Deleted lists range tombstones
	m.HasObjects = snapshot.hasObjects()
	m.HasIngested = snapshot.hasIngested()
	m.HasZstd = snapshot.hasZstd()
	m.hasValues = snapshot.hasValues()
	m.HasExpiry = m.HasExpiry || snapshot.HasExpiry()

	// The new manifest and its name must be durable before CURRENT refers to it.
	data := snapshot.encode(nil)
	err = w.Sync(w.Append(data))
	if err == nil {
		err = m.DirSync.Sync(mark)
	}
	if err == nil {
		m.MayBeCurrent, err = datadir.ReplaceFile(m.DirSync, m.CurrentName(), m.CurrentText(num))
	}

	if err != nil {
		_ = w.Close()
		if !m.MayBeCurrent {
			_ = m.Remover.Remove(name)
		} else { // CURRENT may already name the new file, so it must stay
			m.stale = append(m.stale, num)
		}
		return err
	}

	m.Num = num
	m.Log = w
	m.written.Store(int32(datadir.FormatNumber(m.format())))
	m.bytes = 0
	m.Limit = max(minRotateBytes, 2*int64(len(data)))

	if old != 0 {
		m.stale = append(m.stale, old)
	}
	for _, num := range m.stale {
		// The next Open retries if this fails.
		_ = m.Remover.Remove(datadir.ManifestName(m.Dir, num))
	}
	m.stale = nil
	return nil
}

// create creates a manifest file with the header h, and returns a writer at position 0.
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

// Read calls fn for each edit of manifest num, in order.
func Read(fsys vfs.FS, dir string, num uint64, fn func(*Edit) error) error {
	name := datadir.ManifestName(dir, num)
	f, size, err := datadir.OpenSized(fsys, name)
	if errors.Is(err, fs.ErrNotExist) {
		return &kv.CorruptError{File: name, Offset: -1, Reason: "named by CURRENT, but missing"}
	}
	if err != nil {
		return err
	}
	defer f.Close()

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
		// The first edit is durable before CURRENT names the file, so this is not a torn write.
		err = &kv.CorruptError{File: name, Offset: -1, Reason: "the manifest contains no edits"}
	}
	return datadir.WithFile(err, name)
}
