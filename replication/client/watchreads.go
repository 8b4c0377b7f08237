package client

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"kvd/lsm/budget"
	"kvd/replication/fields"
	"kvd/replication/internal/feed"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A round of a watcher (see watch.go) first learns which keys have changed. This file reads their
// current values, and removes the events that only repeat an earlier one.

const (
	// maxBatchBytes limits the values of a batch of changes, apart from those of its first key. A
	// watcher that asks for large batches has the limit maxLargeBatchBytes, but still reads at most
	// about maxBatchBytes in one wave.
	maxBatchBytes      = 4 << 20
	maxLargeBatchBytes = 4 * maxBatchBytes
	// The size of a value is unknown until it has been read, so a round reads in waves, which are
	// groups of keys that are read together. Each wave has up to waveGrowth times as many keys as
	// the previous one, but no more than are expected to fit in the batch, judging by the mean size
	// of the values so far.
	firstWaveKeys = 32
	waveGrowth    = feed.MaxLargeKeys / firstWaveKeys
	// A watcher that runs inside a node, where ctx has a memory lease, grows its waves more slowly.
	// There a wave costs no round trip, and discarded values stay in the memory budget.
	waveGrowthInNode = 4
	// A bulk call (GetEach) has at most 1,024 keys in flight, so a watcher with a long round trip
	// divides a large wave among several calls: one for each callInterval of the round trip. Their
	// starts are callInterval apart. The additional reads are thus in transit, instead of waiting
	// in a queue ahead of the reads of applications.
	callInterval    = 20 * time.Millisecond
	maxCallsPerWave = 4
)

// roundReads performs the reads of one round of a watcher.
type roundReads struct {
	c        *ClusterClient
	maxBytes int

	mu     sync.Mutex
	round  *feed.Round
	values map[string]Values
	bytes  int
	fatal  error // it ends the watch
}

// run reads keys until the batch is full. The next round reads the others.
func (r *roundReads) run(ctx context.Context, keys [][]byte, level ring.Level) {
	first := keys[0]
	growth := waveGrowth
	if budget.LeaseOf(ctx) != nil {
		growth = waveGrowthInNode
	}

	var roundTrip time.Duration // of the first wave
	for n := firstWaveKeys; len(keys) > 0; {
		wave := keys[:min(n, len(keys))]
		keys = keys[len(wave):]
		began := time.Now()
		calls := min(max(int(roundTrip/callInterval), 1), maxCallsPerWave)
		r.readWave(ctx, wave, level, first, calls)
		roundTrip = cmp.Or(roundTrip, time.Since(began))
		if r.bytes >= r.maxBytes || r.fatal != nil {
			return
		}
		mean := max(r.bytes/max(len(r.values), 1), 1)
		n = min(growth*n, 1+min(r.maxBytes-r.bytes, maxBatchBytes)/mean)
	}
}

// readWave reads the keys of a wave, divided among at most the given number of bulk calls. The
// argument first is the first key of the whole read. Its values are kept even if the batch is full.
func (r *roundReads) readWave(ctx context.Context, wave [][]byte, level ring.Level, first []byte,
	calls int) {
	ctx, cancel := context.WithTimeout(ctx, r.c.Timeout)
	defer cancel()

	read := func(keys [][]byte) {
		o := ReadOptions{Level: level, Strict: true, Synced: true}
		r.c.GetEach(ctx, keys, o, func(i int, v Values, err error) {
			r.record(keys[i], v, err, slices.Equal(keys[i], first))
		})
	}

	var running sync.WaitGroup
	for n := max(len(wave)/calls+1, feed.MaxKeys); len(wave) > n; wave = wave[n:] {
		keys := wave[:n]
		running.Go(func() { read(keys) })
		sleep(ctx, callInterval)
	}
	read(wave)
	running.Wait()
}

// record reports the result of a read to the round. If the batch is full, it drops the values, and
// the next round reads the key again.
func (r *roundReads) record(key []byte, v Values, err error, isFirst bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	switch {
	case sender.IsAccessError(err):
		r.fatal = err
	case errors.Is(err, wire.ErrOverloaded):
		r.round.Postponed(key, err)
	case err != nil:
		r.round.Failed(key, err)
	case isFirst || r.bytes < r.maxBytes:
		for _, value := range v.All {
			r.bytes += len(value)
		}
		r.values[string(key)] = v
		r.round.Succeeded(key, v.Context, v.isAtRest)
	}
}

// recentEvents remembers the latest events of a watcher. Each replica records a write in its own
// journal, so one write can appear in several consecutive rounds.
// To bound the memory, the map current replaces previous when it is full.
type recentEvents struct {
	current, previous map[uint64]uint64 // hashes of states, by the hash of their key
}

// dropRepeats removes the events of a batch that equal the last one for their key.
func (r *recentEvents) dropRepeats(batch *Changes) {
	if len(batch.Reset) > 0 || len(batch.Keys) == 0 { // an idle watcher must hold no memory
		*r = recentEvents{}
	}
	if r.current == nil || len(r.current) >= feed.MaxKeys {
		r.previous = r.current
		r.current = make(map[uint64]uint64)
	}

	batch.Keys = slices.DeleteFunc(batch.Keys, func(c Change) bool {
		key := xxhash.Sum64(c.Key)
		state := c.hash()
		last, isKnown := r.current[key]
		if !isKnown {
			last, isKnown = r.previous[key]
		}
		r.current[key] = state
		return isKnown && last == state
	})
}

// hash returns a hash of the key and its state. The causal context identifies the values, but does
// not change when one of them expires. The hash therefore also covers the number of values, as that
// many zero bytes.
func (c *Change) hash() uint64 {
	b := fields.AppendField(nil, c.Key)
	b = fields.AppendField(b, c.Values.Context)
	return xxhash.Sum64(append(b, make([]byte, len(c.Values.All))...))
}
