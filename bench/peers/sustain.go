package main

import (
	"runtime/debug"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"

	"kvd/bench"
)

// slowWrite is the latency above which a write counts as a stall.
const slowWrite = 50 * time.Millisecond

// steady holds the results of a sustained overwrite of random keys by one writer.
type steady struct {
	outcome
	windows       []float64 // operations per second in each sustainWindow
	tail, longest float64   // p99.9 and the longest write, microseconds
	slow          []span    // writes that took longer than slowWrite
}

// Suffixes of the rows that accompany the mean rate of a sustained overwrite. Compaction debt shows
// in the third minute at the earliest, because the first two fill the memtables and upper levels.
const (
	thirdSuffix   = "-third"
	lastSuffix    = "-last"
	tailSuffix    = "-p99.9"
	longestSuffix = "-max"
	quietSuffix   = "-quiet" // the mean rate, including the wait for background work
)

func overwriteLines() []row {
	const name, title = rowLargeOverwrite, "large: overwrite"
	lines := []row{
		{name, title, false},
		{name + thirdSuffix, title + ": third minute", false},
		{name + lastSuffix, title + ": last minute", false},
		{name + tailSuffix, title + ": p99.9", true},
		{name + longestSuffix, title + ": longest", true},
	}
	return append(lines, settledLines(name+quietSuffix, title)...)
}

// sustainWindow returns one minute, or a tenth of d if that is shorter.
func sustainWindow(d time.Duration) time.Duration { return min(time.Minute, d/10) }

// overwriteFor overwrites random keys until limit has passed, and times each write.
func (d *data) overwriteFor(t store, version uint64, limit time.Duration) (steady, error) {
	latency := hdrhistogram.New(1, int64(time.Hour), 3)
	longest := time.Duration(0)
	window := sustainWindow(limit)
	var out steady
	out.windows = make([]float64, limit/window)
	var err error
	out.outcome, err = parallel(1, func(_ int, start time.Time) (done uint64, err error) {
		key, value := d.buffers()
		random := d.random(5000)
		for time.Since(start) < limit {
			n := d.space.Loaded(random.Uint64N(d.keys))
			key = d.space.AppendKey(key[:0], n)
			value = d.values.Append(value[:0], n, version)
			before := time.Now()
			if err := t.Put(key, value); err != nil {
				return done, err
			}

			after := time.Now()
			done++
			took := after.Sub(before)
			_ = latency.RecordValue(int64(took)) // bounded by the hour
			longest = max(longest, took)
			if took > slowWrite {
				from := seconds(before)
				out.slow = append(out.slow, span{from, from + took.Seconds()})
			}
			if at := int(after.Sub(start) / window); at < len(out.windows) {
				out.windows[at] += 1 / window.Seconds()
			}
		}

		return done, nil
	})

	out.longest = micros(longest)
	out.tail = min(float64(latency.ValueAtQuantile(99.9))/1e3, out.longest) // buckets round up
	return out, err
}

func micros(d time.Duration) float64 { return d.Seconds() * 1e6 }

// showSteady emits the rows of a sustained overwrite other than the mean rate.
func (s *session) showSteady(name string, o steady) {
	if len(o.windows) > 2 {
		s.note("%s: %.0f a second, every %v", name, o.windows, sustainWindow(s.Sustain))
		third := o.windows[2]
		last := o.windows[len(o.windows)-1]
		s.show(name+thirdSuffix, third)
		s.show(name+lastSuffix, last)
		if third > 0 {
			s.fact(factSteady, 100*last/third)
		}
	}
	s.show(name+tailSuffix, o.tail)
	s.show(name+longestSuffix, o.longest)
	s.fact(factSlow, float64(len(o.slow)))
}

var sustainedRows = []struct {
	name, title string
	valueBytes  int
}{
	{rowSustained + "-100b", "overwrite 100 B", 100},
	{rowSustained + "-1kb", "overwrite 1 KB", 1000},
	{rowSustained + "-8kb", "overwrite 8 KB", 8000},
}

// stageSustained loads and overwrites a database of s.DataBytes for each value size.
func (s *session) stageSustained(open opener) error {
	for _, r := range sustainedRows {
		if !s.wants(rowNames(settledLines(r.name, r.title))...) {
			continue
		}

		debug.FreeOSMemory() // the previous row must not count toward the memory limit
		sized, err := s.withValueSize(r.valueBytes)
		if err != nil {
			return err
		}

		err = s.fresh(open, sized.base, r.name, func(t store, dir string) error {
			return sized.loadAndOverwrite(t, dir, r.name)
		})
		if err != nil {
			return err
		}
	}

	return nil
}

// loadAndOverwrite runs a fixed number of writes. In a fixed time, a faster engine would accumulate
// more garbage, and its bytes written and stored could not be compared.
func (s *session) loadAndOverwrite(t store, dir, row string) error {
	if err := s.finishLoad(t, dir, 0); err != nil {
		return err
	}

	random := s.random(5000)
	draw := func(uint64) bench.Number { return s.space.Loaded(random.Uint64N(s.keys)) }
	before := writeCostNow(dir)
	o, err := parallel(1, func(int, time.Time) (uint64, error) {
		key, value := s.buffers()
		writes := uint64(s.Passes) * s.keys
		for i := range writes {
			n := draw(i)
			key = s.space.AppendKey(key[:0], n)
			value = s.values.Append(value[:0], n, 2)
			if err := t.Put(key, value); err != nil {
				return i, err
			}
		}
		return writes, nil
	})

	if err != nil {
		return err
	}

	s.showSettled(row, dir, before, o)
	random = s.random(5000) // draw now repeats the keys that were overwritten
	return s.verify(t, draw, s.keys, 2, 2)
}
