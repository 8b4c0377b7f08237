package systemtest

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/client"
)

const (
	soakRate  = 110   // steps per second; each is a read and a write
	soakSlots = 12000 // keys at a time, in all buckets together
	soakTTL   = 5 * time.Second
	absent    = "" // the value of a key that has none
)

// soakLoad sends requests at a fixed rate, however long earlier ones take.
type soakLoad struct {
	c        *chaosCluster
	client   *client.ClusterClient
	r        *rand.Rand
	slots    []*soakSlot
	watchers map[string]*soakWatcher // by bucket

	requests, failures, reads, copies, writes, endings, visits atomic.Int64
}

// soakSlot is the model of a series of keys. When one has been deleted or has expired, a new one
// takes its place, so the live set stays constant. A slot has one request at a time.
type soakSlot struct {
	sync.Mutex
	bucket             string
	number, generation int
	value              string              // of the last acknowledged write
	since              time.Time           // from when reads must return it
	hasExpired         bool                // watchers may learn that later
	inDoubt            map[string][]string // by key, the values of writes with an unknown outcome
}

func (s *soakSlot) key() string { return s.keyOf(s.generation) }

func (s *soakSlot) keyOf(generation int) string {
	return fmt.Sprintf("%s/%d-%d", s.bucket, s.number, generation)
}

// noteFailure records the values that a failed write would have left. If its outcome is unknown, it
// may apply at any time. Every other error guarantees that it never does.
func (s *soakSlot) noteFailure(err error, values ...string) {
	if errors.Is(err, client.ErrInDoubt) {
		s.inDoubt[s.key()] = append(s.inDoubt[s.key()], values...)
	}
}

// check judges the values of the current or an earlier key.
func (s *soakSlot) check(key string, values [][]byte) error {
	want := absent
	if key == s.key() {
		want = s.value
	}
	if len(values) == 0 && s.bucket != "cache" { // a cache may evict any key
		values = [][]byte{[]byte(absent)}
	}
	for _, v := range values {
		if string(v) != want && !slices.Contains(s.inDoubt[key], string(v)) {
			return fmt.Errorf("%s has %.8x, want %.8x since %s or one of the unconfirmed writes %.8x", key,
				values, want, s.since.Format(time.StampMilli), s.inDoubt[key])
		}
	}
	return nil
}

func TestSoakModelDetectsALossAfterARefusedDelete(t *testing.T) {
	for err, mayBeAbsent := range map[error]bool{client.ErrOverloaded: false, client.ErrInDoubt: true} {
		s := &soakSlot{bucket: "lww", value: "acknowledged", inDoubt: map[string][]string{}}
		s.noteFailure(fmt.Errorf("delete: %w", err), absent)
		if problem := s.check(s.key(), nil); (problem == nil) != mayBeAbsent {
			t.Errorf("the key is missing after %q, and the check returns %v", err, problem)
		}
		if problem := s.check(s.key(), [][]byte{[]byte(s.value)}); problem != nil {
			t.Errorf("after %q: %v", err, problem)
		}
	}
}

func newSoakLoad(c *chaosCluster) *soakLoad {
	l := &soakLoad{c: c, client: c.client(0), r: rand.New(rand.NewPCG(c.r.Uint64(), 0)),
		watchers: map[string]*soakWatcher{}}
	c.t.Cleanup(func() { _ = l.client.Close() })
	for _, bucket := range watchedBuckets {
		l.watchers[bucket] = &soakWatcher{bucket: bucket, copy: map[string][][]byte{}}
	}
	buckets := append([]string{"cache"}, watchedBuckets...)
	for i := range soakSlots {
		l.slots = append(l.slots, &soakSlot{bucket: buckets[i%len(buckets)], number: i,
			inDoubt: map[string][]string{}})
	}
	return l
}

func (l *soakLoad) run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	for due := time.Now(); ctx.Err() == nil; due = due.Add(time.Second / soakRate) {
		time.Sleep(time.Until(due))
		s, r := l.slots[l.r.IntN(soakSlots)], rand.New(rand.NewPCG(l.r.Uint64(), 0))
		running.Go(func() {
			s.Lock()
			defer s.Unlock()
			time.Sleep(time.Until(s.since))
			l.step(s, r)
		})
	}
}

// step writes a key only after it has checked the previous write, whose loss would otherwise be hidden.
func (l *soakLoad) step(s *soakSlot, r *rand.Rand) {
	ctx, cancel := context.WithTimeout(context.Background(), chaosTimeout)
	defer cancel()
	if !l.read(ctx, s) {
		return
	}
	if hasEnded := s.value == absent && !s.since.IsZero(); hasEnded {
		s.generation++
		s.since, s.hasExpired = time.Time{}, false
	}
	l.requests.Add(1)
	choice := r.IntN(7)
	key, value := s.key(), soakValue(r)
	outcome, ttl := string(value), time.Duration(0)
	var err error
	switch {
	case choice == 0 && s.value != absent:
		outcome = absent
		_, err = l.client.Delete(ctx, []byte(key), client.WriteOptions{})
	case choice == 1 && s.value != absent:
		outcome, ttl = absent, soakTTL
		fallthrough
	default:
		_, err = l.client.Put(ctx, []byte(key), value, client.WriteOptions{TTL: ttl})
	}
	if err != nil {
		s.noteFailure(err, string(value), outcome)
		l.countFailure("write", key, err)
		return
	}
	s.value, s.since, s.hasExpired = outcome, time.Now(), ttl > 0
	if s.hasExpired {
		s.since = s.since.Add(ttl + time.Second) // clocks may differ by a second
	}
	if l.writes.Add(1); outcome == absent {
		l.endings.Add(1)
	}
}

// countFailure fails the test, because at most one node is faulty at a time. It prints the first
// hundred errors.
func (l *soakLoad) countFailure(request, key string, err error) {
	if l.failures.Add(1) <= 100 {
		l.c.t.Errorf("%s: a %s of %s failed: %v", time.Now().Format(time.StampMilli), request, key, err)
	}
}

// soakValue returns 50 to 2,000 random bytes. Small sizes are more likely.
func soakValue(r *rand.Rand) (value []byte) {
	size := int(50 * math.Pow(40, r.Float64()))
	for len(value) < size {
		value = binary.LittleEndian.AppendUint64(value, r.Uint64())
	}
	return value[:size]
}

// read checks the key in the cluster and in the watcher's copy. It reports whether it got a response.
func (l *soakLoad) read(ctx context.Context, s *soakSlot) bool {
	if w := l.watchers[s.bucket]; w != nil && !s.hasExpired {
		if values, currentAt := w.get(s.key()); currentAt.After(s.since) {
			l.copies.Add(1)
			if err := s.check(s.key(), values); err != nil {
				l.c.t.Errorf("at the watcher, %v", err)
			}
		}
	}
	l.requests.Add(1)
	v, err := l.client.Get(ctx, []byte(s.key()), client.ReadOptions{})
	if err != nil {
		l.countFailure("read", s.key(), err)
		return false
	}
	l.reads.Add(1)
	if err := s.check(s.key(), v.All); err != nil {
		l.c.t.Error(err)
	}
	return true
}

// visit opens short connections of each protocol. They may fail, because of the faults.
func (l *soakLoad) visit(ctx context.Context, nodes []cli.ReadyLine) {
	exchange := func(addr, request, want string) {
		conn, err := net.DialTimeout("tcp", addr, time.Second)
		if err != nil {
			return
		}
		defer conn.Close()
		_ = conn.SetDeadline(time.Now().Add(time.Second))
		_, _ = fmt.Fprint(conn, request)
		if line, _ := bufio.NewReader(conn).ReadString('\n'); strings.HasPrefix(line, want) {
			l.visits.Add(1)
		}
	}
	for i := 0; cli.Sleep(ctx, 500*time.Millisecond); i++ {
		n := nodes[i%len(nodes)]
		exchange(n.Redis, fmt.Sprintf("SET visit%d x EX 5\r\n", i), "+OK")
		exchange(n.Memcached, "set visit 0 5 1\r\nx\r\n", "STORED")
		exchange(n.HTTP, "PUT /v1/kv/visit HTTP/1.1\r\nHost: "+n.HTTP+"\r\nContent-Length: 1\r\n\r\nx",
			"HTTP/1.1 204")
		native := l.c.client(i % len(nodes))
		if _, err := native.Get(ctx, []byte("visit"), client.ReadOptions{}); err == nil {
			l.visits.Add(1)
		}
		_ = native.Close()
	}
}

// checkBuckets compares a scan of each bucket with the model and with the watcher's copy.
func (l *soakLoad) checkBuckets() {
	time.Sleep(soakTTL + time.Second)
	for bucket, w := range l.watchers {
		stored := map[string][][]byte{}
		l.c.retry(func() error {
			clear(stored)
			err := l.client.ScanValues(l.c.t.Context(), []byte(bucket+"/"), []byte(bucket+"0"), 0,
				client.ReadOptions{Level: client.All}, func(key []byte, v client.Values) error {
					for _, value := range v.All {
						stored[string(key)] = append(stored[string(key)], slices.Clone(value))
					}
					return nil
				})
			if err != nil {
				return err
			}
			return w.compare(stored)
		})
		count(l.c.t, "soak keys compared", int64(len(stored)))
		for _, s := range l.slots {
			for generation := 0; s.bucket == bucket && generation <= s.generation; generation++ {
				key := s.keyOf(generation)
				if err := s.check(key, stored[key]); err != nil {
					l.c.t.Errorf("in the final scan, %v", err)
				}
			}
		}
	}
}

func (l *soakLoad) report() {
	count(l.c.t, "soak requests failed", l.failures.Load())
	for what, n := range map[string]*atomic.Int64{"requests": &l.requests, "reads checked": &l.reads,
		"keys checked at a watcher": &l.copies, "writes acknowledged": &l.writes,
		"keys deleted or expired": &l.endings, "short connections": &l.visits} {
		if count(l.c.t, "soak "+what, n.Load()); n.Load() == 0 {
			l.c.t.Errorf("there were no %s", what)
		}
	}
}
