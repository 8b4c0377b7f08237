package systemtest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// chaosWriter reads and writes private and shared keys, and records the outcome of each request.
type chaosWriter struct {
	t      *testing.T
	number int
	r      *rand.Rand
	client *client.ClusterClient
	keys   []*chaosKey
	stats  *chaosStats
}

const (
	chaosWriters  = 8
	chaosKeys     = 20              // private keys per writer
	chaosShared   = 16              // keys shared by all writers
	chaosTimeout  = 5 * time.Second // for one request
	latencyTarget = time.Second     // a slower request counts as late
	detectionTime = time.Second     // time for clients to notice a failure
)

func (w *chaosWriter) run(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		k := w.keys[w.r.IntN(len(w.keys))]
		if w.r.IntN(3) == 0 {
			_, _, _ = w.read(k) // read checks the values and counts errors
		} else {
			w.write(k, n)
		}
		time.Sleep(time.Duration(w.r.IntN(10)) * time.Millisecond)
	}
}

// read returns the writes whose values k holds, and the causal context that covers them.
func (w *chaosWriter) read(k *chaosKey) (saw []*chaosWrite, covers []byte, err error) {
	var v client.Values
	err = w.stats.timed("read", k.name, func(ctx context.Context) (err error) {
		v, err = w.client.Get(ctx, []byte(k.name), client.ReadOptions{})
		return err
	})
	if err != nil {
		return nil, nil, err
	}
	if saw, err = k.writesOf(v.All); err != nil {
		w.t.Error(err)
	}
	return saw, v.Context, err
}

// write puts or deletes k. For a shared key, it uses the context of a preceding read; for a private
// key, that of the last acknowledged write. Half of the writes to a blind key have no context.
func (w *chaosWriter) write(k *chaosKey, n int) {
	x := &chaosWrite{value: fmt.Sprintf("w%d-%d", w.number, n), deletes: w.r.IntN(8) == 0}
	var o client.WriteOptions
	switch {
	case k.blind && w.r.IntN(2) == 0:
		x.blind = true
	case k.shared:
		var err error
		x.readBegan = time.Now()
		if x.saw, o.Context, err = w.read(k); err != nil {
			return
		}
	case k.last != nil:
		x.saw, o.Context = []*chaosWrite{k.last}, k.lastContext
		x.blind = k.blind // the context may cover values that this writer never read
	}
	var done client.Written
	err := w.stats.timed("write", k.name, func(ctx context.Context) (err error) {
		k.begin(x)
		if x.deletes {
			done, err = w.client.Delete(ctx, []byte(k.name), o)
		} else {
			done, err = w.client.Put(ctx, []byte(k.name), []byte(x.value), o)
		}
		return err
	})
	switch {
	case err == nil:
		k.end(x, chaosAcked, done.Context)
		w.stats.acked.Add(1)
	case errors.Is(err, wire.ErrInDoubt):
		w.stats.inDoubt.Add(1)
		k.end(x, chaosInDoubt, nil)
	default:
		w.stats.refused.Add(1)
		k.end(x, chaosRefused, nil)
	}
}

// chaosStats counts requests by outcome and by the state of the cluster.
type chaosStats struct {
	acked, inDoubt, refused atomic.Int64
	ring                    atomic.Pointer[wire.Ring] // the latest partition ownership
	pause                   sync.RWMutex              // each request holds a read lock

	mu             sync.Mutex
	faultEnded     map[string]time.Time // when the last fault of each node ended; zero while it lasts
	fault          string
	since          time.Time
	healthy        requestTally   // requests begun while all nodes were up
	degraded       requestTally   // requests begun during a fault
	withQuorum     requestTally   // requests whose key had a majority of owners up for minUptime
	afterDetection requestTally   // those of withQuorum begun over detectionTime after the last event
	slow           map[string]int // late requests of withQuorum, by description
}

// minUptime is how long a node must have been up to count as available for a request.
const minUptime = 2 * time.Second

func newChaosStats() *chaosStats {
	return &chaosStats{faultEnded: map[string]time.Time{}, slow: map[string]int{}, fault: "start",
		since: time.Now()}
}

// trackRing refreshes s.ring until ctx is canceled.
func (s *chaosStats) trackRing(ctx context.Context, c *client.ClusterClient) {
	for ctx.Err() == nil {
		if r, err := c.Ring(ctx); err == nil {
			s.ring.Store(&r)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// requestTally counts requests, and those among them that failed or exceeded latencyTarget.
type requestTally struct{ all, late int64 }

func (t *requestTally) add(late bool) {
	t.all++
	if late {
		t.late++
	}
}

func (t *requestTally) percent() float64 {
	return 100 * float64(t.all-t.late) / float64(max(t.all, 1))
}

func (t *requestTally) String() string { return fmt.Sprintf("%.3f %% of %d", t.percent(), t.all) }

// noteFault records that fault now affects the given nodes, and that all earlier faults have ended.
func (s *chaosStats) noteFault(fault string, nodes ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fault, s.since = fault, time.Now()
	for id, until := range s.faultEnded {
		if until.IsZero() {
			s.faultEnded[id] = s.since
		}
	}
	for _, id := range nodes {
		s.faultEnded[id] = time.Time{}
	}
}

// hasQuorumLocked reports whether a majority of the owners of key have been up since the given
// time.
func (s *chaosStats) hasQuorumLocked(key string, since time.Time) bool {
	r := s.ring.Load()
	if r == nil {
		return false
	}
	all := owners(r, ring.PartitionOf([]byte(key)))
	up := 0
	for _, id := range all {
		if until, hadFault := s.faultEnded[id]; !hadFault || !until.IsZero() && until.Before(since) {
			up++
		}
	}
	return 2*up > len(all)
}

func (s *chaosStats) timed(kind, key string, request func(ctx context.Context) error) error {
	s.pause.RLock()
	defer s.pause.RUnlock()
	began := time.Now()
	s.mu.Lock()
	fault, since := s.fault, began.Sub(s.since)
	isHealthy := !slices.ContainsFunc(slices.Collect(maps.Values(s.faultEnded)), time.Time.IsZero)
	hasQuorum := s.hasQuorumLocked(key, began.Add(-minUptime))
	s.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), chaosTimeout)
	defer cancel()
	err := request(ctx)
	late := err != nil || time.Since(began) > latencyTarget
	s.mu.Lock()
	defer s.mu.Unlock()
	if isHealthy {
		s.healthy.add(late)
	} else {
		s.degraded.add(late)
	}
	if !hasQuorum || !s.hasQuorumLocked(key, began.Add(-minUptime)) {
		return err
	}
	if s.withQuorum.add(late); since > detectionTime {
		s.afterDetection.add(late)
	}
	if late {
		s.slow[fmt.Sprintf("%s %v after %s: %.60v", kind, since.Truncate(time.Second), fault,
			err)]++
	}
	return err
}

func (s *chaosStats) requests() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.healthy.all + s.degraded.all
}

// String reports the shares of requests that succeeded within latencyTarget, and lists the late
// ones.
func (s *chaosStats) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var b strings.Builder
	fmt.Fprintf(&b, "succeeded within %v: %v requests with all nodes up, %v during faults, %v "+
		"with a majority of owners up for %v, and %v of those that began more than %v "+
		"after a fault began or ended; %d writes acknowledged, %d in doubt, %d refused", latencyTarget, &s.healthy,
		&s.degraded, &s.withQuorum, minUptime, &s.afterDetection, detectionTime, s.acked.Load(), s.inDoubt.Load(),
		s.refused.Load())
	for _, what := range slices.Sorted(maps.Keys(s.slow)) {
		fmt.Fprintf(&b, "\n\t%d late: %s", s.slow[what], what)
	}
	return b.String()
}
