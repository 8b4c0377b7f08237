package lsm

import (
	"cmp"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// garbageEstimator estimates the garbage in the value files (see value_files.go): the values whose
// keys have been overwritten or deleted. It draws a sample of the keys of each file, and looks up
// in the tree which of their values are still needed. A pass does that for all files, in the
// background. The estimates only guide compactions, and are not stored. DB.mu guards the fields
// from isRunning on.
type garbageEstimator struct {
	db *DB

	// obsoleted estimates the bytes in value files that flushes have replaced or deleted soon after
	// Open. If the database is closed before background work has collected them, Close does so; see
	// collectValuesAtClose in value_close.go.
	obsoleted atomic.Uint64

	isRunning bool
	updates   uint64 // changes whenever the estimates may have changed
	passes    uint64 // completed passes over all files

	// The inputs of the last pass. Another pass starts only when one of them has changed.
	flushed     sstable.Seq   // the last flushed write
	snapshots   []sstable.Seq // the open snapshots that may need older values
	quarantined int           // the number of corrupt SSTables
	isStale     bool          // since it began, a value file was installed or a read failed
}

// valueSample is the sample of one value file.
type valueSample struct {
	garbage    atomic.Uint64 // estimated bytes
	isObsolete atomic.Bool   // the file is known to be all garbage
	isKnown    atomic.Bool   // this process has estimated the garbage

	minKeys uint64 // see table.sampleKeys

	// Used only by the running pass.
	size int           // number of keys drawn; 0 until the first pass
	live []sstable.Key // those that are not known to be obsolete
}

const (
	// maxSampleKeys gives a standard error of at most 4.4% of a file. Drawing a key reads its
	// value, so files with very large values get smaller samples.
	minSampleKeys, maxSampleKeys = 4, 128
	sampleReadBytes              = 4 << 20

	// After working for estimateSlice, a pass pauses for as long, or for estimatePauseFactor times
	// as long if there are requests.
	estimateSlice       = 10 * time.Millisecond
	estimatePauseFactor = 16
	maxEstimatePause    = 5 * time.Second
	// A fast machine reads tens of megabytes in one slice, and each brief run would repeat that. A
	// slice therefore also ends once its samples without garbage total maxReadInVain bytes.
	maxReadInVain = 2 * sampleReadBytes
)

// startLocked starts a pass if there may be new garbage.
func (g *garbageEstimator) startLocked() {
	db := g.db
	s := g.db.state.Load()
	if g.isRunning || !s.version.hasValueFiles() {
		return
	}

	// Values become garbage through a flush, or when a snapshot that needed them is closed.
	flushed := min(s.flushed(), db.published.Seq()) // an ingestion advances both
	isClosed := func(seq sstable.Seq) bool { return !db.snapshots.AnyIn(seq, seq+1) }
	if flushed == g.flushed && !g.isStale && len(db.quarantined) == g.quarantined &&
		!slices.ContainsFunc(g.snapshots, isClosed) {
		return
	}

	g.flushed = flushed
	g.isStale = false
	g.quarantined = len(db.quarantined)
	g.snapshots = db.snapshots.Separating(0, flushed)
	g.isRunning = true
	db.loops.Go(func() { g.pass(flushed) })
}

// pass updates the estimates of the value files up to the sequence number last, oldest first.
func (g *garbageEstimator) pass(last sstable.Seq) {
	db := g.db
	var yielder procs.Yielder
	var worked time.Duration // in the current slice
	var readInVain uint64    // bytes of its samples that have found no garbage
	mustRetry := false
	requests := newActivity(db)
	for seq := sstable.Seq(0); seq <= last && db.ctx.Err() == nil; {
		began := time.Now()
		end, inVain, err := g.estimateFile(seq)
		if _, isCorrupt := errors.AsType[*CorruptError](err); err != nil && !isCorrupt {
			mustRetry = true
		}

		seq = end + 1
		worked += time.Since(began)
		readInVain += inVain
		yielder.Yield()
		if worked >= estimateSlice || readInVain >= maxReadInVain || seq > last {
			pause := worked
			if requests.isRecent() {
				pause *= estimatePauseFactor
			}
			g.publishAndPause(pause)
			worked = 0
			readInVain = 0
		}
	}

	if mustRetry {
		g.pause(maxEstimatePause)
	}

	db.mu.Lock()
	defer db.mu.Unlock()

	g.isStale = g.isStale || mustRetry
	g.isRunning = false
	g.passes++
	db.writeIdle.armLocked() // the new estimates may call for work in an idle period; see idle.go
	db.work.Broadcast()
}

// publishAndPause wakes the compactor, and then pauses unless disk space is low.
func (g *garbageEstimator) publishAndPause(d time.Duration) {
	db := g.db
	db.mu.Lock()
	g.updates++
	db.work.Broadcast()
	db.mu.Unlock()
	if d > 0 && !db.disk.State().IsLow {
		g.pause(min(d, maxEstimatePause))
	}
}

func (g *garbageEstimator) pause(d time.Duration) {
	select {
	case <-g.db.done:
	case <-time.After(d):
	}
}

// estimateFile updates the estimate of the first value file that ends at or after seq. It returns
// the file's last sequence number, or SeqMax if there is none. If it draws a sample and finds no
// garbage in that, readInVain estimates the bytes that it has read. Each file takes a new read
// state, so that a long pass does not keep obsolete files on the disk.
func (g *garbageEstimator) estimateFile(seq sstable.Seq) (
	end sstable.Seq, readInVain uint64, err error,
) {
	db := g.db
	s := db.acquireState() // not nil, because Close waits for DB.loops
	defer db.releaseState(s)

	files := s.version.tables[ValueLevel]
	i := findValueFile(files, seq)
	if i == len(files) {
		return sstable.SeqMax, 0, nil
	}

	t := files[i]
	db.mu.Lock()
	filter := db.newValueFilterLocked(s, db.published.Seq()) // looks up whether values are needed
	isCorrupt := db.quarantined[t.meta.Num] != ""
	db.mu.Unlock()

	switch {
	case t.sample.isObsolete.Load(): // an obsolete file stays obsolete
	case isCorrupt: // it cannot be rewritten, only dropped
		// The limit MaxUint64 lets the check read any amount of the tree.
		t.sample.isObsolete.Store(filter.isFileObsolete(t.meta, math.MaxUint64))
	case !t.inBackup(): // otherwise a restore has yet to download the file
		readsValues := t.sample.size == 0 // later updates reuse the keys of the first
		err = t.sample.update(t, filter)
		t.reportError(err)
		if readsValues && t.sample.garbage.Load() == 0 {
			readInVain = t.sampleKeys(0) * t.meta.Bytes / t.meta.Entries
		}
	}
	return t.meta.MaxSeq, readInVain, cmp.Or(err, filter.err)
}

// update estimates the garbage of t, which is a local value file.
func (s *valueSample) update(t *table, filter *valueFilter) error {
	if s.size == 0 {
		if err := s.draw(t); err != nil {
			return err
		}
	}

	s.live = slices.DeleteFunc(s.live, filter.isObsolete)
	if len(s.live) == 0 {
		// The whole file may be garbage. Confirm that from the tree, if this is much cheaper than
		// reading the file.
		s.isObsolete.Store(filter.isFileObsolete(t.meta, t.meta.Bytes/16))
	}

	s.garbage.Store(t.meta.Bytes * uint64(s.size-len(s.live)) / uint64(s.size))
	s.isKnown.Store(true)
	return nil
}

// sampleKeys returns the size of a sample of a local value file. The sample has at least minKeys
// keys even if reading them is expensive, but at most twice as many as the file has entries.
func (t *table) sampleKeys(minKeys uint64) uint64 {
	affordable := sampleReadBytes * t.meta.Entries / t.meta.Bytes
	return min(max(affordable, minSampleKeys, minKeys), maxSampleKeys, 2*t.meta.Entries)
}

// draw draws one key from each of several equal parts of a local value file. The offsets are
// random, because evenly spaced ones could miss a regular pattern of deletes.
func (s *valueSample) draw(t *table) error {
	it := t.reader.Load().NewIter(sstable.IterOptions{NoFill: true})
	defer it.Close() // Sample returns its error
	bytes := t.reader.Load().Properties().DataBytes
	keys := make([]sstable.Key, t.sampleKeys(s.minKeys))
	for i := range keys {
		offset := (uint64(i)*bytes + rand.Uint64N(bytes)) / uint64(len(keys))
		var err error
		keys[i], err = it.Sample(offset)
		if err != nil {
			return datadir.WithFile(err, t.name)
		}
	}
	s.size = len(keys)
	s.live = keys
	return nil
}
