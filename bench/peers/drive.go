package main

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"kvd/bench"
)

// clockEvery is the number of operations between clock reads. The closed loops in this file differ
// from those of kvd/bench, which read the clock twice per operation. For an engine that responds in
// 300 ns, that would be a quarter of the measured time. Keys and values are generated inside the
// timed region for every engine, and the report's header gives that cost.
const clockEvery = 64

// sampleEvery is the number of reads between full checks of a value. Every read checks whether the
// key was found.
const sampleEvery = 64

// data is the data set that every engine receives. It is generated deterministically from the seed.
//
// Each value contains a version; see package bench. A load writes version 1, and each later phase
// of overwrites a higher one. Functions that read take the range of versions that they accept, as
// low and top.
type data struct {
	keys       uint64
	space      *bench.Keyspace
	values     *bench.Values
	zipf       bench.Zipf
	second     bench.Permutation // key order of the overwrite row
	seed       uint64
	valueBytes int
	readSeed   uint64 // see newReadSeed
}

// newReadSeed returns the first of 1,000 seeds that no earlier readers have used. Readers that
// repeated the keys of an earlier row or of the warm-up would find them in the caches.
func (d *data) newReadSeed() uint64 {
	d.readSeed += 1000
	return 10_000 + d.readSeed
}

func newData(c config) (*data, error) {
	space, err := bench.NewKeyspace(uint64(c.Keys), bench.DefaultKeyBytes, c.Seed)
	if err != nil {
		return nil, err
	}
	return &data{
		keys:       uint64(c.Keys),
		space:      space,
		values:     bench.NewValues(c.valueFormat(), c.ValueBytes, c.Seed),
		zipf:       bench.NewZipf(uint64(c.Keys), bench.ZipfTheta),
		second:     bench.NewPermutation(uint64(c.Keys), c.Seed+1),
		seed:       c.Seed,
		valueBytes: c.ValueBytes,
	}, nil
}

// order returns the number of the i-th key to write.
type order func(i uint64) bench.Number

func (d *data) ascending() order { return d.space.Loaded }

func (d *data) shuffled() order { return d.space.Shuffled }

func (d *data) overwriting() order {
	return func(i uint64) bench.Number { return d.space.Loaded(d.second.At(i)) }
}

// random returns a generator that depends only on the seed and salt. Salts are arbitrary numbers,
// which give goroutines and rows different sequences.
func (d *data) random(salt uint64) *rand.Rand { return bench.NewRand(d.seed, salt) }

// buffers returns a key buffer and a value buffer for one goroutine.
func (d *data) buffers() (key, value []byte) {
	return bench.NewBuffer(0), bench.NewBuffer(d.valueBytes)
}

// outcome is the result of a timed loop.
type outcome struct {
	ops  uint64
	took time.Duration
	used usage
}

// cpuMicros returns the CPU time per operation. It is nearly independent of other load, so it is
// the better metric on a machine that was not idle.
func (o outcome) cpuMicros() float64 { return o.used.cpu.Seconds() * 1e6 / float64(max(o.ops, 1)) }

func (o outcome) rate() float64 { return float64(o.ops) / max(o.took.Seconds(), 1e-9) }

// write puts every key once, in the given order, dividing the keys among the writers round-robin.
// It stops early after limit, which only engines that are slow by design reach. With one writer,
// the keys written are then the first outcome.ops of the order.
func (d *data) write(t store, writers int, o order, version uint64,
	limit time.Duration,
) (outcome, error) {
	return parallel(writers, func(w int, start time.Time) (uint64, error) {
		key, value := d.buffers()
		done := uint64(0)
		for i := uint64(w); i < d.keys; i += uint64(writers) {
			if done%clockEvery == 0 && time.Since(start) > limit {
				break
			}
			n := o(i)
			key = d.space.AppendKey(key[:0], n)
			value = d.values.Append(value[:0], n, version)
			if err := t.Put(key, value); err != nil {
				return done, err
			}
			done++
		}

		return done, nil
	})
}

// pairs returns the pairs of an order, beginning at position first.
func (d *data) pairs(o order, version, first uint64) pairSource {
	var key, value []byte
	return func(i int) ([]byte, []byte) {
		n := o(first + uint64(i))
		key = d.space.AppendKey(key[:0], n)
		value = d.values.Append(value[:0], n, version)
		return key, value
	}
}

// rest writes the rest of an order: the keys from position done on, which write did not reach. It
// is not timed.
func (d *data) rest(t store, o order, version, done uint64) error {
	pair := d.pairs(o, version, done)
	count := int(d.keys - done)
	if b, ok := t.(bulkLoader); ok {
		return b.Load(count, pair)
	}
	for i := range count {
		if err := t.Put(pair(i)); err != nil {
			return err
		}
	}
	return nil
}

// writeFor puts random keys until limit has passed. It reads the clock before every write, so it is
// meant for synced writes.
func (d *data) writeFor(t store, writers int, version uint64,
	limit time.Duration,
) (outcome, error) {
	return parallel(writers, func(w int, start time.Time) (uint64, error) {
		key, value := d.buffers()
		random := d.random(uint64(w) + 1)
		done := uint64(0)
		for time.Since(start) < limit {
			n := d.space.Loaded(random.Uint64N(d.keys))
			key = d.space.AppendKey(key[:0], n)
			value = d.values.Append(value[:0], n, version)
			if err := t.Put(key, value); err != nil {
				return done, err
			}
			done++
		}
		return done, nil
	})
}

// reader is the state of one reading goroutine.
type reader struct {
	*data
	t        store
	low, top uint64 // range of valid value versions
	random   *rand.Rand
	drawn    []bench.Number // Zipfian numbers, drawn before the clock starts
	count    uint64
	sum      byte // see touch
	key, buf []byte
	_        [128]byte // padding against false sharing between readers
}

func (d *data) newReader(t store, low, top, salt uint64) *reader {
	r := &reader{data: d, t: t, low: low, top: top, random: d.random(salt)}
	r.key, r.buf = d.buffers()
	return r
}

// operation is what a reader repeats.
type operation func(*reader) error

// readFor repeats op in the given number of goroutines until limit has passed.
func (d *data) readFor(t store, readers int, limit time.Duration, low, top uint64,
	zipfian bool, op operation,
) (outcome, error) {
	rs := make([]*reader, readers)
	seed := d.newReadSeed()
	for i := range rs {
		rs[i] = d.newReader(t, low, top, seed+uint64(i))
		if opener, ok := t.(readerOpener); ok {
			own, err := opener.OpenReader()
			if err != nil {
				return outcome{}, err
			}
			defer own.Close()
			rs[i].t = own
		}
		if zipfian {
			rs[i].draw()
		}
	}

	return parallel(readers, func(w int, start time.Time) (uint64, error) {
		r := rs[w]
		for ; ; r.count++ {
			if r.count%clockEvery == 0 && time.Since(start) > limit {
				return r.count, nil
			}
			if err := op(r); err != nil {
				return r.count, err
			}
		}
	})
}

// draw precomputes a million Zipfian numbers. Generating them in the timed loop would add two
// exponentiations to every read.
func (r *reader) draw() {
	r.drawn = make([]bench.Number, 1<<20)
	for i := range r.drawn {
		r.drawn[i] = r.space.Shuffled(r.zipf.Next(r.random))
	}
}

func readUniform(r *reader) error {
	return r.read(r.t.Get, r.space.Loaded(r.random.Uint64N(r.keys)))
}

func readZipfian(r *reader) error {
	return r.read(r.t.Get, r.drawn[r.count%uint64(len(r.drawn))])
}

// getter is the signature of Target.Get.
type getter = func(dst, key []byte) ([]byte, bool, error)

func (r *reader) read(get getter, n bench.Number) error {
	r.key = r.space.AppendKey(r.key[:0], n)
	v, found, err := get(r.buf[:0], r.key)
	if err != nil {
		return err
	}
	if !found {
		return fmt.Errorf("peers: key %s was written and is not there", r.key)
	}
	r.buf = v
	if r.count%sampleEvery == 0 {
		return r.check(n, v)
	}
	return nil
}

func (r *reader) check(n bench.Number, value []byte) error {
	version, err := bench.CheckValue(n, value)
	if err != nil {
		return err
	}
	if version < r.low || version > r.top {
		return fmt.Errorf("peers: key %s has version %d, not %d to %d",
			r.space.AppendKey(nil, n), version, r.low, r.top)
	}
	return nil
}

func readMissing(r *reader) error { return r.miss(r.t.Get) }

// miss reads a key that does not exist.
func (r *reader) miss(get getter) error {
	n := r.space.Missing(r.random.Uint64N(r.keys))
	r.key = r.space.AppendKey(r.key[:0], n)
	v, found, err := get(r.buf[:0], r.key)
	if err != nil {
		return err
	}
	if found {
		return fmt.Errorf("peers: key %s was never written and is there: %q", r.key, v)
	}
	return nil
}

// seekPairs is the length of a short scan: the pair that it seeks and the next ten.
const seekPairs = 11

// seekTen creates an iterator, seeks to an existing key, advances ten times and closes the
// iterator.
func seekTen(r *reader) error {
	i := r.random.Uint64N(r.keys)
	n := r.space.Loaded(i)
	r.key = r.space.AppendKey(r.key[:0], n)
	var bad error
	seen := 0
	sampled := r.count%sampleEvery == 0
	got, err := r.t.Scan(r.key, seekPairs, func(key, value []byte) bool {
		r.touch(value)
		if sampled && bad == nil {
			bad = r.pair(r.space.Loaded(i+uint64(seen)), key, value)
		}
		seen++
		return true
	})

	if err != nil {
		return err
	}
	if want := min(seekPairs, r.keys-i); uint64(got) != want {
		return fmt.Errorf("peers: scan from %s gave %d pairs, not %d", r.key, got, want)
	}
	return bad
}

// touch reads every cache line of a value. An engine that returns values in place has not loaded
// them from memory, so a scan that ignored them would measure only the keys.
func (r *reader) touch(value []byte) {
	const cacheLineBytes = 64
	sum := r.sum
	for i := 0; i < len(value); i += cacheLineBytes {
		sum += value[i]
	}
	r.sum = sum
}

// pair checks that a scan returned the expected key and a valid value.
func (r *reader) pair(want bench.Number, key, value []byte) error {
	if n, ok := r.space.Parse(key); !ok || n != want {
		return fmt.Errorf("peers: scan met key %q, not %s", key, r.space.AppendKey(nil, want))
	}
	return r.check(want, value)
}

// direction is the key order of a full scan.
type direction uint8

const (
	forward direction = iota
	reverse
)

// scanAll reads every pair in each of readers goroutines.
func (d *data) scanAll(t store, readers int, low, top uint64, dir direction) (outcome, error) {
	return parallel(readers, func(w int, _ time.Time) (uint64, error) {
		r := d.newReader(t, low, top, 0)
		var bad error
		visit := func(key, value []byte) bool {
			r.touch(value)
			if r.count%sampleEvery == 0 && bad == nil {
				position := r.count
				if dir == reverse {
					position = d.keys - 1 - r.count
				}
				bad = r.pair(d.space.Loaded(position), key, value)
			}
			r.count++
			return true
		}

		var got int
		var err error
		if dir == reverse {
			got, err = t.ScanReverse(visit)
		} else {
			got, err = t.Scan(d.space.AppendKey(nil, d.space.Loaded(0)), -1, visit)
		}

		if err == nil && uint64(got) != d.keys {
			err = fmt.Errorf("peers: full scan gave %d pairs of %d", got, d.keys)
		}
		if err == nil {
			err = bad
		}
		return uint64(got), err
	})
}

// pacer limits a writer to rate writes per second. It sleeps only when the writer is at least a
// millisecond ahead, because shorter sleeps are inaccurate. A writer that falls behind catches up.
type pacer struct {
	start time.Time
	rate  float64 // 0: full speed
}

func (p pacer) wait(done uint64) {
	if p.rate == 0 || done%16 != 0 {
		return
	}
	due := time.Duration(float64(done) / p.rate * float64(time.Second))
	if ahead := due - time.Since(p.start); ahead >= time.Millisecond {
		time.Sleep(ahead)
	}
}

// beside runs one reader concurrently with one writer, and records the latency of every read. pace
// is the write rate per second, or 0 for full speed.
func (d *data) beside(t store, limit time.Duration, low, version uint64, pace float64,
) (reads, writes outcome, latency *hdrhistogram.Histogram, err error) {
	latency = hdrhistogram.New(1, int64(time.Minute), 3)
	var stop atomic.Bool
	var wrote sync.WaitGroup
	var writeErr error
	runtime.GC() // as in parallel, but before the writer starts too
	wrote.Go(func() {
		key, value := d.buffers()
		random := d.random(2000)
		start := time.Now()
		p := pacer{start, pace}
		for !stop.Load() && writeErr == nil {
			n := d.space.Loaded(random.Uint64N(d.keys))
			key = d.space.AppendKey(key[:0], n)
			value = d.values.Append(value[:0], n, version)
			writeErr = t.Put(key, value)
			writes.ops++
			p.wait(writes.ops)
		}
		writes.took = time.Since(start)
	})

	timed := func(r *reader) error {
		n := r.space.Loaded(r.random.Uint64N(r.keys))
		before := time.Now()
		err := r.read(r.t.Get, n)
		_ = latency.RecordValue(int64(time.Since(before))) // bounded by the minute
		return err
	}

	reads, err = d.readFor(t, 1, limit, low, version, false, timed)
	stop.Store(true)
	wrote.Wait()
	if err == nil {
		err = writeErr
	}
	return reads, writes, latency, err
}

// parallel runs fn in n goroutines and sums their operation counts. Timing ends with the last one.
func parallel(n int, fn func(w int, start time.Time) (uint64, error)) (outcome, error) {
	var all sync.WaitGroup
	done := make([]uint64, n)
	errs := make([]error, n)
	runtime.GC() // do not charge this row for the previous row's garbage
	start := time.Now()
	used := usedNow()
	for w := range n {
		all.Go(func() { done[w], errs[w] = fn(w, start) })
	}

	all.Wait()
	o := outcome{took: time.Since(start), used: usedNow().minus(used)}
	for w := range n {
		o.ops += done[w]
		if errs[w] != nil {
			return o, errs[w]
		}
	}
	return o, nil
}
