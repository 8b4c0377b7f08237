// Package steady counts what a storage engine writes and reads in a steady state. All sizes of the
// engine are divided by Run.Scale when it is opened, so that megabytes of data have the shape of a
// large database. The package is not part of the stable API.
//
// A run loads sorted keys, writes a share of that amount to fill the upper levels, and measures
// another such share. After each batch it waits for the compactions, so that the counts do not
// depend on the speed of the machine.
package steady

import (
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"time"
)

const (
	keyBytes, valueBytes = 32, 368
	pairBytes            = keyBytes + valueBytes
	// batchesPerMemtable sets the size of a batch of writes, as a fraction of a memtable. It also
	// sets the rate of the reads, because one seek and getsPerBatch gets follow each batch.
	batchesPerMemtable = 8
	// The point at which a memtable is full depends on the random heights in its skip list. To be
	// repeatable, a measurement flushes earlier, after batchesPerFlush batches.
	batchesPerFlush = 6
	getsPerBatch    = 4
	batchesPerRun   = 3    // batches between two calls of Run.Reopen
	timeSeries      = 1000 // prefixes of the workload "series"
	tenants         = 20   // key ranges of the workload "tenants"
)

// Workloads are the values of Run.Workload. "hash" inserts keys at random places, "series" appends
// to 1,000 prefixes, and "expiring" inserts keys that live until a tenth of the data is written.
// "churn" deletes the oldest of scattered keys for each new one. "documents" deletes the range of a
// key before it writes the key again, and "tenants" does that for a twentieth of the keys at once.
var Workloads = []string{"uniform", "zipf", "hash", "series", "queue", "expiring", "churn",
	"documents", "tenants"}

// Engine is a database under test.
type Engine interface {
	// Put writes a pair, which expires unless ttl is 0.
	Put(key, value []byte, ttl time.Duration) error
	Delete(key []byte) error
	DeleteRange(lower, upper []byte) error
	Get(key []byte) error
	SeekGE(key []byte) error
	Flush() error
	Stats() Stats
}

// Stats is the state of an Engine.
type Stats struct {
	IsBusy  bool    // a flush or a compaction is running or due
	Written float64 // bytes of all SSTables so far
	Stored  float64 // bytes of the current SSTables
	Blocks  float64 // lookups in the block cache so far
	Runs    float64 // sorted runs that a seek merges
}

// Run describes one measurement.
type Run struct {
	Workload  string
	Scale     int           // the divisor of the engine's sizes; a memtable has 64 MiB / Scale
	DataBytes int           // size of the loaded keys and values
	Share     float64       // the fraction of DataBytes that each phase writes
	Pause     time.Duration // after each batch
	Rest      time.Duration // before the resting space is measured
	// Reopen, if set, closes and opens the engine. It takes the place of the flushes.
	Reopen func() error
}

// Result is the outcome of the measured phase.
type Result struct {
	// Written is the write amplification: the bytes of SSTables written per byte of user data.
	// PeakSpace and RestingSpace are the size of the SSTables per byte of live data: the maximum
	// after any batch and its compactions, and the value after Run.Rest.
	Written, PeakSpace, RestingSpace float64
	BlocksPerGet, BlocksPerSeek      float64 // mean lookups in the block cache
	Runs                             float64 // mean number of sorted runs that a seek merges
}

// runner is the state of a Run.
type runner struct {
	Run
	engine             Engine
	source             *rand.ChaCha8
	random             *rand.Rand
	zipf               *rand.Zipf
	loaded, step, live int // pairs loaded at the start, writes since then, and pairs that exist
	batch              int // writes per batch
}

// Measure executes r on an empty engine.
func (r Run) Measure(e Engine) (Result, error) {
	n := r.DataBytes / pairBytes / timeSeries * timeSeries
	w := &runner{Run: r, engine: e, source: rand.NewChaCha8([32]byte{}), loaded: n, live: n,
		batch: 64 << 20 / r.Scale / pairBytes / batchesPerMemtable}
	w.random = rand.New(w.source)
	w.zipf = rand.NewZipf(w.random, 1.01, 1, uint64(n-1))

	for i := range n {
		if err := w.put(w.loadedKey(i), 0); err != nil {
			return Result{}, err
		}
		if (i+1)%(batchesPerFlush*w.batch) == 0 || i == n-1 {
			if err := e.Flush(); err != nil {
				return Result{}, err
			}
			w.settle(0)
		}
	}

	w.settle(r.Rest)
	if _, err := w.phase(); err != nil {
		return Result{}, err
	}

	result, err := w.phase()
	result.RestingSpace = w.settle(r.Rest).Stored / float64(w.live*pairBytes)
	return result, err
}

// phase writes Run.Share of the data in batches, and samples the cost of reads after each.
func (w *runner) phase() (r Result, err error) {
	batches := float64(int(w.Share*float64(w.loaded)) / w.batch)
	before := w.engine.Stats()
	for i := 0; i < int(batches) && err == nil; i++ {
		for range w.batch {
			err = errors.Join(err, w.write())
			w.step++
		}

		if w.Reopen == nil && w.step%(batchesPerFlush*w.batch) == 0 {
			err = errors.Join(err, w.engine.Flush())
		} else if w.Reopen != nil && w.step%(batchesPerRun*w.batch) == 0 {
			err = errors.Join(err, w.Reopen())
		}

		settled := w.settle(w.Pause)
		for range getsPerBatch {
			err = errors.Join(err, w.engine.Get(w.existingKey()))
		}

		afterGets := w.engine.Stats().Blocks
		err = errors.Join(err, w.engine.SeekGE(w.existingKey()))
		r.BlocksPerSeek += (w.engine.Stats().Blocks - afterGets) / batches
		r.BlocksPerGet += (afterGets - settled.Blocks) / getsPerBatch / batches
		r.Runs += settled.Runs / batches
		r.PeakSpace = max(r.PeakSpace, settled.Stored/float64(w.live*pairBytes))
		w.settle(0)
	}
	r.Written = (w.engine.Stats().Written - before.Written) / batches / float64(w.batch*pairBytes)
	return r, err
}

// settle pauses, and then waits until the engine has no work.
func (w *runner) settle(pause time.Duration) Stats {
	for time.Sleep(pause + time.Microsecond); ; time.Sleep(time.Millisecond) {
		if s := w.engine.Stats(); !s.IsBusy {
			return s
		}
	}
}

func (w *runner) write() error {
	switch w.Workload {
	case "uniform":
		return w.put(w.existingKey(), 0)
	case "zipf":
		// Knuth's multiplicative hash scatters the hot keys over the key space.
		return w.put(key(int(w.zipf.Uint64()*2654435761%uint64(w.loaded)), 0), 0)
	case "hash":
		w.live++
		return w.put(key(w.random.IntN(w.loaded), 1+w.step), 0)
	case "series":
		w.live++
		return w.put(key(w.step%timeSeries, (w.loaded+w.step)/timeSeries), 0)
	case "queue":
		return errors.Join(w.put(key(w.loaded+w.step, 0), 0), w.engine.Delete(key(w.step, 0)))
	case "expiring":
		ttl := w.Pause * time.Duration(w.loaded/10/w.batch)
		return w.put(key(w.random.IntN(w.loaded), 1+w.step), ttl)
	case "churn":
		return errors.Join(w.put(w.churnKey(w.loaded+w.step), 0),
			w.engine.Delete(w.churnKey(w.step)))
	case "documents":
		i := w.random.IntN(w.loaded)
		return errors.Join(w.engine.DeleteRange(key(i, 0), key(i+1, 0)), w.put(key(i, 0), 0))
	case "tenants":
		return w.reloadTenant()
	}

	return errors.New("unknown workload " + w.Workload)
}

// churnKey returns the nth key of the workload "churn". Each generation has w.loaded keys, and
// generation 0 is the loaded data. The generation is the suffix of a key, and a multiplicative hash
// scatters its prefix.
func (w *runner) churnKey(n int) []byte {
	generation := n / w.loaded
	return key(int(uint64(n+generation*w.loaded/2)*2654435761%uint64(w.loaded)), generation)
}

// reloadTenant writes the next key of a tenant. Before the first one, it deletes all of them.
func (w *runner) reloadTenant() (err error) {
	i := w.step % w.loaded
	size := w.loaded / tenants
	if i%size == 0 {
		err = w.engine.DeleteRange(key(i, 0), key(i+size, 0))
		w.live -= size
	}
	w.live++
	return errors.Join(err, w.put(key(i, 0), 0))
}

// put writes a value that does not compress.
func (w *runner) put(key []byte, ttl time.Duration) error {
	value := make([]byte, valueBytes)
	_, _ = w.source.Read(value) // it never fails
	return w.engine.Put(key, value, ttl)
}

func (w *runner) loadedKey(i int) []byte {
	if length := w.loaded / timeSeries; w.Workload == "series" {
		return key(i/length, i%length)
	}
	return key(i, 0)
}

// existingKey returns a random key that the workload has not deleted.
func (w *runner) existingKey() []byte {
	switch w.Workload {
	case "queue":
		return key(w.step+w.random.IntN(w.loaded), 0)
	case "churn":
		return w.churnKey(w.step + w.random.IntN(w.loaded))
	case "tenants":
		return key((w.step+w.loaded-1-w.random.IntN(w.live))%w.loaded, 0)
	}
	return w.loadedKey(w.random.IntN(w.loaded))
}

// key returns a key that sorts by prefix, and then by suffix.
func key(prefix, suffix int) []byte {
	k := make([]byte, keyBytes)
	binary.BigEndian.PutUint64(k, uint64(prefix))
	binary.BigEndian.PutUint64(k[keyBytes-8:], uint64(suffix))
	return k
}
