package bench

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// maxConsecutiveErrors is the number of consecutive failures of one worker that aborts the run. The
// store is then presumed down, so further measurements would be meaningless.
const maxConsecutiveErrors = 100

// Run runs one workload on t. Failed operations are counted in the Result, not returned. An error
// means that the run could not start, was aborted or canceled, or that a verified read was wrong
// (*ValueError). If the run started, a Result is returned even with an error.
//
// Every run inserts the same sequence of keys beyond the loaded ones, so the inserts of a second
// run on the same store overwrite those of the first.
func Run(ctx context.Context, t Target, s Spec) (*Result, error) {
	return run(ctx, t, s, sleep)
}

func run(ctx context.Context, t Target, s Spec, sleep func(time.Duration)) (*Result, error) {
	s, load, err := s.resolve()
	if err != nil {
		return nil, err
	}
	if _, ok := t.(Pinger); load.Share[Ping] > 0 && !ok {
		return nil, fmt.Errorf("%s cannot be pinged", s.Target)
	}
	if _, ok := t.(Changer); load.Changes() && !ok {
		return nil, fmt.Errorf("%s does not support conditional writes", s.Target)
	}
	if _, ok := t.(Bank); load.Transfers() && !ok {
		return nil, fmt.Errorf("%s does not support transactions", s.Target)
	}

	r, err := newRunner(t, s, load, sleep)
	if err != nil {
		return nil, err
	}

	if s.Warmup > 0 {
		r.phase(ctx, s.Warmup, 0)
	}

	if r.failure() == nil && ctx.Err() == nil {
		r.reset()
		if t, ok := t.(Reporter); ok {
			t.Stats() // discard the counts from before the measured phase
		}
		before := readUsage()
		r.phase(ctx, s.Duration, s.Ops)
		r.usage = readUsage().since(before)
		settling := time.Now()
		if load.writes() {
			r.fail(t.Settle())
		}
		r.settled = time.Since(settling)
	}

	return r.result(), errors.Join(r.failure(), ctx.Err())
}

func (w *Workload) writes() bool {
	return w.Writer || w.Changes() || w.Transfers() ||
		w.Share[Update]+w.Share[Insert]+w.Share[ReadModifyWrite] > 0
}

// runner is the state of one run, shared by its workers. A run has up to two phases: the warm-up,
// and the measured phase. See the package comment for open and closed loops. A worker (worker.go)
// executes the operations, and its chooser (workload.go) selects them and their keys.
//
// Two kinds of [Workload] need special handling. A fill (Workload.Fill) writes each of the
// Spec.Keys initial keys once, and then ends. Workload.Writer adds a background worker, which
// updates random keys while the others run.
type runner struct {
	// Fixed after newRunner.
	target  Target
	spec    Spec
	load    Workload
	space   *Keyspace
	values  *Values
	sleep   func(time.Duration)
	workers []*worker
	hashing bool // the run is deterministic, so it reports a hash of what it reads

	// The state of a phase. The workers do not modify it. dispatch sets late and planned, which are
	// read only after it has returned.
	base    time.Time // start of the phase
	until   int64     // ns after base; 0 = no limit
	elapsed time.Duration
	settled time.Duration
	usage   usage
	late    uint64     // operations of the open loop that were due and never started
	planned int64      // open loop: the end of the completed schedule, in ns after base
	tickets chan int64 // open loop: scheduled start times, in ns after base
	done    chan struct{}

	// Safe for concurrent use.
	front    frontier      // tracks which inserts have finished; see workload.go
	sequence atomic.Uint64 // the next position of a fill, which all workers take keys from
	stopped  atomic.Bool
	rec      recorder

	mu  sync.Mutex
	err error // guarded by mu: the error that aborted the run
}

func newRunner(t Target, s Spec, load Workload, sleep func(time.Duration)) (*runner, error) {
	space, err := NewKeyspace(s.Keys, s.KeyBytes, s.Seed)
	if err != nil {
		return nil, err
	}

	r := &runner{target: t, spec: s, load: load, space: space, sleep: sleep,
		values: NewValues(s.ValueFormat, s.ValueBytes, s.Seed)}
	r.front.start(s.Keys)
	isSingleThreaded := s.Workers == 1 && !load.Writer
	dependsOnTime := s.Duration != 0 || s.Warmup != 0 || s.Rate != 0
	r.hashing = isSingleThreaded && s.Ops > 0 && !dependsOnTime

	zipf := NewZipf(s.Keys, ZipfTheta)
	for i := range s.Workers {
		r.workers = append(r.workers, r.newWorker(i, &r.load, zipf))
	}

	if load.Writer {
		// The extra writer ignores the rate and the operation limit. It runs until the readers
		// finish.
		overwrite, _ := WorkloadByName("overwrite")
		w := r.newWorker(s.Workers, &overwrite, zipf)
		// With a Ledger, the keys are divided into shards, and each worker updates only its own.
		// This worker is the only writer, so it gets a single shard with all keys. Without a
		// Ledger, shards remains 0, which means that the keys are not divided.
		w.choose.shard = 0
		w.choose.shards = min(1, w.choose.shards)
		w.background = true
		r.workers = append(r.workers, w)
	}
	return r, nil
}

// newWorker returns worker i. Its random numbers depend on the seed, on i and on Spec.Stream, so
// that runs with the same keys can make independent choices.
func (r *runner) newWorker(i int, load *Workload, zipf Zipf) *worker {
	w := &worker{run: r, samples: make([]sample, 0, maxBufferedSamples), choose: chooser{
		load: load, space: r.space, front: &r.front, sequence: &r.sequence, limit: r.spec.Ops,
		random: NewRand(r.spec.Seed, uint64(r.spec.Stream)<<32+uint64(i)+1), zipf: zipf,
	}}
	w.key = NewBuffer(0)
	w.value = NewBuffer(r.values.bytes)
	w.read = NewBuffer(r.values.bytes)
	if r.spec.Ledger != nil {
		w.choose.shard = uint64(i)
		w.choose.shards = uint64(r.spec.Workers)
	}
	w.pinger, _ = r.target.(Pinger)
	w.changer, _ = r.target.(Changer)
	w.bank, _ = r.target.(Bank)
	w.visit = w.visitPair
	return w
}

// reset discards the results of the warm-up.
func (r *runner) reset() {
	r.rec.reset()
	r.late = 0
	r.stopped.Store(false)
	for _, w := range r.workers {
		w.samples = w.samples[:0]
		w.hash = 0
	}
}

// now is the time since the phase began in ns.
func (r *runner) now() int64 { return int64(time.Since(r.base)) }

// phase runs all workers until d has passed, ops operations are done, or ctx is done. A zero d or
// ops means no limit.
func (r *runner) phase(ctx context.Context, d time.Duration, ops uint64) {
	r.base = time.Now()
	r.until = int64(d)
	r.planned = 0
	r.done = make(chan struct{})
	defer context.AfterFunc(ctx, func() { r.stopped.Store(true) })()

	var foreground, background sync.WaitGroup
	if r.spec.Rate > 0 {
		r.tickets = make(chan int64, len(r.workers))
		background.Go(func() { r.dispatch(ctx, ops) })
	}
	if r.spec.Progress != nil {
		background.Go(func() { r.report() })
	}

	// Each worker runs one of two loops. w.open executes an operation for each ticket from
	// dispatch. w.closed(n) executes n operations back to back, and has no such limit if n is 0.
	for i, w := range r.workers {
		quota := share(ops, uint64(i), uint64(r.spec.Workers))
		switch {
		case w.background:
			background.Go(func() { w.closed(0) })
		case r.spec.Rate > 0:
			foreground.Go(w.open)
		case r.load.Fill || ops == 0:
			foreground.Go(func() { w.closed(0) }) // a fill ends when r.sequence runs out of keys
		case quota > 0:
			foreground.Go(func() { w.closed(quota) })
		}
	}

	foreground.Wait()
	r.elapsed = time.Since(r.base)
	r.stopped.Store(true)
	close(r.done)
	background.Wait()

	// The last operation of an open loop has a whole interval too, or the rate would be overstated.
	r.elapsed = max(r.elapsed, time.Duration(r.planned))
	for _, w := range r.workers {
		w.flush()
	}
}

// share returns how many of n operations worker i of k executes.
func share(n, i, k uint64) uint64 {
	if i < n%k {
		return n/k + 1
	}
	return n / k
}

// dispatch sends the scheduled start times of the open loop to the workers as they become due. It
// blocks while all workers are busy. A delayed operation keeps its scheduled start time, so its
// latency includes the delay (no coordinated omission).
func (r *runner) dispatch(ctx context.Context, ops uint64) {
	defer close(r.tickets)
	gap := 1e9 / r.spec.Rate
	for i := uint64(0); ; i++ {
		due := int64(float64(i) * gap)
		if r.until > 0 && due >= r.until {
			r.planned = r.until
			return
		}
		if ops > 0 && i == ops {
			r.planned = due
			return
		}

		now := r.now()
		if now < due {
			if !r.wait(ctx, time.Duration(due-now)) {
				return
			}
			r.rec.lag(r.now() - due)
		}

		if r.until > 0 && now >= r.until {
			// The time is up, but the dispatcher is behind its schedule. Count the operations that
			// will never start.
			r.late = uint64(float64(r.until-due) / gap)
			return
		}

		select {
		case r.tickets <- due:
		case <-r.done:
			return
		case <-ctx.Done():
			return
		}
	}
}

// wait sleeps for d, using the precise r.sleep for the last part. It returns false if the run
// ended.
func (r *runner) wait(ctx context.Context, d time.Duration) bool {
	// Go's timers wake an idle process up to 1 ms late: the poller counts in milliseconds.
	const precise = 1500 * time.Microsecond
	if coarse := d - precise; coarse > 0 {
		begin := time.Now()
		timer := time.NewTimer(coarse)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-r.done:
			return false
		case <-ctx.Done():
			return false
		}
		d -= time.Since(begin)
	}

	if d > 0 {
		r.sleep(d)
	}
	return true
}

// report passes the statistics of each second to Progress. It lags by one second, so that the
// workers have merged their samples.
func (r *runner) report() {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for second := int64(0); ; second++ {
		select {
		case <-tick.C:
		case <-r.done:
			return
		}
		if second > 0 {
			r.spec.Progress(r.rec.second(second - 1))
		}
	}
}

// fail aborts the run if err is not nil. The first error is kept.
func (r *runner) fail(err error) {
	if err == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err == nil {
		r.err = err
	}
	r.stopped.Store(true)
}

func (r *runner) failure() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.err
}
