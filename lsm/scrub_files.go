package lsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// The scrub reads all files of the database in the background, to find corruption. It proceeds in
// passes, each of which reads every file once. This file lists the files, and verifies each kind:
// SSTables, WAL segments and the manifest. It uses these types:
//
//   - scrubber (scrub.go) has the schedule and the progress of the pass.
//   - scrubRun (scrub.go) is the state of the scrub goroutine, including its rate limit.
//   - scrubFile (scrub_read.go) reads one file within that limit. If it abandons the read, for
//     example because the file has become obsolete, its field stopped has the reason. That never
//     means corruption.

// scrubItem is a file to scrub: an SSTable, the WAL segment of a memtable or, if table and mem are
// both nil, the manifest together with CURRENT.
type scrubItem struct {
	table    *table
	mem      *memtable
	mark     *scrubMark    // the file's own record of its last scrub, which visit updates
	bytes    int64         // estimated size
	read     time.Duration // time of its last scrub, or of its creation, as DB.uptime
	tiebreak uint64        // orders files with the same read time
}

// sortScrub sorts files by due time. All have the same period, so that is the order of their last
// scrubs.
func sortScrub(items []scrubItem) {
	slices.SortFunc(items, func(a, b scrubItem) int {
		return cmp.Or(cmp.Compare(a.read, b.read), cmp.Compare(a.tiebreak, b.tiebreak))
	})
}

// items lists every file that the database needs. It returns nil if the DB is closed.
func (sc *scrubber) items() []scrubItem {
	s := sc.db.acquireState()
	if s == nil {
		return nil
	}
	defer sc.db.releaseState(s)

	var items []scrubItem
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if t.inBackup() { // verified when it is downloaded
				continue
			}
			bytes := t.fileBytes()
			if t.remote != nil {
				bytes += t.remote.stubBytes.Load()
			}
			items = append(items, scrubItem{table: t, mark: &t.mark, bytes: bytes})
		}
	}

	items = append(items, sc.logItems(s)...)
	for i, it := range items {
		items[i].read = time.Duration(it.mark.read.Load())
		items[i].tiebreak = it.mark.tiebreak
	}
	return items
}

// logItems returns the WAL segments and the manifest.
func (sc *scrubber) logItems(s *readState) (items []scrubItem) {
	for _, m := range append(slices.Clone(s.frozen), s.mem) {
		bytes := logBytes(m.start, sc.logEndOf(m))
		items = append(items, scrubItem{mem: m, mark: &m.mark, bytes: bytes})
	}
	manifestBytes := max(sc.manifestBytes.Load(), 2*scrubPageBytes)
	return append(items, scrubItem{mark: &sc.manifest, bytes: manifestBytes})
}

// scrubBytes returns the share of t in the progress of a pass. It omits the local stub file of a
// remote SSTable (see tier_stubs.go), whose size changes.
func (t *table) scrubBytes() int64 {
	if t.inBackup() {
		return 0
	}
	return t.fileBytes()
}

func (v *version) scrubBytes() (sum int64) {
	for _, level := range v.totals {
		sum += level.scrubBytes
	}
	return sum
}

// bytesDue returns the bytes of t that the current pass has yet to read.
func (sc *scrubber) bytesDue(t *table) int64 {
	if t.mark.pass.Load() >= sc.pass.Load() {
		return 0
	}
	return t.scrubBytes()
}

// beginPass makes all files due.
func (sc *scrubber) beginPass() {
	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()
	sc.pass.Add(1)
	sc.bytesLeft = sc.db.state.Load().version.scrubBytes()
}

// logBytes estimates the bytes that are read to scrub the records from start to end: their frames
// and, because files are extended ahead of writes, up to one read buffer more.
func logBytes(start, end wal.Pos) int64 {
	n := int64(end - start)
	return wal.HeaderBytes + min(scrubFrameFactor*n, n+1<<20)
}

// scrubFrameFactor bounds the size of frames relative to their records. A frame has at least 2
// bytes of records and at most 31 bytes of overhead.
const scrubFrameFactor = 17

// logEndOf returns the position up to which the WAL segment of m has been written to the operating
// system.
func (sc *scrubber) logEndOf(m *memtable) wal.Pos {
	// Read the position before m.isFrozen, or it could be one in the next segment. The code uses
	// m.end and not m.next.start, which is equal, because memtable.drop may clear m.next
	// concurrently.
	end := sc.db.wal.Load().Written()
	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()
	if m.isFrozen {
		end = min(end, m.end)
	}
	return max(end, m.start)
}

func (it *scrubItem) name(db *DB) string {
	switch {
	case it.table != nil:
		return it.table.name
	case it.mem != nil:
		return datadir.LogName(db.dir, it.mem.segment)
	}
	return datadir.ManifestPrefix
}

// visit scrubs one file and tries to repair any corruption. An error means that the file could not
// be scrubbed.
func (r *scrubRun) visit(it *scrubItem) error {
	r.current = it.mark
	r.bytesRead = 0
	defer func() { r.current = nil }()

	var found []Damage
	var err error
	switch {
	case it.table != nil:
		found, err = r.readTable(it.table)
	case it.mem != nil:
		found, err = r.readLog(it.mem)
	default:
		found, err = r.readManifest()
	}

	if errors.Is(err, errScrubGone) {
		return nil
	}
	if err != nil {
		return err
	}

	if r.request != nil {
		r.request.report.Files++
	}

	if len(found) > 0 {
		r.repair(it, found)
	} else if it.table != nil {
		r.db.scrub.unquarantine(it.table)
	}

	// Record that the file has been scrubbed. The rate was planned for its estimated size, so the
	// next read also waits for the bytes that were not read.
	r.skippedBytes = max(it.bytes-r.bytesRead, 0)
	s := &r.db.scrub
	it.mark.read.Store(int64(r.db.uptime()))

	s.db.mu.Lock()
	if t := it.table; t != nil && s.db.state.Load().version.byNum[t.meta.Num] == t {
		s.bytesLeft -= s.bytesDue(t)
	}
	it.mark.pass.Store(s.pass.Load())
	s.db.mu.Unlock()
	return nil
}

// readTable verifies all of t with a new reader: the footer, filter, index, properties and every
// data block.
func (r *scrubRun) readTable(t *table) ([]Damage, error) {
	f := &scrubFile{r: r, name: t.name, needed: func(s *readState) bool { return s.has(t) }}
	if t.remote != nil {
		if err := r.readStubs(t, f.needed); err != nil {
			return nil, err
		}
	}

	err := f.open(t.fileBytes())
	if err == nil && f.size != t.fileBytes() {
		err = datadir.CorruptAt(t.name, f.size, "size differs from the manifest")
	}

	var failed []error
	if err == nil && t.remote != nil {
		failed, err = t.verifyRemote(f)
	} else if err == nil {
		id := sstable.ID{Num: t.meta.Num, UID: t.meta.UID}
		var fresh *sstable.Reader
		if fresh, err = sstable.NewReader(f, f.size, id, nil); err == nil {
			failed = fresh.Failures(maxReportedCorruptions)
			_ = fresh.Close() // it only frees memory
		}
	}

	// Neither an unavailable object store nor an abandoned read indicates corruption.
	if errors.Is(err, ErrTierAway) {
		return nil, err
	}
	if f.stopped != nil {
		return nil, f.stopped
	}

	if err != nil {
		failed = append(failed, err)
	}

	var found []Damage
	for _, err := range failed {
		found = append(found, f.describeCorruption(err))
	}
	return found, nil
}

// has reports whether the state lists the table.
func (s *readState) has(t *table) bool {
	for _, tables := range s.version.tables {
		if slices.Contains(tables, t) {
			return true
		}
	}
	return false
}

// readLog verifies the written part of the WAL segment of m.
func (r *scrubRun) readLog(m *memtable) ([]Damage, error) {
	db := r.db
	needed := func(s *readState) bool { return s.mem == m || slices.Contains(s.frozen, m) }
	f := &scrubFile{r: r, name: datadir.LogName(db.dir, m.segment), needed: needed}
	end := db.scrub.logEndOf(m) // before reading the size, because the WAL may grow
	err := f.open(logBytes(m.start, end))
	if err == nil {
		err = f.readRecords(m.segment, db.databaseID, m.start, end, nil)
	}
	if f.stopped != nil {
		return nil, f.stopped
	}

	if err == nil {
		return nil, nil
	}

	// The read has failed. Before reporting corruption, rule out three harmless causes.
	//
	// First, the segment may have been recycled, which is possible only once its memtable has left
	// the read state. withFilePinned tests that and sets f.stopped, so it is called with a function
	// that does nothing.
	err = cmp.Or(f.withFilePinned(func(vfs.FS) error { return nil }), err)
	if f.stopped != nil {
		return nil, f.stopped
	}
	// Second, a WAL write may have failed. The segment is then obsolete by the time writes resume.
	if db.failure.Load() != nil {
		return nil, nil
	}
	// Third, memoryTrimmer may have truncated the recycled space during the read.
	if f.hasShrunk() {
		return r.readLog(m)
	}
	return []Damage{f.describeCorruption(err)}, nil
}

// hasShrunk reports whether the file is smaller than when it was opened.
func (f *scrubFile) hasShrunk() bool {
	size, err := f.r.db.opts.FS.Size(f.name)
	return err == nil && size < f.size
}

// readRecords reads the frames of a WAL segment or manifest from position start to end, which must
// be a frame boundary. num is the number of the file, and log is the ID in its header, or 0 for a
// manifest. It calls fn, if not nil, for every record.
func (f *scrubFile) readRecords(
	num, log uint64, start, end wal.Pos, fn func(rec []byte) error,
) error {
	// Do not read the preallocated space after the frames.
	size := min(f.size, wal.HeaderBytes+scrubFrameFactor*int64(end-start))
	r, err := wal.NewReader(wal.Segment{Number: num, R: f, Size: size, Log: log})
	if err != nil {
		return err
	}

	for pos := start; pos < end; {
		if !r.Next() {
			reason := fmt.Sprintf("the records from position %d to %d are missing: %s", pos, end,
				r.Stop())
			return cmp.Or(r.Err(), error(datadir.CorruptAt(f.name, r.Offset(), reason)))
		}

		frame := r.Frame()
		if frame.Pos != pos {
			reason := fmt.Sprintf("frame has position %d, expected %d", frame.Pos, pos)
			return datadir.CorruptAt(f.name, frame.Offset, reason)
		}

		for p := frame.Payload; fn != nil && len(p) > 0; {
			rec, rest, ok := wal.NextRecord(p)
			if !ok {
				return datadir.CorruptAt(f.name, frame.Offset, "truncated record")
			}
			if err := fn(rec); err != nil {
				return datadir.CorruptAt(f.name, frame.Offset, err.Error())
			}
			p = rest
		}
		pos = frame.End()
	}

	return nil
}

// manifestContents is the expected content of the manifest at one point in time.
type manifestContents struct {
	manifest uint64
	end      wal.Pos // end position of its records
	whole    []byte  // the state, encoded by manifest.Canonical
}

// expectedManifest returns what the current manifest must contain. ok is false if that is unknown,
// after a failed append or while writes are rejected.
func (sc *scrubber) expectedManifest() (s manifestContents, ok bool) {
	sc.db.installing.Lock()
	defer sc.db.installing.Unlock()
	return sc.expectedManifestLocked()
}

func (sc *scrubber) expectedManifestLocked() (s manifestContents, ok bool) {
	if sc.db.manifest.Log == nil || sc.db.failure.Load() != nil {
		return s, false
	}
	whole := sc.db.snapshotEdit(sc.db.state.Load().version, &manifest.Edit{})
	return manifestContents{sc.db.manifest.Num, sc.db.manifest.Log.End(),
		manifest.Canonical(whole)}, true
}

// readManifest reads CURRENT and the current manifest and compares them with the in-memory state.
func (r *scrubRun) readManifest() ([]Damage, error) {
	db := r.db
	if err := r.await(scrubPageBytes); err != nil {
		return nil, err
	}

	s, ok := db.scrub.expectedManifest()
	if !ok && db.failure.Load() == nil {
		return nil, db.rotateManifest() // an earlier rotation failed; the old file may be corrupt
	}
	if !ok {
		return nil, nil
	}

	db.scrub.manifestBytes.Store(scrubPageBytes + logBytes(0, s.end))
	always := func(*readState) bool { return true }
	f := &scrubFile{r: r, name: datadir.ManifestName(db.dir, s.manifest), needed: always}
	err := f.open(logBytes(0, s.end))
	if err == nil {
		err = f.compare(s)
	}
	if f.stopped != nil {
		return nil, f.stopped
	}
	if err != nil && f.hasShrunk() {
		return r.readManifest() // a full disk has made an append truncate its prewritten zeros
	}

	// Read CURRENT under the lock, which keeps it from changing. Corruption of a manifest that has
	// been replaced meanwhile no longer matters.
	var found []Damage
	db.installing.Lock()
	defer db.installing.Unlock()

	now, ok := db.scrub.expectedManifestLocked()
	if !ok {
		return nil, nil
	}

	if err != nil && now.manifest == s.manifest {
		found = append(found, f.describeCorruption(err))
	}

	// isAdmitted avoids a wait for the rate limit while the lock is held.
	current := &scrubFile{r: r, name: filepath.Join(db.dir, db.manifest.CurrentName()),
		needed: always, isAdmitted: true}
	text := db.manifest.CurrentText(now.manifest)
	if err := current.compareText(text); err != nil && current.stopped == nil {
		found = append(found, current.describeCorruption(err))
	}
	return found, current.stopped
}

// compareText reads a small file that must hold this text.
func (f *scrubFile) compareText(text string) error {
	f.buffer = make([]byte, scrubPageBytes)
	err := f.withFilePinned(func(fsys vfs.FS) (err error) {
		f.size, err = fsys.Size(f.name)
		return err
	})
	if err != nil {
		return err
	}

	got := make([]byte, min(f.size, int64(len(text))))
	if _, err := f.ReadAt(got, 0); err != nil {
		return err
	}
	if f.size != int64(len(text)) || string(got) != text {
		return &CorruptError{File: f.name, Reason: "the contents differ from what was written"}
	}
	return nil
}

// compare replays the manifest up to s.end and compares the result with s.
func (f *scrubFile) compare(s manifestContents) error {
	var l manifest.State
	if err := f.readRecords(s.manifest, 0, 0, s.end, func(rec []byte) error {
		e, err := manifest.DecodeEdit(rec)
		if err == nil {
			err = l.Apply(e)
		}
		return err
	}); err != nil {
		return err
	}
	if !bytes.Equal(manifest.Canonical(l.Snapshot()), s.whole) {
		return datadir.CorruptAt(f.name, -1, "the manifest differs from the state in memory")
	}
	return nil
}
