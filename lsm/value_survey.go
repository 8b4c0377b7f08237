package lsm

import (
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// valueSurveyor estimates the garbage in the value files, by looking up a sample of the keys of
// each. The estimates only guide compactions, and are not stored. DB.mu guards the fields.
type valueSurveyor struct {
	db *DB

	isActive   bool // a survey is running, or the pause after it
	hasNewFile bool // a value file was installed after the last survey began

	// What the outcome of the last survey depended on.
	flushed   sstable.Seq
	snapshots []sstable.Seq
}

// valueSample is the sample of one value file.
type valueSample struct {
	garbage atomic.Uint64 // estimated bytes

	// Used only by the running survey.
	size int           // number of keys drawn; 0 until the first survey
	live []sstable.Key // those that are not known to be obsolete
}

const (
	// sampleKeys gives a standard error of at most 4.4% of a file.
	sampleKeys = 128
	// surveyPause is the time between surveys, as a multiple of the time that their lookups take.
	surveyPause = 16
)

// startLocked starts a survey if there may be new garbage.
func (vs *valueSurveyor) startLocked() {
	db, s := vs.db, vs.db.state.Load()
	if vs.isActive || !s.version.hasValueFiles() || s.checkRestored() != nil {
		return
	}
	flushed := s.flushed() // an ingestion advances it too
	isClosed := func(seq sstable.Seq) bool { return !db.snapshots.AnyIn(seq, seq+1) }
	if flushed == vs.flushed && !vs.hasNewFile && !slices.ContainsFunc(vs.snapshots, isClosed) {
		return
	}
	vs.flushed = flushed
	vs.hasNewFile = false
	vs.snapshots = db.snapshots.Separating(0, flushed)
	vs.isActive = true
	db.jobs++
	go vs.run()
}

func (vs *valueSurveyor) run() {
	db := vs.db
	var yielder procs.Yielder
	var worked time.Duration
	for seq := sstable.Seq(0); seq <= vs.flushed && db.ctx.Err() == nil; {
		last, took := vs.surveyFile(seq)
		seq = last + 1
		worked += took
		yielder.Yield()
	}
	db.mu.Lock()
	defer db.mu.Unlock()
	db.jobs--
	db.writeIdle.armLocked()
	db.work.Broadcast()
	time.AfterFunc(surveyPause*worked, func() {
		db.mu.Lock()
		defer db.mu.Unlock()
		vs.isActive = false
		db.work.Broadcast()
	})
}

// surveyFile updates the estimate of the first value file that ends at or after seq. It returns the
// file's last sequence number, or SeqMax if there is none, and the duration of the lookups. Each
// file takes a new read state, so that a long survey does not keep obsolete files on the disk.
func (vs *valueSurveyor) surveyFile(seq sstable.Seq) (last sstable.Seq, took time.Duration) {
	db := vs.db
	s := db.acquireState() // not nil, because Close waits for DB.jobs
	defer db.releaseState(s)
	files := s.version.tables[ValueLevel]
	i := findValueFile(files, seq)
	if i == len(files) {
		return sstable.SeqMax, 0
	}
	t := files[i]
	if t.sample.size == 0 {
		if err := t.drawSample(); err != nil { // the next survey tries again
			t.reportError(err)
			return t.meta.MaxSeq, 0
		}
	}
	db.mu.Lock()
	began := time.Now()
	filter := db.newValueFilterLocked(s)
	db.mu.Unlock()
	t.sample.live = slices.DeleteFunc(t.sample.live, filter.isObsolete)
	obsolete := t.sample.size - len(t.sample.live)
	t.sample.garbage.Store(t.meta.Bytes * uint64(obsolete) / uint64(t.sample.size))
	return t.meta.MaxSeq, time.Since(began)
}

// drawSample draws one key from each of several equal parts of a local value file. The offsets are
// random, because evenly spaced ones could miss a regular pattern of deletes.
func (t *table) drawSample() error {
	it := t.reader.NewIter(sstable.IterOptions{NoFill: true})
	defer it.Close() // Sample returns its error
	bytes := t.reader.Properties().DataBytes
	keys := make([]sstable.Key, min(sampleKeys, 2*t.meta.Entries))
	for i := range keys {
		offset := (uint64(i)*bytes + rand.Uint64N(bytes)) / uint64(len(keys))
		var err error
		if keys[i], err = it.Sample(offset); err != nil {
			return datadir.WithFile(err, t.name)
		}
	}
	t.sample.size = len(keys)
	t.sample.live = keys
	return nil
}
