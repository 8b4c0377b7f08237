package compaction

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/lsm/procs"
	"kvd/sstable"
)

// yieldBytes is the amount of input merged between yields to the scheduler, about 50 us of work. Go
// preempts a busy goroutine only after 10 ms, which a foreground read would have to wait if every
// processor were compacting. procs.Yielder shares the processor fairly with goroutines that never
// yield.
const yieldBytes = 64 << 10

// Output is a table being written. Add takes entries in ascending order and retains neither key nor
// value. Finish completes the table, and a subsequent Sync makes it durable. Abort removes the
// table and may be called in any state.
//
// Run syncs all outputs of a job together, after the last is finished. Each sync waits for a file
// system journal commit, and consecutive syncs share one. Syncing each table as it is finished
// costs one eighth of a job's time.
type Output interface {
	Add(k sstable.Key, value []byte) error
	EstimatedBytes() uint64
	Finish() (sstable.Meta, error)
	Sync() error
	Abort()
}

// Copier is an optional interface of an Output. CopyEntry adds the current entry of the iterator,
// and reuses its compressed block if possible; see [sstable.Writer.Copy]. The method is not named
// Copy, because an Output that embeds a Writer would then inherit it, and its own Add would be
// bypassed.
type Copier interface {
	CopyEntry(*sstable.TableIter) error
}

// minCopyBytes is the smallest value that is passed to a Copier. An entry that the job has turned
// into a tombstone because it has expired has no value, so its old block is never copied.
const minCopyBytes = 512

// Env provides a job's I/O and its view of the database. With more than one worker, its functions
// are called concurrently.
type Env struct {
	// Workers is the maximum number of subcompactions, which merge disjoint key ranges of the job
	// concurrently. 0 means 1.
	Workers int
	// Read, if not nil, is periodically updated with the number of entries read.
	Read *atomic.Uint64
	// Throttle, if not nil, is called periodically with the working time since the previous call.
	// It may sleep to throttle the job.
	Throttle func(worked time.Duration)
	// Open returns an iterator over an input table. Run closes it. See also TableInput.
	Open func(*sstable.Meta) (sstable.Iterator, error)
	// Create starts an output table for a level.
	Create func(level int) (Output, error)
	// Snapshots are the sequence numbers of the open snapshots, ascending. They must be collected
	// after the Levels from which the job was picked. Any other reader must either pin the inputs,
	// or obtain its sequence number after obtaining the Levels that it reads.
	Snapshots []sstable.Seq
	// Deleted holds the range tombstones that the job may apply. They must be durable, and no
	// snapshot may be older than any of them. An input that they cover entirely is not read.
	Deleted RangeTombstones
	// Expired is the time up to which entries have expired for every reader of the outputs. The job
	// treats them as tombstones. See sstable.Expiry for the unit.
	Expired int64
	// Obsolete, if not nil, reports whether tables outside the job make an entry unnecessary to
	// every reader. The job drops it, with the older versions that no snapshot separates from it.
	Obsolete func(k sstable.Key) bool
}

// filterFor returns a new versionFilter for the entries of j.
func (e *Env) filterFor(j *Job) versionFilter {
	f := makeVersionFilter(e.Snapshots, j.Below)
	f.unordered = !isSortedRun(j.Target)
	f.deleted = e.Deleted
	f.obsolete = e.Obsolete
	return f
}

// Stats counts the work of one job. All counts are zero for a trivial move.
type Stats struct {
	BytesRead, BytesWritten uint64
	EntriesIn, EntriesOut   uint64
	Shadowed, Dropped       uint64 // hidden versions; obsolete tombstones and range-deleted entries
}

// Result holds the output tables of a job, sorted by key and not yet installed.
type Result struct {
	Added []sstable.Meta
	Stats Stats
}

// CountError reports that the entry counts of a job's inputs and outputs do not match, which
// indicates a corrupt input table or faulty memory. The outputs have been removed.
type CountError struct {
	What      string
	Want, Got uint64
}

func (e *CountError) Error() string {
	return fmt.Sprintf("compaction entry count mismatch (%s): expected %d, got %d",
		e.What, e.Want, e.Got)
}

// Run merges the inputs of the job into new tables and returns them without installing them. If it
// fails or ctx is canceled, it removes all outputs. For a trivial move (Job.Move), the result is
// the input table. For a delete-only job (Job.Drop), the result is empty. The rules for which
// entries survive are in version_filter.go.
func Run(ctx context.Context, j Job, c Config, e Env) (Result, error) {
	if j.Move {
		return Result{Added: []sstable.Meta{*j.Inputs[0][0]}}, nil
	}
	if j.Drop {
		return Result{}, nil
	}

	if j.TableBytes == 0 {
		j.TableBytes = c.WithDefaults().TableBytes
	}

	// Divide the key range into parts, and merge each in a subcompaction of its own.
	j = j.withoutCovered(e.Deleted)
	parts := j.split(e.Workers)
	subs := make([]*subcompaction, len(parts))
	merging, mergeCtx := errgroup.WithContext(ctx)
	for i, p := range parts {
		r := &subcompaction{job: &j, part: p, env: &e, filter: e.filterFor(&j)}
		r.splitter.tableBytes = j.TableBytes
		r.splitter.cuts = j.Cuts
		if len(j.Below) > 0 {
			r.splitter.grandparents = j.Below[0]
		}
		subs[i] = r
		merging.Go(func() error { return r.merge(mergeCtx) })
	}

	err := merging.Wait()
	var all Result
	if err == nil {
		all, err = collectResults(&j, subs)
	}

	if err == nil {
		syncing, syncCtx := errgroup.WithContext(ctx)
		for _, r := range subs {
			syncing.Go(func() error { return r.sync(syncCtx) })
		}
		err = syncing.Wait()
	}

	if err != nil {
		for _, r := range subs {
			for _, out := range r.outputs {
				out.Abort()
			}
		}
		return Result{}, err
	}
	return all, nil
}

// collectResults combines the outputs and statistics of the subcompactions, and validates them.
func collectResults(j *Job, subs []*subcompaction) (all Result, err error) {
	all.Stats.BytesRead = j.InputBytes()
	for _, r := range subs {
		for _, m := range r.added {
			if n := len(all.Added); n > 0 &&
				bytes.Compare(all.Added[n-1].Largest.User, m.Smallest.User) >= 0 {
				return all, fmt.Errorf(
					"compaction outputs overlap: one ends at %v, the next starts at %v",
					all.Added[n-1].Largest, m.Smallest)
			}
			all.Added = append(all.Added, m)
			all.Stats.BytesWritten += m.Bytes
		}

		all.Stats.EntriesIn += r.stats.EntriesIn
		all.Stats.EntriesOut += r.stats.EntriesOut
		all.Stats.Shadowed += r.stats.Shadowed
		all.Stats.Dropped += r.stats.Dropped
	}

	return all, all.Stats.check(j)
}

// check verifies that every entry of the inputs was read and accounted for.
func (s *Stats) check(j *Job) error {
	if want := j.inputEntries(); s.EntriesIn != want {
		return &CountError{What: "read from inputs", Want: want, Got: s.EntriesIn}
	}
	if got := s.EntriesOut + s.Shadowed + s.Dropped; got != s.EntriesIn {
		return &CountError{What: "written, shadowed and dropped", Want: s.EntriesIn, Got: got}
	}
	return nil
}

// subcompaction merges one part of a job.
type subcompaction struct {
	job  *Job
	part part
	env  *Env

	filter   versionFilter
	splitter outputSplitter
	out      Output         // the open output, or nil
	copier   Copier         // out, if it is one
	first    sstable.Key    // first key added to out
	written  uint64         // entries added to out
	outputs  []Output       // all that were created, including out
	added    []sstable.Meta // of the finished outputs
	stats    Stats
}

// newMerge returns a merge of the part's inputs, with one child for each sorted run.
func (r *subcompaction) newMerge() *sstable.Merge {
	merge := new(sstable.Merge)
	var inputs []sstable.MergeInput
	add := func(tables []*sstable.Meta) {
		if len(tables) > 0 {
			run := &levelIter{open: r.env.Open, tables: tables, merge: merge, input: len(inputs)}
			inputs = append(inputs, sstable.MergeInput{Iterator: run})
		}
	}

	upper := r.job.Inputs[0]
	if isSortedRun(r.job.Level) {
		add(r.part.overlapping(upper))
	} else {
		for _, run := range sortedRuns(upper) {
			add(r.part.overlapping(run))
		}
	}

	add(r.part.overlapping(r.job.Inputs[1]))
	merge.Init(inputs)
	return merge
}

// sortedRuns partitions L0 tables into a small number of sorted runs. A compaction keeps only one
// table per run open, which matters when there are hundreds of small tables.
func sortedRuns(tables []*sstable.Meta) (runs [][]*sstable.Meta) {
	tables = slices.Clone(tables)
	slices.SortFunc(tables, func(a, b *sstable.Meta) int {
		return sstable.Compare(a.Smallest, b.Smallest)
	})
next:
	for _, m := range tables {
		for i, run := range runs {
			if bytes.Compare(run[len(run)-1].Largest.User, m.Smallest.User) < 0 {
				runs[i] = append(run, m)
				continue next
			}
		}
		runs = append(runs, []*sstable.Meta{m})
	}
	return runs
}

// merge reads the part in key order and writes the entries that the versionFilter keeps.
func (r *subcompaction) merge(ctx context.Context) (err error) {
	m := r.newMerge()
	defer func() {
		err = errors.Join(err, m.Close()) // also closes the input iterators
	}()
	if err := r.copy(ctx, m); err != nil {
		return err
	}
	return r.finish()
}

// copy is the main loop of a merge. It writes the surviving entries of m to the outputs, with or
// without a Copier, and leaves the last output open. throttle.go defines how often it pauses.
func (r *subcompaction) copy(ctx context.Context, m *sstable.Merge) error {
	untilYield := 0       // bytes
	yields := 0           // since the last call of Env.Throttle
	reported := uint64(0) // entries added to Env.Read
	isFirstKept := true   // no version of the current user key has been written
	var yielder procs.Yielder
	began := time.Now()
	for ok := r.part.seekFirst(m); ok; ok = m.Next() {
		k := m.Key()
		if !r.part.belowUpper(k.User) {
			break
		}

		// After every yieldBytes, check for cancellation, report progress and let others run.
		untilYield -= len(k.User) + 8 // with the trailer
		if untilYield < 0 {
			if err := ctx.Err(); err != nil {
				return err
			}

			if r.env.Read != nil {
				r.env.Read.Add(r.stats.EntriesIn - reported)
				reported = r.stats.EntriesIn
			}

			yielder.Yield()
			untilYield += yieldBytes
			yields++
			if r.env.Throttle != nil {
				if worked := time.Since(began); worked >= pauseInterval || yields >= pauseYields {
					r.env.Throttle(worked)
					began = time.Now()
					yields = 0
				}
			}
		}

		r.stats.EntriesIn++
		value := m.Value()
		if k.Kind() == sstable.KindExpiring {
			k, value = sstable.Expire(k, value, r.env.Expired)
		}

		trailer, outcome, newKey, err := r.filter.step(k)
		if err != nil {
			return err
		}

		isFirstKept = isFirstKept || newKey
		switch outcome {
		case shadowed:
			r.stats.Shadowed++
			continue
		case dropped:
			r.stats.Dropped++
			continue
		}

		// The filter may have zeroed the sequence number. That saves only a few bytes, so it is not
		// applied to an entry whose compressed block can otherwise be copied unchanged.
		isCopyable := len(value) >= minCopyBytes && m.Table() != nil && m.Table().IsCopyable()
		if !isCopyable {
			k.Trailer = trailer
		}

		untilYield -= len(value)

		// All versions of a user key must be in one table, so an output can end only before the
		// first.
		if isFirstKept {
			if err := r.ensureOutput(k); err != nil {
				return err
			}
			isFirstKept = false
		}

		if isCopyable && r.copier != nil {
			err = r.copier.CopyEntry(m.Table())
		} else {
			err = r.out.Add(k, value)
		}
		if err != nil {
			return err
		}
		r.written++
		r.stats.EntriesOut++
	}

	return m.Err()
}

// ensureOutput opens an output for the new user key k, unless k belongs in the current one.
func (r *subcompaction) ensureOutput(k sstable.Key) error {
	if r.out != nil {
		if !r.splitter.shouldSplitBefore(k.User, r.out.EstimatedBytes()) {
			return nil
		}
		if err := r.finish(); err != nil {
			return err
		}
	}

	out, err := r.env.Create(r.job.Target)
	if err != nil {
		return err
	}

	r.out = out
	r.copier, _ = out.(Copier)
	r.outputs = append(r.outputs, out)
	r.first = k.Clone()
	r.written = 0
	r.splitter.onNewOutput(k.User)
	return nil
}

// finish completes the open output, if any, and checks its metadata against what was written.
func (r *subcompaction) finish() error {
	if r.out == nil {
		return nil
	}

	m, err := r.out.Finish()
	r.out = nil
	if err != nil {
		return err
	}
	if m.Entries != r.written {
		return &CountError{What: "finished table", Want: r.written, Got: m.Entries}
	}
	if sstable.Compare(m.Smallest, r.first) != 0 {
		return fmt.Errorf("compaction output starts at %v, expected %v", m.Smallest, r.first)
	}
	r.added = append(r.added, m)
	return nil
}

// sync makes all outputs durable.
func (r *subcompaction) sync(ctx context.Context) error {
	for _, out := range r.outputs {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := out.Sync(); err != nil {
			return err
		}
	}
	return nil
}
