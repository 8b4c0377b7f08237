package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"
)

const watchedBucket = "watched"

// watchable is a store whose changes can be followed. Its client runs in this process.
type watchable interface {
	bench.Target
	// watch calls ready once it follows the prefix, and changed for each key that is written later.
	watch(ctx context.Context, prefix string, ready func(), changed func(key []byte)) error
}

// watchTest is one turn of the measurement "watch".
type watchTest struct {
	*turn
	ctx     context.Context
	store   watchable
	servers []*process
}

// measureWatch measures the change feed: its cost for writes, the delay from a write to its event,
// and the load that idle watchers cause.
func measureWatch(ctx context.Context, t *turn) error {
	if t.build == nil {
		return t.withPeer(ctx, func(p *peer) error {
			w := &watchTest{t, p.ctx, p.target.(watchable), p.processes}
			peak, _, err := w.measurePeak("peak of PUT")
			if err != nil {
				return err
			}
			return w.measureWatchers(peak)
		})
	}

	// Each peak has a new cluster, because a write gets more expensive as the memtables fill.
	var peak, cpuWithout float64
	err := t.withWatchTest(ctx, func(w *watchTest, _ *watchedCluster) (err error) {
		peak, cpuWithout, err = w.measurePeak("peak of PUT")
		return err
	})
	if err != nil {
		return err
	}

	return t.withWatchTest(ctx, func(w *watchTest, c *watchedCluster) error {
		if err := c.turnFeedOn(); err != nil {
			return err
		}
		_, cpuWith, err := w.measurePeak("peak of PUT with a feed")
		if err != nil {
			return err
		}
		t.record("peak of PUT with a feed", figure{"CPU / CPU without", cpuWith / cpuWithout})
		return w.measureWatchers(peak)
	})
}

// withWatchTest calls use with a new kvd cluster.
func (t *turn) withWatchTest(ctx context.Context,
	use func(*watchTest, *watchedCluster) error) error {
	return t.withCluster(ctx, layout{nodes: peerNodes}, func(c *cluster) error {
		store := newWatchedCluster(c)
		w := &watchTest{turn: t, ctx: c.ctx, store: store}
		for _, x := range c.nodes {
			w.servers = append(w.servers, x.process)
		}
		return use(w, store)
	})
}

// serverCPU returns the CPU time of each server.
func (w *watchTest) serverCPU() (each []time.Duration, total time.Duration) {
	for _, p := range w.servers {
		d := cpuTime(p.Pid)
		each = append(each, d)
		total += d
	}
	return each, total
}

// measurePeak overwrites keys in a closed loop, without a watcher.
func (w *watchTest) measurePeak(what string) (rate, cpuMicros float64, _ error) {
	target := prefixed{w.store, watchedBucket + "/peak/"}
	job := driver.Job{Workload: "fillrandom", Keys: uint64(w.keys), Callers: w.callers[0]}
	if _, err := bench.Run(w.ctx, target, job.Spec()); err != nil {
		return 0, 0, err
	}

	job.Workload = "overwrite"
	job.Duration = w.window
	_, before := w.serverCPU()
	r, err := bench.Run(w.ctx, target, job.Spec())
	if err != nil {
		return 0, 0, err
	}

	_, after := w.serverCPU()
	w.checkResult(what, r)
	rate = float64(r.Ops()) / r.Seconds
	cpuMicros = float64((after - before).Microseconds()) / float64(r.Ops())
	w.record(what, figure{"kops/s", rate / 1000}, figure{"µs of server CPU per write", cpuMicros})
	return rate, cpuMicros, nil
}

// prefixed adds a prefix to the keys that are written.
type prefixed struct {
	bench.Target
	prefix string
}

func (p prefixed) Put(key, value []byte) error {
	return p.Target.Put(append([]byte(p.prefix), key...), value)
}

func (w *watchTest) measureWatchers(peak float64) error {
	what := fmt.Sprintf("one watcher, %d writes/s", w.rate)
	if err := w.measureDelay(what, "steady", float64(w.rate)); err != nil {
		return err
	}
	if err := w.measureDelay("one watcher, half of the peak", "half", peak/2); err != nil {
		return err
	}
	return w.measureIdle()
}

// startWatcher returns once a watcher follows the prefix. It runs until ctx is done, and cancels
// ctx if it fails.
func (w *watchTest) startWatcher(ctx context.Context, cancel context.CancelCauseFunc, prefix string,
	changed func(key []byte)) error {
	ready := make(chan struct{})
	setReady := sync.OnceFunc(func() { close(ready) })
	go func() { cancel(w.store.watch(ctx, prefix, setReady, changed)) }()
	select {
	case <-ready:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// measureDelay writes new keys in an open loop, and records how long after its acknowledgment each
// write reaches a watcher. It fails if one does not.
func (w *watchTest) measureDelay(what, name string, rate float64) error {
	ctx, cancel := context.WithCancelCause(w.ctx)
	defer cancel(nil)

	writes := &timedWrites{Target: w.store, prefix: watchedBucket + "/" + name + "/"}
	if err := w.startWatcher(ctx, cancel, writes.prefix, writes.changed); err != nil {
		return err
	}

	job := driver.Job{Workload: "overwrite", Keys: uint64(w.keys), Callers: 256, Rate: rate,
		Duration: w.window}
	r, err := bench.Run(ctx, writes, job.Spec())
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}

	w.checkResult(what, r)
	var delays []float64
	if err := retry(ctx, func() error { delays, err = writes.delays(); return err }); err != nil {
		return err
	}

	w.record(what, figure{"kops/s", float64(r.Ops()) / r.Seconds / 1000},
		figure{"ms p50 to the event", delays[len(delays)/2]},
		figure{"ms p99 to the event", delays[len(delays)*99/100]})
	return nil
}

// timedWrites gives each write a new key, so that it has an event of its own.
type timedWrites struct {
	bench.Target
	prefix string

	mu     sync.Mutex
	writes []timedWrite // by the number in the key
}

type timedWrite struct{ acknowledged, seen time.Time }

func (t *timedWrites) Put(_, value []byte) error {
	t.mu.Lock()
	n := len(t.writes)
	t.writes = append(t.writes, timedWrite{})
	t.mu.Unlock()
	if err := t.Target.Put([]byte(t.prefix+strconv.Itoa(n)), value); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.writes[n].acknowledged = time.Now()
	return nil
}

func (t *timedWrites) changed(key []byte) {
	n, _ := strconv.Atoi(string(key[len(t.prefix):])) // only Put writes this prefix
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.writes[n].seen.IsZero() {
		t.writes[n].seen = time.Now()
	}
}

// delays returns the sorted delays in milliseconds. An event that precedes its acknowledgment has
// none.
func (t *timedWrites) delays() (all []float64, _ error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for n, w := range t.writes {
		if w.acknowledged.IsZero() {
			continue
		}
		if w.seen.IsZero() {
			return nil, fmt.Errorf("the watcher has not seen write %d of %d", n, len(t.writes))
		}
		all = append(all, 1000*max(w.seen.Sub(w.acknowledged), 0).Seconds())
	}

	if len(all) == 0 {
		return nil, fmt.Errorf("none of %d writes has succeeded", len(t.writes))
	}
	slices.Sort(all)
	return all, nil
}

// measureIdle records the load of the servers without and with watchers that wait for prefixes that
// are never written.
func (w *watchTest) measureIdle() error {
	ctx, cancel := context.WithCancelCause(w.ctx)
	defer cancel(nil)
	if err := w.recordLoad(ctx, "no watcher", w.pause/3); err != nil {
		return err
	}
	for i := range w.watchers {
		prefix := fmt.Sprintf("%s/idle/%d/", watchedBucket, i)
		if err := w.startWatcher(ctx, cancel, prefix, func([]byte) {}); err != nil {
			return err
		}
	}
	return w.recordLoad(ctx, fmt.Sprintf("%d idle watchers", w.watchers), w.pause)
}

func (w *watchTest) recordLoad(ctx context.Context, what string, d time.Duration) error {
	before, _ := w.serverCPU()
	if err := sleep(ctx, d); err != nil {
		return err
	}
	after, _ := w.serverCPU()
	var busiest time.Duration
	for i := range after {
		busiest = max(busiest, after[i]-before[i])
	}
	w.record(what, figure{"% of a core on the busiest node", 100 * busiest.Seconds() / d.Seconds()})
	return nil
}
