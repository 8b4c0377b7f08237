package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/internal/linear/attempt"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// failingPair is a cluster of two nodes. The first takes multi-key writes, and then falls silent.
type failingPair struct {
	t    *testing.T
	ring []byte

	mu       sync.Mutex
	lost     map[string]wire.Op // by key
	resolved int
}

type failingPairNode struct {
	*failingPair
	isFirst bool
}

func (failingPairNode) Close() error    { return nil }
func (failingPairNode) IsSuspect() bool { return false }

func (n failingPairNode) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if wire.Kind(req[0]) == wire.KindRing {
		return n.ring, nil
	}
	return nil, errNoResponse
}

func (n failingPairNode) CallOnce(ctx context.Context, _ time.Time, req, dst []byte, isRepeatable bool) (
	[]byte, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if elements, err := wire.DecodeMulti(req); err == nil && n.isFirst && isRepeatable {
		for _, element := range elements {
			op, _ := wire.DecodeOp([]byte(string(element)))
			for _, w := range append(op.Others, wire.Write{Key: op.Key}) {
				n.lost[string(w.Key)] = op
			}
		}
	}
	op, err := wire.DecodeOp(req)
	if err != nil || n.isFirst {
		return n.Call(ctx, req, dst)
	}
	n.resolved += 1 + len(op.Others)
	first, written := n.lost[string(op.Key)], wire.AppendWritten(nil, nil, nil)
	if !strings.HasPrefix(string(op.Key), "atomic/") {
		if first.Ceiling == 0 || op.Floor != first.Ceiling || uint64(time.Now().UnixMilli()) < op.Floor {
			n.t.Errorf("%s: floor %d after the ceiling %d, at %v", op.Key, op.Floor, first.Ceiling, time.Now())
		}
		return sender.AppendClock(written, time.Now().UnixMilli()), nil
	}
	was, _ := attempt.Decode(first.Attempt)
	if is, err := attempt.Decode(op.Attempt); err != nil || !is.IsInquiry || is.ID != was.ID {
		n.t.Errorf("%s: %+v after %+v, %v", op.Key, is, was, err)
	}
	return attempt.Wrap(nil, written), nil
}

// ringWithAttempts is the ring of the nodes a and b, which take ceilings and tickets.
func ringWithAttempts(t *testing.T) []byte {
	var r wire.Ring
	if err := json.Unmarshal(scriptedRing(1, "a", "b")[1:], &r); err != nil {
		t.Fatal(err)
	}
	r.Buckets, r.WallMillis = "atomic=linearizable", time.Now().UnixMilli()
	text, _ := json.Marshal(r)
	return append([]byte{byte(wire.StatusOK)}, text...)
}

func (p *failingPair) client() *ClusterClient {
	p.ring, p.lost = ringWithAttempts(p.t), map[string]wire.Op{}
	c := NewClusterClient([]string{"a"}, func(addr string) (Caller, error) {
		return failingPairNode{p, addr == "a"}, nil
	}, errNoResponse)
	for part := range ring.Partition(ring.Partitions) {
		c.tickets.Set(part, attempt.Ticket{At: 1 << 24})
	}
	p.t.Cleanup(func() { _ = c.Close() })
	return c
}

// Bulk writes waited for their node until the deadline, and then had an unknown outcome.
func TestBulkWritesContinueAtAnotherNode(t *testing.T) {
	var pairs []Pair
	var writes []Write
	for i := range 30 {
		key := fmt.Appendf(nil, []string{"{group}%d", "single%d", "atomic/%d"}[i%3], i)
		pairs, writes = append(pairs, Pair{Key: key, Value: key}), append(writes, Write{Key: key, Value: key})
	}
	for name, write := range map[string]func(c *ClusterClient, done func(int)) error{
		"PutAll": func(c *ClusterClient, done func(int)) error {
			return c.PutAll(context.Background(), pairs, WriteOptions{}, done)
		},
		"PutEach": func(c *ClusterClient, done func(int)) error {
			var failures errorSet
			c.PutEach(context.Background(), writes, func(i int, _ Written, err error) {
				failures.add(err)
				done(i)
			})
			return failures.err
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			p, began := &failingPair{t: t}, time.Now()
			var done atomic.Int32
			err := write(p.client(), func(int) { done.Add(1) })
			if took := time.Since(began); err != nil || int(done.Load()) != len(pairs) ||
				p.resolved != len(pairs) || took > 200*time.Millisecond {
				t.Errorf("%s: %v; %d done and %d resolved after %v", name, err, done.Load(), p.resolved, took)
			}
		})
	}
}

// sharedLink leads to all nodes of a cluster. Requests cross it in turn, and late ones are refused.
type sharedLink struct {
	ring             []byte
	perByte, latency time.Duration
	execution        time.Duration // from the arrival of a write to its response

	mu      sync.Mutex
	freeAt  time.Time
	refused int
}

func (*sharedLink) Close() error { return nil }

func (l *sharedLink) Call(_ context.Context, req, _ []byte) ([]byte, error) {
	if wire.Kind(req[0]) == wire.KindRing {
		return l.ring, nil
	}
	l.mu.Lock()
	wait := max(time.Until(l.freeAt), 0) + time.Duration(len(req))*l.perByte
	l.freeAt = time.Now().Add(wait)
	l.mu.Unlock()
	time.Sleep(wait + l.latency)
	defer time.Sleep(l.execution)
	elements, err := wire.DecodeMulti(req)
	if err != nil {
		return l.execute(req), nil
	}
	for i := range elements {
		elements[i] = l.execute(elements[i])
	}
	return wire.AppendMultiResponse(nil, wire.KindMultiWrite, elements), nil
}

func (l *sharedLink) execute(req []byte) []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now().UnixMilli()
	op, _ := wire.DecodeOp(req)
	if op.Attempt != nil {
		return attempt.Wrap(nil, wire.AppendWritten(nil, nil, nil))
	}
	if now > int64(op.Ceiling)+sender.MaxLateness.Milliseconds() {
		l.refused++
		return sender.Refusal{WallMillis: now}.Encode()
	}
	return sender.AppendClock(wire.AppendWritten(nil, nil, nil), now)
}

// The requests of an import waited so long behind each other that they missed their ceilings.
func TestBulkWritesUseASlowOrLongLinkWithoutRefusals(t *testing.T) {
	const workers, batches, batchBytes = 8, 4, 500 << 10
	for _, mbits := range []time.Duration{2, 3, 4, 8, 20, 50, 1000} {
		for _, valueBytes := range []int{2 << 10, 100 << 10} {
			synctest.Test(t, func(t *testing.T) {
				l := &sharedLink{ring: ringWithAttempts(t), perByte: 8000 / mbits, latency: 80 * time.Millisecond}
				c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return l, nil }, errNoResponse)
				defer c.Close()
				pairs, _ := selfPairs("%d", batchBytes/valueBytes)
				for i := range pairs {
					pairs[i].Value = make([]byte, valueBytes)
				}
				var failures errorSet
				var running sync.WaitGroup
				began := time.Now()
				for range workers {
					running.Go(func() {
						for range batches {
							failures.add(c.PutAll(t.Context(), pairs, WriteOptions{}, nil))
						}
					})
				}
				running.Wait()
				limit := workers*batches*batchBytes*l.perByte*5/4 + 12*l.latency
				if took := time.Since(began); failures.err != nil || l.refused > 0 || took > limit {
					t.Errorf("%d Mbit/s, values of %d bytes: %v after %v, %d refusals", mbits, valueBytes,
						failures.err, took, l.refused)
				}
			})
		}
	}
}

// Slow responses were taken for a slow link, so a load had only one request in flight.
func TestBulkWritesOverlapWhenResponsesAreSlow(t *testing.T) {
	const keys, valueBytes = 8000, 2000
	for _, c := range []struct {
		bucket                    string
		mbits, latency, execution time.Duration
	}{
		{"user", 1000, 0, 500 * time.Millisecond},
		{"user", 1000, 80 * time.Millisecond, 2 * time.Second},
		{"user", 8, 80 * time.Millisecond, time.Second},
		{"user", 2, 80 * time.Millisecond, 200 * time.Millisecond},
		{"atomic", 1000, 0, 500 * time.Millisecond},
		{"atomic", 2, 80 * time.Millisecond, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := &sharedLink{ring: ringWithAttempts(t), perByte: 8000 / c.mbits, latency: c.latency,
				execution: c.execution}
			client := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return l, nil }, errNoResponse)
			defer client.Close()
			pairs, _ := selfPairs(c.bucket+"/%d", keys)
			for i := range pairs {
				pairs[i].Value = make([]byte, valueBytes)
			}
			began := time.Now()
			err := client.PutAll(t.Context(), pairs, WriteOptions{}, nil)
			const rounds = keys*(valueBytes+keyWeightBytes)/multiWindowBytes + 4
			limit := keys*valueBytes*l.perByte*5/4 + rounds*(c.latency+c.execution)
			if took := time.Since(began); err != nil || l.refused > 0 || took > limit {
				t.Errorf("%+v: %v after %v, with a limit of %v; %d refusals", c, err, took, limit, l.refused)
			}
		})
	}
}

// A long queue on the link would make the writes miss their ceilings once the bandwidth falls.
func TestBulkWritesSurviveAFallOfTheBandwidth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &sharedLink{ring: ringWithAttempts(t), perByte: 8000 / 20, latency: 80 * time.Millisecond}
		c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return l, nil }, errNoResponse)
		defer c.Close()
		time.AfterFunc(4*time.Second, func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.perByte *= 2
		})
		pairs, _ := selfPairs("%d", 3000)
		for i := range pairs {
			pairs[i].Value = make([]byte, 8000)
		}
		if err := c.PutAll(t.Context(), pairs, WriteOptions{}, nil); err != nil || l.refused > 0 {
			t.Errorf("%v, with %d refusals", err, l.refused)
		}
	})
}

// One request has failed for good, which stops the call, before another loses its response.
func TestStoppedPutAllReportsAnUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int32
		n := &multiNode{ring: ringWithAttempts(t), result: func(string, int) error { return wire.ErrDenied }}
		n.replace = func(resp []byte) ([]byte, error) {
			if requests.Add(1) == 1 {
				return wire.AppendError(nil, wire.ErrUnauthenticated), nil
			}
			return nil, errNoResponse
		}
		pairs, _ := selfPairs("%d", 2*multiKeyLimit)
		err := n.client(t).PutAll(t.Context(), pairs, WriteOptions{}, nil)
		if !errors.Is(err, wire.ErrUnauthenticated) || !errors.Is(err, ErrInDoubt) {
			t.Errorf("got %v", err)
		}
	})
}

func TestStalledBulkWriteLeavesTheWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, began := newLinkWindow(), time.Now()
		releaseStalled, _ := w.acquire(t.Context(), minLinkWindow)
		release, err := w.acquire(t.Context(), minLinkWindow)
		if took := time.Since(began); err != nil || took != stalledAfter {
			t.Fatalf("%v after %v", err, took)
		}
		releaseStalled(0)
		release(0)
		if n := w.inFlight.Load(); n != 0 {
			t.Errorf("%d bytes remain in flight", n)
		}
	})
}

// slowReplicas is a cluster that stores writes in turn, more slowly than they arrive.
type slowReplicas struct {
	sharedLink
	storePerByte time.Duration
	storedAt     time.Time
}

func (r *slowReplicas) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	response, err := r.sharedLink.Call(ctx, req, dst)
	r.mu.Lock()
	wait := max(time.Until(r.storedAt), 0) + time.Duration(len(req))*r.storePerByte
	r.storedAt = time.Now().Add(wait)
	r.mu.Unlock()
	if sleep(ctx, wait); ctx.Err() != nil {
		return nil, errNoResponse
	}
	return response, err
}

// The window ignored the queues behind the coordinator, and grew until the writes timed out.
func TestBulkWritesDoNotOverrunSlowReplicas(t *testing.T) {
	pairs, _ := selfPairs("%d", 300)
	for i := range pairs {
		pairs[i].Value = make([]byte, 20_000)
	}
	for _, mbits := range []time.Duration{2, 10} {
		synctest.Test(t, func(t *testing.T) {
			r := &slowReplicas{sharedLink: sharedLink{ring: ringWithAttempts(t)}, storePerByte: 8000 / mbits}
			c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return r, nil }, errNoResponse)
			defer c.Close()
			var failures errorSet
			var running sync.WaitGroup
			for range 8 {
				running.Go(func() { failures.add(c.PutAll(t.Context(), pairs, WriteOptions{}, nil)) })
			}
			if running.Wait(); failures.err != nil {
				t.Errorf("%d Mbit/s: %v", mbits, failures.err)
			}
		})
	}
}
