package repair

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/kv"
	"kvd/sstable"
	"kvd/wal"
)

// salvageLog applies the readable batches of the WAL to the new database, which is the third phase
// of a salvage (see salvage.go). The WAL stores batches in frames, each with its own checksum.
//
// An unreadable region does not tell which writes it held. Its loss therefore stays pending until
// the next valid batch, whose sequence number shows how many writes are missing, if any. For
// example, if the batch before the region ended at 10 and the one after it begins at 14, three
// writes are lost.
type salvageLog struct {
	s        *salvage
	segments []wal.Segment
	files    map[uint64]*source // by segment number
	absent   []absentSegment    // by number

	last    sstable.Seq     // last sequence number applied
	pending []*Loss         // losses whose sequence numbers the next valid batch will determine
	used    map[uint64]bool // segments from which a batch was applied
}

// absentSegment is a WAL segment that may be needed but cannot be read.
type absentSegment struct {
	num        uint64
	name       string
	reason     string
	isReported bool // already reported as the cause of a gap
}

// writeLog applies the WAL. If recovery would accept the WAL, it stops where recovery would.
// Otherwise it uses every valid frame.
func (s *salvage) writeLog() error {
	l := &salvageLog{s: s, files: make(map[uint64]*source), used: make(map[uint64]bool),
		last: s.flushedSeq}
	defer l.close()

	if err := l.open(); err != nil {
		return err
	}

	// The catalog is what could be read of the manifests. If that does not include the start of the
	// WAL, NoPos marks the start as unknown.
	c := &s.catalog
	start := c.state.LogStart
	if c.state.LogSegment == 0 && !c.isComplete {
		start = wal.NoPos
	}

	// A dry run of recovery finds the end of the WAL, if the WAL is intact.
	end := wal.NoPos
	var suffix seqRun
	result, err := wal.Recover(l.segments, start, suffix.extend)
	switch {
	case err == nil && len(l.absent) == 0 && result.End >= c.state.LogEnd:
		end = result.End

		// l.last comes from the SSTables on disk. A flush may write two SSTables, and without a
		// complete manifest, salvage may have found only one of an interrupted flush. Writes up to
		// l.last may then be missing, so lower l.last to the start of the last run of batches (see
		// seqRun), which makes applyFrame apply all of that run. It is harmless to apply a batch
		// again if all later ones follow.
		if !c.isComplete && suffix.after < l.last && l.last <= suffix.last {
			l.last = max(suffix.after, c.state.LastSeq)
		}
		if result.Torn {
			s.note(l.lastName(), -1, fmt.Sprintf("torn write after WAL position %d: discarded %d "+
				"unsynced bytes, as normal recovery does", end, result.Dropped))
		}

	case err == nil:
	// A segment is absent or the WAL ends too early, so salvage reads all that there is.

	default:
		if _, ok := errors.AsType[*wal.CorruptError](err); !ok {
			return err
		}
	}

	reached, err := wal.Salvage(l.segments, start, end, l.applyFrame, l.recordGap)
	if err != nil {
		return err
	}

	l.finish(reached)
	s.report.Segments = len(l.used)
	return nil
}

// seqRun is the latest run of consecutive sequence numbers in a WAL: (after, last]. An ingestion
// takes numbers without writing to the WAL, so it ends a run.
type seqRun struct{ after, last sstable.Seq }

// extend adds the next record of the WAL to the run, or begins a new run with it.
func (r *seqRun) extend(record []byte) error {
	if _, base, count, err := walfile.OpenBatch(record); err == nil { // applyFrame reports errors
		if base != r.last+1 {
			r.after = base - 1
		}
		r.last = base + sstable.Seq(count) - 1
	}
	return nil
}

// open opens the needed segments. It identifies them by their headers, because files may have been
// renamed.
func (l *salvageLog) open() error {
	c := &l.s.catalog
	for _, num := range c.logs {
		if err := l.openSegment(num); err != nil {
			return err
		}
	}

	slices.SortFunc(l.segments, func(a, b wal.Segment) int {
		return cmp.Compare(a.Number, b.Number)
	})
	l.dropForeign()

	if num := c.state.LogSegment; num != 0 && l.files[num] == nil && !l.isAbsent(num) {
		first := absentSegment{num: num, name: datadir.LogName(l.s.dir, num),
			reason: "the file is missing, but the manifest needs it"}
		l.absent = slices.Insert(l.absent, 0, first)
	}
	return nil
}

// dropForeign skips the segments of other databases. If no manifest has the database ID, it takes
// the ID from the last segment.
func (l *salvageLog) dropForeign() {
	id := l.s.catalog.state.DatabaseID
	if n := len(l.segments); n > 0 && id == 0 {
		id = l.segments[n-1].Log
	}
	l.segments = slices.DeleteFunc(l.segments, func(g wal.Segment) bool {
		foreign := id != 0 && g.Log != id
		if foreign {
			f := l.files[g.Number]
			l.s.note(f.name, -1, fmt.Sprintf("the segment belongs to WAL %016x, not %016x; skipped",
				g.Log, id))
			f.Close()
			delete(l.files, g.Number)
		}
		return foreign
	})
}

// openSegment opens the file that is named as segment num.
func (l *salvageLog) openSegment(num uint64) error {
	name := datadir.LogName(l.s.dir, num)
	oldestNeeded := l.s.catalog.state.LogSegment
	f, reason, err := openSource(l.s.fs, name)
	if err != nil {
		return err
	}

	var h wal.Header
	if reason == "" {
		h, err = wal.ReadHeader(f, f.size)
		_, corrupt := errors.AsType[*wal.CorruptError](err)
		if err != nil && !corrupt && !errors.Is(err, wal.ErrVersion) {
			f.Close()
			return err
		}
		if err != nil {
			reason = headerReason(err)
		}
	}

	switch {
	case reason != "" && num < oldestNeeded:
		l.s.note(name, -1, "obsolete WAL segment; skipped")
	case reason != "":
		l.absent = append(l.absent, absentSegment{num: num, name: name, reason: reason})
	case h.Segment < oldestNeeded:
		l.s.note(name, -1, fmt.Sprintf("WAL segment %d is obsolete; skipped", h.Segment))
	case l.files[h.Segment] != nil:
		l.s.note(name, -1, fmt.Sprintf("duplicate of WAL segment %d; skipped", h.Segment))
	default:
		if h.Segment != num {
			l.s.note(name, -1, fmt.Sprintf(
				"the file contains WAL segment %d and was used as that segment", h.Segment))
		}
		l.files[h.Segment] = f
		l.segments = append(l.segments, wal.Segment{
			Number: h.Segment, R: f, Size: f.size, Log: h.Log,
		})
		return nil
	}

	if f != nil {
		f.Close()
	}
	return nil
}

// lastName returns the path of the last segment.
func (l *salvageLog) lastName() string {
	return l.files[l.segments[len(l.segments)-1].Number].name
}

func headerReason(err error) string {
	if e, ok := errors.AsType[*wal.CorruptError](err); ok {
		return e.Reason
	}
	return err.Error()
}

func (l *salvageLog) isAbsent(num uint64) bool {
	return slices.ContainsFunc(l.absent, func(a absentSegment) bool { return a.num == num })
}

func (l *salvageLog) close() {
	for _, f := range l.files {
		f.Close()
	}
}

// recordGap records an unreadable region of the WAL. Loss.MayBeOld bounds the number of keys that
// the loss may have left stale, and allKeys means that any key may be.
func (l *salvageLog) recordGap(g wal.Gap) error {
	loss := Loss{File: datadir.LogName(l.s.dir, g.Segment), Offset: g.Offset, Reason: fmt.Sprintf(
		"no valid frame between WAL positions %d and %d", g.From, g.To)}
	if g.From == wal.NoPos {
		loss.MayBeOld = allKeys
		loss.Reason = fmt.Sprintf("no valid frame before WAL position %d", g.To)
	}
	if f := l.files[g.Segment]; f != nil {
		loss.File = f.name
	}

	// An absent segment at or after the start of the gap is its cause.
	for i := range l.absent {
		if a := &l.absent[i]; !a.isReported && a.num >= g.Segment {
			loss.File = a.name
			loss.Offset = -1
			a.isReported = true
			loss.Reason = a.reason + "; " + loss.Reason
			break
		}
	}
	l.pending = append(l.pending, &loss)
	return nil
}

// applyFrame applies the batches of a frame.
func (l *salvageLog) applyFrame(segment uint64, f wal.Frame) error {
	for p := f.Payload; len(p) > 0; {
		rec, rest, ok := wal.NextRecord(p)
		if !ok {
			l.recordMalformed(segment, f, "malformed record in a valid frame")
			return nil
		}

		p = rest

		// Decode the whole batch first, so that a malformed one is not applied in part.
		ops, base, count, err := walfile.OpenBatch(rec)
		n := uint32(0)
		check := ops
		for err == nil && check.Next() {
			n++
		}
		if err != nil || check.Err != nil || n != count {
			l.recordMalformed(segment, f, "malformed batch in a valid frame")
			continue
		}

		l.resolvePending(base, Loss{File: l.files[segment].name, Offset: f.Offset})
		last := base + sstable.Seq(count) - 1
		if last <= l.last {
			continue // already in SSTables
		}

		l.last = last
		if err := l.apply(rec, ops); err != nil {
			return err
		}
		l.used[segment] = true
		l.s.report.Records++
	}

	return nil
}

// recordMalformed adds a pending loss for a frame that has a valid checksum but cannot be decoded.
func (l *salvageLog) recordMalformed(segment uint64, f wal.Frame, reason string) {
	name := l.files[segment].name
	l.pending = append(l.pending, &Loss{File: name, Offset: f.Offset, Reason: reason})
}

// resolvePending assigns sequence numbers to the pending losses, which precede a batch at base. A
// region whose writes are all in SSTables is not a loss. at is the location of the batch.
func (l *salvageLog) resolvePending(base sstable.Seq, at Loss) {
	// Sequence numbers may also be missing without an unreadable region. That counts as a loss only
	// if a manifest was read completely.
	if base > l.last+1 && len(l.pending) == 0 && l.s.catalog.isComplete {
		at.Reason = "gap in the sequence numbers of the WAL"
		l.pending = append(l.pending, &at)
	}

	for _, loss := range l.pending {
		if base <= l.last+1 {
			l.s.note(loss.File, loss.Offset, loss.Reason+"; its writes are already in SSTables")
			continue
		}

		loss.FirstSeq = l.last + 1
		loss.LastSeq = base - 1
		if loss.MayBeOld != allKeys { // otherwise the start of the lost region is unknown
			loss.Entries = uint64(base - 1 - l.last)
			loss.MayBeOld = loss.Entries
			if l.s.mayHaveRanges { // one range deletion can affect any key
				loss.MayBeOld = allKeys
			}
		}
		l.s.addLoss(*loss)
	}
	l.pending = l.pending[:0]
}

// apply adds the writes of a record to the output batch. It never splits a record between batches.
func (l *salvageLog) apply(rec []byte, ops kv.Writes) error {
	s := l.s
	if s.batch.Len() > 0 && s.batch.Bytes()+len(rec) > batchTargetBytes {
		if err := s.flush(); err != nil {
			return err
		}
	}

	for ops.Next() {
		switch ops.Kind {
		case kv.KindPut, kv.KindExpiring:
			s.addPut(ops.Kind, ops.Key, ops.Value)
		case kv.KindDelete:
			s.batch.Delete(ops.Key)
		case kv.KindDeleteRange:
			s.batch.DeleteRange(ops.Key, ops.Value)
		}
	}
	return nil
}

// finish reports the losses at the end of the WAL, which was read up to the position reached.
func (l *salvageLog) finish(reached wal.Pos) {
	end := l.s.catalog.state.LogEnd // 0 unless the database was closed cleanly
	endsEarly := end > 0 && (reached == wal.NoPos || reached < end)
	if endsEarly && len(l.pending) == 0 {
		loss := Loss{File: l.s.report.Manifest, Offset: -1, Reason: fmt.Sprintf("the WAL ended "+
			"at position %d when the database was closed, but now ends at %d", end, reached)}
		if len(l.segments) > 0 {
			loss.File = l.lastName()
		}
		l.pending = append(l.pending, &loss)
	}

	for i := range l.absent {
		a := &l.absent[i]
		switch {
		case a.isReported:
		// The loss of a gap names this segment already.
		case end > 0 && !endsEarly:
			l.s.note(a.name, -1, a.reason+"; the WAL is complete without this segment")
		default:
			l.pending = append(l.pending, &Loss{File: a.name, Offset: -1, Reason: a.reason})
		}
	}

	for _, f := range l.files {
		if f.badOffset >= 0 {
			l.pending = append(l.pending, &Loss{File: f.name, Offset: f.badOffset,
				Reason: "disk read error at this offset"})
		}
	}

	for _, loss := range l.pending {
		loss.FirstSeq = l.last + 1
		loss.MayBeOld = allKeys
		l.s.addLoss(*loss)
	}
	l.pending = nil
}
