package client

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/internal/attempt"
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
	n.resolved++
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

func (p *failingPair) client() *ClusterClient {
	var r wire.Ring
	if err := json.Unmarshal(scriptedRing(1, "a", "b")[1:], &r); err != nil {
		p.t.Fatal(err)
	}
	r.TakesAttempts, r.Buckets, r.WallMillis = true, "atomic=linearizable", time.Now().UnixMilli()
	text, _ := json.Marshal(r)
	p.ring, p.lost = append([]byte{byte(wire.StatusOK)}, text...), map[string]wire.Op{}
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
