package sim

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"time"

	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Watcher follows the change feed of the simulated clients' bucket as the Go client does, and keeps
// a copy of the keys. watch_check.go checks that copy.
//
// It works in rounds, as package feed describes. A round requests a page of each node's journal of
// changed keys, reads those keys, and yields a batch: their states, called events, and a new
// cursor. A batch may also reset partitions whose history the watcher may have missed. Their keys
// are then dropped from the copy and scanned again.
type Watcher struct {
	sim     *Cluster
	rng     *rand.Rand
	prefix  []byte
	options feed.Options

	// IsAsleep keeps the watcher from beginning a round.
	IsAsleep bool
	// Lag is the time that the program takes to apply a batch.
	Lag time.Duration
	// ExpectsReverts means that the test reverts disks to snapshots.
	ExpectsReverts bool
	// isErratic makes it pause, skip saves, and crash so that it resumes from an older cursor.
	isErratic bool
	// avoidsDownNodes is set once the faults are over. The Go client always fails over.
	avoidsDownNodes bool
	isStopped       bool
	isBusy          bool // a round, or the wait before it, is in progress

	cursor, saved []byte // the current cursor, and the one from which it resumes after a crash
	layout        *feed.Layout
	copy          map[string]wire.Response
	history       map[string]*keyHistory

	Resets       int           // partitions, after the first scan
	MissedPages  int           // of any node, in all rounds
	currentSince time.Duration // start of the last round that left nothing to do, or -1
}

// Watch starts a watcher of a bucket that keeps up with the changes.
func (s *Cluster) Watch(bucket string) *Watcher {
	// The first scan resets every partition, so Resets starts below zero.
	w := &Watcher{sim: s, rng: rand.New(rand.NewPCG(s.seed, 6)), prefix: []byte(bucket + "/"),
		options: feed.Options{StuckTimeout: time.Minute}, copy: map[string]wire.Response{},
		history: map[string]*keyHistory{}, Resets: -ring.Partitions, currentSince: -1}
	s.Net.After(0, w.next)
	return w
}

// Keys returns the number of keys that have a value in the watcher's copy.
func (w *Watcher) Keys() (n int) {
	for _, a := range w.copy {
		n += min(len(a.Values), 1)
	}
	return n
}

// watchBucket returns the bucket of the simulated clients, if the setup has a watcher.
func (c *Setup) watchBucket() string {
	if c.CAS {
		return "atomic"
	}
	return "watched"
}

// startWatcher starts the watcher of a randomized simulation. Some sleep through the faults, so
// that journals are trimmed, tombstones are purged and members leave before they continue.
func (s *Cluster) startWatcher() {
	w := s.Watch(s.Setup.watchBucket())
	s.watcher = w
	w.isErratic = w.rng.IntN(3) > 0
	if w.rng.IntN(2) == 0 {
		w.options.StuckTimeout = time.Second
	}

	at := func() time.Duration { return time.Duration(w.rng.Int64N(int64(s.Setup.Length))) }
	switch w.rng.IntN(4) {
	case 0:
		s.Net.After(at(), func() { w.IsAsleep = true })
	case 1:
		w.IsAsleep = true
		s.Net.After(at(), func() { w.IsAsleep = false })
	}

	// Sometimes copy all disks, so that checkRestoredWatcher can restore the cluster from them.
	if w.rng.IntN(6) == 0 {
		s.Net.After(at(), func() { s.snapshot = s.takeSnapshot() })
	}

	if w.rng.IntN(6) == 0 {
		off := at()
		// Disable the feed, and enable it again later with a retention of one hour.
		s.Net.After(off, func() { w.setFeed("") })
		s.Net.After(off+at()/4, func() { w.setFeed("1h") })
	}
}

// setFeed asks a member to change the setting of the feed, which may or may not succeed.
func (w *Watcher) setFeed(retention string) {
	n := w.anyMember()
	if !n.Up || n.Paused {
		return
	}
	change := ring.Change{Do: ring.Configure,
		Settings: ring.Settings{ring.FeedSetting(w.sim.Setup.watchBucket()): retention}}
	n.Do(func(c *Core) {
		c.Topology.Manager.ChangeMembers(change, c.Env.Now.Since+3*time.Second,
			func(_, _ *ring.Topology, err error) { w.sim.changed(change, err) })
	})
}

func (w *Watcher) anyMember() *Node {
	for {
		n := w.sim.Nodes[w.rng.IntN(len(w.sim.Nodes))]
		if !n.IsSpare() && (n.Up || !w.avoidsDownNodes) {
			return n
		}
	}
}

// call sends a request to a random member, and passes the response body or the error to done.
func (w *Watcher) call(op *wire.Op, timeout time.Duration, done func([]byte, error)) {
	isDone := false
	finish := func(body []byte, err error) {
		if !isDone {
			isDone = true
			done(body, err)
		}
	}
	w.sim.Send(w.anyMember(), op, timeout, func(response []byte) {
		if response == nil {
			finish(nil, ErrNoResponse)
		} else {
			finish(wire.DecodeResponse(bytes.Clone(response)))
		}
	})
	w.sim.Net.After(timeout+time.Second, func() { finish(nil, ErrNoResponse) }) // a paused node
}

// after schedules the next round, with a random delay in the order of d.
func (w *Watcher) after(d time.Duration) {
	w.isBusy = false
	w.sim.Net.After(w.Lag+d/4+time.Duration(w.rng.Int64N(int64(d))), w.next)
}

// next begins a round, after waiting at the nodes if the cursor allows that.
func (w *Watcher) next() {
	if w.isStopped {
		return
	}
	if w.IsAsleep {
		w.after(500 * time.Millisecond)
		return
	}

	at, err := feed.DecodeCursor(w.prefix, w.cursor)
	if err != nil {
		w.sim.Failf("decoding the cursor: %v", err)
		return
	}

	w.isBusy = true
	if !at.MayWait() {
		w.beginRound(&at)
		return
	}

	request := at.Request(nil)
	request.Wait = watcherWait
	op := &wire.Op{Kind: wire.KindAwait, Key: w.prefix, Value: request.Encode()}
	w.call(op, watcherWait+time.Second, func([]byte, error) { w.beginRound(&at) })
}

const watcherWait = 3 * time.Second

// beginRound runs one round from a cursor: it requests the journals, reads the keys, applies the
// batch and checks the copy. If the request fails, it schedules another round.
func (w *Watcher) beginRound(at *feed.Cursor) {
	began := w.sim.Net.Now()
	acknowledged := w.sampleAcknowledged()
	request := at.Request(w.layout)
	op := &wire.Op{Kind: wire.KindJournal, Key: w.prefix, Value: request.Encode()}
	w.call(op, Timeout, func(body []byte, err error) {
		if err != nil {
			w.after(200 * time.Millisecond)
			return
		}

		response, err := feed.DecodeResponse(body, w.layout)
		if err != nil {
			w.sim.Failf("beginning a round of the watcher: %v", err)
			return
		}

		round := feed.NewRound(at, response, w.options)
		w.layout = response.Layout
		w.checkReverts(response)
		w.MissedPages += len(w.sim.Nodes) - len(response.Pages)
		events := map[string]wire.Response{}
		w.read(round, events, func() {
			batch := round.End()
			w.apply(&batch, events)
			if batch.Cursor.IsCurrent {
				w.checkCurrent(acknowledged)
			}
			if batch.Cursor.IsCurrent && w.sim.bank != nil {
				w.sim.bank.checkCopy(w.copy, began)
			}
			if batch.Cursor.MayWait() {
				w.currentSince = began
			}
			w.endRound(&batch)
		})
	})
}

// read performs all reads of a round, and then calls done.
func (w *Watcher) read(round *feed.Round, events map[string]wire.Response, done func()) {
	keys, level := round.NextReads()
	if len(keys) == 0 {
		done()
		return
	}

	if w.isErratic && w.rng.IntN(8) == 0 { // as if the batch were full
		keys = keys[:1+w.rng.IntN(len(keys))]
	}

	left := len(keys)
	for _, key := range keys {
		op := &wire.Op{Kind: wire.KindRead, Key: key, Level: level, Strict: true, Synced: true}
		w.call(op, Timeout, func(body []byte, err error) {
			var a wire.Response
			if err == nil {
				a, err = wire.DecodeOpResponse(body, true)
			}

			if err != nil {
				round.Failed(key, err)
			} else {
				events[string(key)] = a
				round.Succeeded(key, a.Context, a.IsAtRest)
			}

			left--
			if left == 0 {
				w.read(round, events, done)
			}
		})
	}
}

// apply does with a batch what a program must do.
func (w *Watcher) apply(batch *feed.Batch, events map[string]wire.Response) {
	counters := w.sim.Counters
	counters["watcher rounds"]++
	if !batch.Reset.IsEmpty() {
		w.saved = w.cursor
		for range batch.Reset.All() {
			w.Resets++
		}
		counters["watcher resets"]++
		maps.DeleteFunc(w.copy, func(key string, _ wire.Response) bool {
			return batch.Reset.Has(ring.PartitionOf([]byte(key)))
		})
	}

	for _, key := range batch.Keys {
		counters["watcher events"]++
		w.checkOrder(string(key), events[string(key)])
		w.copy[string(key)] = events[string(key)]
	}
	w.cursor = batch.Cursor.Encode(w.prefix)
}

// endRound saves the cursor and schedules the next round. An erratic watcher saves it in only a
// third of the rounds, and sometimes returns to the saved one, as after a crash.
func (w *Watcher) endRound(batch *feed.Batch) {
	switch k := w.rng.IntN(32); {
	case !w.isErratic || k > 20:
		w.saved = w.cursor
	case k == 0:
		w.sim.Counters["watcher crashes"]++
		w.cursor = w.saved
		w.currentSince = -1
	}

	switch {
	case w.isErratic && w.rng.IntN(32) == 0:
		w.after(w.sim.Setup.scaled(5 * time.Second))
	case w.isErratic:
		w.after(w.sim.Setup.scaled(400 * time.Millisecond))
	case batch.HasMore || batch.Cursor.IsCurrent:
		w.after(w.sim.Setup.scaled(40 * time.Millisecond))
	default:
		w.after(200 * time.Millisecond)
	}
}

// Stop ends the watcher, and returns when its requests have ended. w may be nil.
func (w *Watcher) Stop() {
	if w == nil {
		return
	}
	w.isStopped = true
	for w.isBusy && w.sim.Failure == "" {
		w.sim.RunFor(100 * time.Millisecond)
	}
}
