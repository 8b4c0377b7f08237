package repair

import (
	"errors"
	"fmt"
	"path/filepath"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// This file is the part of [Verify] that checks logs. It checks the WAL, and verify.go also calls
// reportGaps for a manifest that cannot be read, which has the same format. A log is a sequence of
// checksummed frames (see package wal). Each frame records its position in the log, and the
// position up to which the log had been synced. A gap between frames is corruption only if it lies
// before a synced position. Otherwise a crash may have left it.
//
// A Layout (inspect.go) holds what the manifest says about the WAL. LogSegment is the oldest
// segment that recovery needs, and LogStart is the position of its first record. LogEnd is the end
// of the WAL after a clean Close, which has synced it, and otherwise 0.
//
// checker.report ignores a nil error, so results are passed to it unchecked.

// logFile is an open WAL segment or manifest. Both have the same format.
type logFile struct {
	name    string
	file    vfs.File
	segment wal.Segment
}

func (f logFile) close() { _ = f.file.Close() } // opened only for reading

func (c *checker) open(name string, num uint64) (logFile, error) {
	f, size, err := datadir.OpenSized(c.fs, name)
	if err != nil {
		return logFile{}, err
	}
	return logFile{name, f, wal.Segment{Number: num, R: f, Size: size}}, nil
}

// checkLog checks the WAL segments that recovery needs. It runs the recovery code, so a torn tail
// is not corruption here either. Only if that fails does it search for all corrupt regions.
func (c *checker) checkLog(l *Layout) {
	hasAllSegments := true
	first := datadir.LogName(l.Dir, l.LogSegment)
	if l.LogSegment != 0 && (len(l.Logs) == 0 || l.Logs[0] != first) {
		c.report(first, datadir.CorruptAt(first, -1,
			"the file is missing, but the manifest needs it"))
		hasAllSegments = false
	}

	var files []logFile
	for _, name := range l.Logs {
		c.seen(name)
		_, num := datadir.ParseName(filepath.Base(name))
		f, err := c.open(name, num)
		if err != nil {
			c.report(name, err)
			hasAllSegments = false
			continue
		}
		defer f.close()
		f.segment.Log = l.DatabaseID
		files = append(files, f)
		c.report(name, wal.VerifyHeader(f.segment))
	}

	c.result.Segments = len(files)
	c.result.LastSeq = l.LastSeq
	if len(files) == 0 {
		return
	}

	errorsBefore := len(c.result.Damages)
	var err error
	if hasAllSegments {
		err = c.recover(l, files)
		if err == nil {
			return
		}
	}

	c.reportGaps(files, l, true) // true: the records are batches

	// If err is corruption, recover has reported it already. Any other error is reported here,
	// unless reportGaps has found corruption that explains it.
	if _, ok := errors.AsType[*kv.CorruptError](err); !ok && len(c.result.Damages) == errorsBefore {
		c.report(files[0].name, err)
	}
}

// recover reads the log as Open does.
func (c *checker) recover(l *Layout, files []logFile) error {
	var segments []wal.Segment
	for _, f := range files {
		segments = append(segments, f.segment)
	}

	result, err := wal.Recover(segments, l.LogStart, func(rec []byte) error {
		// The argument true requires the batch to follow LastSeq without a gap.
		last, err := walfile.CheckBatch(rec, c.result.LastSeq, true)
		if err == nil {
			c.result.LastSeq = last
		}
		return err
	})

	c.result.Records = result.Records
	c.result.TornBytes = result.Dropped
	if e, ok := errors.AsType[*wal.CorruptError](err); ok {
		err = datadir.WithFile(err, datadir.LogName(l.Dir, e.Segment))
	}
	if err == nil && result.End < l.LogEnd {
		err = walfile.TruncatedError(l.Dir, result, l.LogEnd)
	}
	if e, ok := errors.AsType[*kv.CorruptError](err); ok {
		c.report(e.File, err)
	}
	return err
}

// reportGaps reports every place in a corrupt log where synced records are missing. l describes the
// log and may be nil. batches is set if the records are batches rather than manifest edits.
func (c *checker) reportGaps(files []logFile, l *Layout, batches bool) {
	g := &gapFinder{c: c, batches: batches, end: wal.NoPos}
	if l != nil {
		g.end = l.LogStart
		g.synced = l.LogEnd
	}
	for _, f := range files {
		g.scanFile(f)
	}
	if g.tail != nil {
		g.gaps = append(g.gaps, *g.tail)
	}

	// A gap after the last sync is a torn write, which a crash may leave.
	for _, at := range g.gaps {
		if at.pos < g.synced {
			c.report(at.file, datadir.CorruptAt(at.file, at.offset, fmt.Sprintf(
				"the records from position %d are missing, although the log was synced up to %d",
				at.pos, g.synced)))
		}
	}
}

// gapFinder walks the frames of a log, skipping corrupt ones.
type gapFinder struct {
	c       *checker
	batches bool // the records are batches, whose sequence numbers are checked

	gaps    []gap
	tail    *gap        // end of the previous file; a gap unless the next file continues there
	end     wal.Pos     // end of the previous frame; NoPos if there is none
	synced  wal.Pos     // the log is known to have been synced up to here
	last    sstable.Seq // last sequence number of the previous batch
	follows bool        // the next batch comes right after last
}

// gap is a discontinuity in the sequence of records.
type gap struct {
	file   string
	offset int64
	pos    wal.Pos
}

// scanFile records the gaps in f, and between the previous file and f. They are only candidates,
// because a later frame may still raise g.synced. There are two kinds:
//
//   - Within a file, Next returns only a frame that continues the previous one. If there is none,
//     Resync searches for a later valid frame, and what it has jumped over is a gap.
//   - The end of a file looks the same whether or not frames were lost there. It is kept in g.tail,
//     and becomes a gap unless the first frame of the next file continues at that position.
func (g *gapFinder) scanFile(f logFile) {
	r, err := wal.NewReader(f.segment)
	if err != nil {
		g.unreadable(f, err)
		return
	}

	for found := 0; found < maxErrorsPerFile; {
		at := r.Offset()
		more := r.Next()
		jumped := false // over a corrupt region
		if !more && r.Err() == nil {
			more = r.Resync()
			jumped = more
		}
		if err := r.Err(); err != nil {
			g.unreadable(f, err)
			return
		}

		if !more {
			g.tail = &gap{f.name, at, g.end} // the next frame, if there is one, decides
			return
		}

		frame := r.Frame()

		// pos is where the frame should begin. Without a previous frame that is unknown, but any
		// missing records lie before this frame. The position just before it represents them, so
		// that their gap is reported if the log was synced at least up to this frame.
		pos := g.end
		if pos == wal.NoPos {
			pos = max(frame.Pos, 1) - 1
		}

		if jumped {
			g.gaps = append(g.gaps, gap{f.name, at, pos})
			found++
		} else if g.tail != nil && frame.Pos > pos {
			g.gaps = append(g.gaps, *g.tail)
		}

		// Sequence numbers must be consecutive only if no records are missing before this frame.
		g.follows = g.follows && !jumped && frame.Pos == pos
		g.tail = nil
		g.end = frame.End()
		g.synced = max(g.synced, frame.Durable)
		if err := g.checkFrame(frame); err != nil {
			g.c.report(f.name, datadir.CorruptAt(f.name, frame.Offset, err.Error()))
			g.follows = false
			found++
		}
	}
}

// unreadable reports that the rest of f cannot be read. It resets the position, because records
// that seem to be missing later may be in f.
func (g *gapFinder) unreadable(f logFile, err error) {
	g.c.report(f.name, err)
	g.end = wal.NoPos
	g.tail = nil
	g.follows = false
}

// checkFrame decodes the records of a valid frame.
func (g *gapFinder) checkFrame(f wal.Frame) error {
	for p := f.Payload; len(p) > 0 && g.batches; {
		rec, rest, ok := wal.NextRecord(p)
		if !ok {
			return errors.New("malformed record in a valid frame")
		}
		last, err := walfile.CheckBatch(rec, g.last, g.follows)
		if err != nil {
			return err
		}
		g.last = last
		g.follows = true
		p = rest
	}
	return nil
}
