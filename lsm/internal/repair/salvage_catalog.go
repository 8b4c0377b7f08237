package repair

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/instance"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/kv"
	"kvd/sstable"
	"kvd/wal"
)

// This file is the first phase of a salvage (see salvage.go): it determines which SSTables and WAL
// segments hold the live data. If the current manifest can be read completely, salvage follows it.
// Otherwise salvage applies every valid edit of all manifests, and uses every file that they do not
// show to be obsolete. That may bring back old data, so it is reported as a loss.
//
// A value file holds large values that the SSTables of the tree refer to (salvage_values.go). A
// tail is the local part of a remote SSTable, whose data is in an object store.

// catalog is the state of the source, as far as its manifests can be read.
type catalog struct {
	// isComplete is set if one manifest was read completely. Otherwise edits are missing, and every
	// SSTable on disk is used unless a readable edit removed it.
	isComplete bool
	// Use state.Ranges only if isComplete is set, because a lost edit may have ended a tombstone.
	state    manifest.State
	obsolete map[uint64]bool // SSTables that are known to be obsolete

	tables     []*salvageTable // the SSTables of the LSM tree, sorted by their first key
	valueFiles []*salvageTable
	logs       []uint64 // numbers of the WAL segment files
}

// salvageTable is an SSTable to salvage.
type salvageTable struct {
	id               sstable.ID
	meta             *sstable.Meta // nil if unknown
	name             string        // path of the file, even if it is missing
	level            int           // -1 if unknown
	from             []byte        // inclusive bounds; nil is unbounded
	to               []byte
	unreadableReason string // why nothing can be read; empty otherwise
	losses           int    // number of unreadable regions
	found            uint64 // number of entries that were read

	isValueFile        bool
	resemblesValueFile bool // its metadata is lost; see mayBeValueFile
	ingested           bool // set only if level is unknown
}

// provesFlush reports whether all writes up to the sequence numbers in t are in SSTables. An
// ingested SSTable that no edit lists proves nothing: a crash may have interrupted its ingestion,
// and its sequence number is then ahead of writes that are only in the WAL.
func (t *salvageTable) provesFlush() bool { return t.level >= 0 || !t.ingested }

// apply applies the next edit and returns the error of manifest.State.Apply. isSnapshot is set for
// the first edit of a manifest, which replaces all earlier state.
func (c *catalog) apply(e *manifest.Edit, isSnapshot bool) error {
	for _, r := range e.Removed {
		c.obsolete[r.Num] = true
	}

	if isSnapshot {
		for num := range c.state.Tables {
			c.obsolete[num] = true
		}
		c.state.Tables = nil
		c.state.Ranges = nil
	}

	for _, a := range e.Added {
		delete(c.obsolete, a.Meta.Num) // moved to another level
	}
	if e.LogSegment < c.state.LogSegment {
		// A segment that is known to be obsolete stays obsolete. Apply ignores the value 0.
		e.LogSegment = 0
	}
	return c.state.Apply(e)
}

// dirFiles lists the file numbers in the source directory.
type dirFiles struct {
	tables, tails, logs, manifests []uint64
	hasTable                       map[uint64]bool // the set of tables
}

// has reports whether the local file of an SSTable exists.
func (f *dirFiles) has(m *sstable.Meta) bool {
	if m.IsRemote() {
		return slices.Contains(f.tails, m.Num)
	}
	return f.hasTable[m.Num]
}

// listSource lists the files of the source by kind, and notes those that salvage skips.
func (s *salvage) listSource() (f dirFiles, err error) {
	names, err := s.fs.List(s.dir)
	if err != nil {
		return f, err
	}

	f.hasTable = make(map[uint64]bool)
	hasCurrent := false
	for _, base := range names {
		switch kind, num := datadir.ParseName(base); kind {
		case datadir.FileTable:
			f.tables = append(f.tables, num)
			f.hasTable[num] = true
		case datadir.FileTail:
			f.tails = append(f.tails, num)
		case datadir.FileLog:
			f.logs = append(f.logs, num)
		case datadir.FileManifest:
			f.manifests = append(f.manifests, num)
		case datadir.FileStubs: // stubs are derived data
		case datadir.FileTemp:
			s.note(filepath.Join(s.dir, base), -1, "temporary file; skipped")
		default:
			isCurrent := base == datadir.CurrentName || base == datadir.RestoringName
			hasCurrent = hasCurrent || isCurrent
			isAuxiliary := base == datadir.LockName || base == datadir.DiskName ||
				base == instance.OriginName || slices.Contains(datadir.ReserveNames[:], base)
			if !isCurrent && !isAuxiliary {
				s.note(filepath.Join(s.dir, base), -1, "not a database file; skipped")
			}
		}
	}

	for _, nums := range [][]uint64{f.tables, f.tails, f.logs, f.manifests} {
		slices.Sort(nums)
	}
	if !hasCurrent && len(f.tables)+len(f.tails)+len(f.logs)+len(f.manifests) == 0 {
		return f, fmt.Errorf("no database found: %w", fs.ErrNotExist)
	}
	return f, nil
}

// readCatalog determines which SSTables and WAL segments to read.
func (s *salvage) readCatalog() error {
	files, err := s.listSource()
	if err != nil {
		return err
	}
	if err := s.readManifests(files); err != nil {
		return err
	}
	if err := s.readApplicationID(files); err != nil {
		return err
	}

	c := &s.catalog
	if c.isComplete && s.isManifestOutdated(files) {
		// The manifest's last edits are missing, which looks like an unsynced tail.
		c.isComplete = false
		s.reportUnknownTables(s.report.Manifest, "the manifest lists a missing file and omits "+
			"existing SSTables, so its last edits may be lost")
	}

	if err := s.findTables(files); err != nil {
		return err
	}

	s.extractValueFiles()

	// Determine up to which sequence number the WAL has been flushed.
	s.flushedSeq = c.state.LastSeq
	for _, t := range c.tables {
		if t.meta != nil && t.unreadableReason == "" && t.provesFlush() {
			s.flushedSeq = max(s.flushedSeq, t.meta.MaxSeq)
		}
	}
	c.logs = files.logs
	return nil
}

// extractValueFiles removes the value files from the tree. Their values may be dead, and they do
// not prove that the other writes of their flush are in an SSTable.
func (s *salvage) extractValueFiles() {
	c := &s.catalog
	usesValueFiles := slices.ContainsFunc(c.tables, func(t *salvageTable) bool {
		return t.isValueFile || (t.meta != nil && t.meta.ReferencedBytes > 0)
	})
	for _, t := range c.tables {
		if usesValueFiles && t.resemblesValueFile {
			t.isValueFile = true
			s.addLoss(Loss{File: t.name, Offset: -1, MayBeOld: allKeys,
				Reason: "the metadata of this SSTable is lost, and it may be a value file; " +
					"salvage used only the values to which other SSTables refer"})
		}
		if t.isValueFile {
			c.valueFiles = append(c.valueFiles, t)
		}
	}
	c.tables = slices.DeleteFunc(c.tables, func(t *salvageTable) bool { return t.isValueFile })
}

// readApplicationID takes the ID from the newest manifest that has one.
func (s *salvage) readApplicationID(files dirFiles) error {
	for _, num := range files.manifests {
		id, err := manifest.ReadApplicationID(s.fs, s.dir, num)
		if err != nil && !isCorruption(err) {
			return err
		}
		if err == nil && id != 0 {
			s.application = id
		}
	}
	return nil
}

// allKeys is the Loss.MayBeOld of a loss that may affect any key. At the end, Salvage replaces it
// with the number of keys in the new database.
const allKeys = ^uint64(0)

// reportUnknownTables reports, as a loss, that the set of live SSTables is unknown.
func (s *salvage) reportUnknownTables(file, reason string) {
	s.report.Manifest = ""
	reason += "; salvage used every SSTable and WAL segment not known to be obsolete, so deleted " +
		"keys may reappear and values may be stale"
	s.addLoss(Loss{File: file, Offset: -1, Reason: reason, MayBeOld: allKeys})
}

// readManifests fills the catalog from the current manifest or, without CURRENT, from the newest
// one. If that fails, it uses every valid edit in any manifest.
func (s *salvage) readManifests(files dirFiles) error {
	current := filepath.Join(s.dir, datadir.CurrentName)
	num, err := datadir.ReadCurrent(s.fs, s.dir)
	if errors.Is(err, datadir.ErrRestoring) { // SSTables that were not downloaded are lost
		current = filepath.Join(s.dir, datadir.RestoringName)
		num, err = datadir.ReadRestoring(s.fs, s.dir)
	}

	// A format of a newer version is not corruption, and this version could misread the files.
	if errors.Is(err, datadir.ErrFormat) && s.isOwnFormat(current) {
		return err
	}
	if err != nil && !isCorruption(err) {
		return err
	}

	// Only the first two formats rule out range tombstones. Without them, a lost WAL write can
	// affect only one key; see salvageLog.resolvePending.
	line, _ := datadir.ReadSmall(s.fs, current)
	format, _, _ := strings.Cut(line, " ")
	predatesRanges := format == datadir.FormatName || format == datadir.FormatApplication
	s.mayHaveRanges = err != nil || !predatesRanges

	isCurrentValid := err == nil
	if !isCurrentValid && len(files.manifests) > 0 {
		num = files.manifests[len(files.manifests)-1]
		s.note(current, -1, "cannot be read ("+reasonOf(err)+"); using the newest manifest")
	}

	hasManifest := isCurrentValid || len(files.manifests) > 0
	if hasManifest {
		err = s.readWholeManifest(num)
		if err == nil {
			return nil
		}
		if !isCorruption(err) {
			return err
		}
	}

	// No manifest can be read completely.
	reason := reasonOf(err)
	if !hasManifest {
		reason = "there is no manifest, and CURRENT cannot be read (" + reason + ")"
	}
	if err := s.readValidEdits(files); err != nil {
		return err
	}

	name := current
	if hasManifest {
		name = datadir.ManifestName(s.dir, num)
	}
	s.reportUnknownTables(name, reason)
	return nil
}

// isOwnFormat reports whether CURRENT was written by some version of this engine.
func (s *salvage) isOwnFormat(name string) bool {
	line, err := datadir.ReadSmall(s.fs, name)
	return err == nil && strings.HasPrefix(line, datadir.FormatFamily)
}

// isCorruption reports whether an error from reading the source means corruption, rather than, for
// example, a lack of file descriptors.
func isCorruption(err error) bool {
	_, corrupt := errors.AsType[*kv.CorruptError](err)
	return corrupt || isMediaError(err) || errors.Is(err, fs.ErrNotExist) ||
		errors.Is(err, datadir.ErrFormat) || errors.Is(err, wal.ErrVersion)
}

// reasonOf returns the text of err for the report, without the file name of a corruption error.
func reasonOf(err error) string {
	if e, ok := errors.AsType[*kv.CorruptError](err); ok {
		return e.Reason
	}
	return err.Error()
}

func (c *catalog) reset() { *c = catalog{obsolete: make(map[uint64]bool)} }

// readWholeManifest reads a manifest as Open does.
func (s *salvage) readWholeManifest(num uint64) error {
	c := &s.catalog
	c.reset()
	err := manifest.Read(s.fs, s.dir, num, func(e *manifest.Edit) error {
		return c.apply(e, false)
	})
	c.isComplete = err == nil
	if err == nil {
		s.report.Manifest = datadir.ManifestName(s.dir, num)
	}
	return err
}

// readValidEdits applies every valid edit of all manifests, oldest first.
func (s *salvage) readValidEdits(files dirFiles) error {
	s.catalog.reset()
	for _, num := range files.manifests {
		f, reason, err := openSource(s.fs, datadir.ManifestName(s.dir, num))
		if err != nil {
			return err
		}
		if reason != "" {
			continue // the caller reports the loss
		}
		err = s.readValidEditsOf(f, num)
		f.Close()
		if err != nil {
			return err
		}
	}

	return nil
}

// readValidEditsOf applies the valid edits of one manifest, skipping its corrupt frames.
func (s *salvage) readValidEditsOf(f *source, num uint64) error {
	r, err := wal.NewReader(wal.Segment{Number: num, R: f, Size: f.size})
	if _, ok := errors.AsType[*wal.CorruptError](err); ok || errors.Is(err, wal.ErrVersion) {
		return nil
	}
	if err != nil {
		return err
	}

	for r.Next() || r.Resync() {
		frame := r.Frame()
		isSnapshot := frame.Pos == 0
		for p := frame.Payload; len(p) > 0; {
			rec, rest, ok := wal.NextRecord(p)
			if !ok {
				break
			}
			if e, err := manifest.DecodeEdit(rec); err == nil {
				_ = s.catalog.apply(e, isSnapshot) // contradictions are expected after a lost edit
			}
			p = rest
			isSnapshot = false
		}
	}

	return r.Err()
}

// isManifestOutdated reports whether the manifest seems outdated: files that it needs are missing,
// and there are SSTables that it does not know.
func (s *salvage) isManifestOutdated(files dirFiles) bool {
	c := &s.catalog
	isFileMissing := c.state.LogSegment != 0 && !slices.Contains(files.logs, c.state.LogSegment)
	for _, a := range c.state.Tables {
		isFileMissing = isFileMissing || !files.has(a.Meta)
	}
	if !isFileMissing {
		return false
	}
	return slices.ContainsFunc(files.tables, func(num uint64) bool {
		_, live := c.state.Tables[num]
		return !live && !c.obsolete[num]
	})
}

// findTables lists the SSTables to read and finds the file of each, by name or, if files were
// renamed, by the ID in the footer.
func (s *salvage) findTables(files dirFiles) error {
	c := &s.catalog

	// Read the ID in the footer of each file.
	idOfFile := make(map[uint64]sstable.ID) // by the number in the file name
	fileOfID := make(map[sstable.ID]uint64) // the inverse
	for _, num := range files.tables {
		id, err := s.readID(num)
		if err != nil {
			return err
		}
		if id != (sstable.ID{}) {
			idOfFile[num] = id
			fileOfID[id] = num
		}
	}

	// Add the SSTables that the manifests list.
	used := make(map[uint64]bool)      // their local files
	usedTails := make(map[uint64]bool) // their tail files
	for _, a := range c.state.Tables {
		t := &salvageTable{id: sstable.ID{Num: a.Meta.Num, UID: a.Meta.UID}, meta: a.Meta,
			level: a.Level, from: a.Meta.Smallest.User, to: a.Meta.Largest.User,
			isValueFile: a.Meta.IsValueFile}
		c.tables = append(c.tables, t)
		if a.Meta.IsRemote() {
			t.name = datadir.TailName(s.dir, a.Meta.Num)
			usedTails[a.Meta.Num] = true
			continue
		}

		num := a.Meta.Num
		if idOfFile[num] != t.id { // also if the footer is unreadable
			if other, ok := fileOfID[t.id]; ok {
				s.note(datadir.TableName(s.dir, other), -1, fmt.Sprintf(
					"the file contains SSTable %d and was used as that SSTable",
					num))
				num = other
			}
		}

		t.name = datadir.TableName(s.dir, num)
		used[num] = true
		if !files.hasTable[num] {
			t.unreadableReason = "the file is missing"
		}
	}

	// A tail that no edit lists may belong to a live remote SSTable, whose data is then lost.
	for _, num := range files.tails {
		if !usedTails[num] && !c.isComplete && !c.obsolete[num] {
			c.tables = append(c.tables, &salvageTable{id: sstable.ID{Num: num}, level: -1,
				name: datadir.TailName(s.dir, num),
				unreadableReason: "no readable manifest names the object that " +
					"holds this SSTable's data"})
		}
	}

	// Add the other SSTables on disk, unless they are known not to be live.
	for _, num := range files.tables {
		if used[num] {
			continue
		}

		isObsolete := c.isComplete || c.obsolete[num]
		if id, ok := idOfFile[num]; ok && !isObsolete {
			isObsolete = c.obsolete[id.Num]
		}
		if isObsolete {
			s.note(datadir.TableName(s.dir, num), -1, "obsolete according to the manifest; skipped")
			continue
		}
		if id, ok := idOfFile[num]; ok && id.Num == 0 { // not stamped, so it was never committed
			s.note(datadir.TableName(s.dir, num), -1, "left by an interrupted ingestion; skipped")
			continue
		}

		if err := s.addUnlisted(num, idOfFile[num]); err != nil {
			return err
		}
	}

	slices.SortFunc(c.tables, func(a, b *salvageTable) int {
		return bytes.Compare(a.from, b.from) // nil is first
	})
	return nil
}

// readID returns the ID in the footer of an SSTable, or the zero ID if the footer is corrupt.
func (s *salvage) readID(num uint64) (id sstable.ID, err error) {
	f, reason, err := openSource(s.fs, datadir.TableName(s.dir, num))
	if err != nil || reason != "" {
		return id, err
	}
	defer f.Close()
	id, err = sstable.ReadID(f, f.size)
	if _, ok := errors.AsType[*sstable.CorruptError](err); ok {
		return sstable.ID{}, nil
	}
	return id, err
}

// addUnlisted adds an SSTable that no edit mentions, with the metadata from its own properties.
func (s *salvage) addUnlisted(num uint64, id sstable.ID) error {
	t := &salvageTable{id: id, name: datadir.TableName(s.dir, num), level: -1}
	if id.Num == 0 {
		t.id.Num = num
	}

	s.catalog.tables = append(s.catalog.tables, t)
	f, reason, err := openSource(s.fs, t.name)
	if err != nil || reason != "" {
		t.unreadableReason = reason
		return err
	}
	defer f.Close()

	r, err := sstable.NewSalvager(f, f.size, t.id, nil, func(sstable.Lost) {})
	if e, ok := errors.AsType[*sstable.CorruptError](err); ok {
		t.unreadableReason = e.Reason
		return nil
	}
	if err != nil {
		return err
	}

	m, ok := r.Meta()
	t.ingested = m.Ingested
	if ok {
		t.id = sstable.ID{Num: m.Num, UID: m.UID}
		t.meta = &m
		t.from, t.to = m.Smallest.User, m.Largest.User
	}

	if t.ingested {
		s.addLoss(Loss{File: t.name, Offset: -1, From: t.from, To: t.to, MayBeOld: allKeys,
			Reason: "no readable manifest lists this ingested SSTable; salvage used it, but its " +
				"ingestion may have failed or been interrupted"})
	}

	t.isValueFile = m.IsValueFile
	t.resemblesValueFile = !ok && !t.ingested && mayBeValueFile(r)
	return r.Err()
}
