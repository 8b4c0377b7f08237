package client

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// scriptedNode is a node as a ClusterClient sees it.
type scriptedNode struct {
	isUnreachable bool // without notice: its machine is off, or cut off
	respond       func(op wire.Op) []byte

	once   sync.Once
	closed chan struct{}
}

func (n *scriptedNode) Connected() bool { return !n.isUnreachable }

func (n *scriptedNode) Connect(ctx context.Context) error {
	if !n.isUnreachable {
		return nil
	}
	<-ctx.Done()
	return ctx.Err()
}

func (n *scriptedNode) Close() error {
	n.once.Do(func() { close(n.closed) })
	return nil
}

func (n *scriptedNode) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if n.isUnreachable {
		<-ctx.Done()
		return dst, ctx.Err()
	}
	op, err := wire.DecodeOp(req)
	if err != nil {
		return dst, err
	}
	response := n.respond(op)
	if response == nil { // it never comes
		select {
		case <-n.closed:
			return dst, errors.New("closed")
		case <-ctx.Done():
			return dst, ctx.Err()
		}
	}
	return append(dst, response...), nil
}

// scriptedRing is what a node says of a cluster in which these own everything, in that order.
func scriptedRing(epoch uint64, addrs ...string) []byte {
	r := wire.Ring{Epoch: epoch}
	owners := make([]int, len(addrs))
	for i, addr := range addrs {
		r.Members = append(r.Members, wire.RingMember{ID: ring.NodeID("n" + addr), Addr: addr})
		owners[i] = i
	}
	for range ring.Partitions {
		r.Owners = append(r.Owners, owners)
	}
	text, err := json.Marshal(r)
	if err != nil {
		panic(err)
	}
	return append([]byte{byte(wire.StatusOK)}, text...)
}

// scriptedClient has one node at each address and begins at the first.
func scriptedClient(t *testing.T, nodes map[string]*scriptedNode, seed string) *ClusterClient {
	for _, n := range nodes {
		n.closed = make(chan struct{})
	}
	c := NewClusterClient([]string{seed}, func(addr string) (Caller, error) {
		if n := nodes[addr]; n != nil {
			return n, nil
		}
		return nil, errors.New("nobody is there")
	}, errors.New("never"))
	c.Timeout = 20 * time.Second
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// servesAll serves every request, with this ring.
func servesAll(ring []byte) func(op wire.Op) []byte {
	return func(op wire.Op) []byte {
		switch op.Kind {
		case wire.KindRing:
			return ring
		case wire.KindRead:
			return wire.AppendReadResponse(nil, &op, &version.Object{}, 0, 1, nil)
		}
		written := wire.AppendWriteResponse(nil, version.Context{}, 1, 1, op.Key, nil)
		if op.Ceiling != 0 {
			return sender.AppendClock(written, time.Now().UnixMilli())
		}
		return written
	}
}

// A write that cannot connect to its first node was not started, so it is sent to the next node.
func TestWriteSkipsUnreachableNode(t *testing.T) {
	ring := scriptedRing(1, "a", "b")
	c := scriptedClient(t, map[string]*scriptedNode{"a": {isUnreachable: true}, "b": {respond: servesAll(ring)}},
		"b")
	if _, err := c.Put(t.Context(), []byte("k"), []byte("v"), WriteOptions{}); err != nil {
		t.Fatal(err)
	}
}

// A node that sends a malformed response to a write may have executed the write.
func TestMalformedWriteResponseIsInDoubt(t *testing.T) {
	ring := scriptedRing(1, "a")
	c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
		if op.Kind == wire.KindRing {
			return ring
		}
		return []byte{250}
	}}}, "a")
	_, err := c.Put(t.Context(), []byte("k"), []byte("v"), WriteOptions{})
	if !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a write whose answer makes no sense: %v", err)
	}
}

// A read that is in flight during Close does not open a new connection.
func TestClosedClientKeepsNoConnection(t *testing.T) {
	queried := make(chan struct{})
	nodes := map[string]*scriptedNode{}
	ring := scriptedRing(1, "a", "b")
	nodes["a"] = &scriptedNode{respond: func(op wire.Op) []byte {
		if op.Kind == wire.KindRing {
			return ring
		}
		close(queried)
		return nil
	}}
	nodes["b"] = &scriptedNode{respond: servesAll(ring)}
	c := scriptedClient(t, nodes, "a")
	got := make(chan error)
	go func() {
		_, err := c.Get(context.Background(), []byte("k"), ReadOptions{})
		got <- err
	}()
	<-queried
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-got; err == nil {
		t.Error("the read of a closed client went on")
	}
	if len(c.table().conns) > 0 {
		t.Errorf("%d connections after Close", len(c.table().conns))
	}
}

// After a placement change, the client fetches the ring from any known member, not only the seeds.
func TestRingRefreshWithSeedDown(t *testing.T) {
	seed := &scriptedNode{respond: servesAll(scriptedRing(1, "b", "a"))}
	serve := servesAll(scriptedRing(2, "b", "a"))
	other := &scriptedNode{respond: func(op wire.Op) []byte {
		if op.Kind != wire.KindRing && op.Epoch != 2 {
			return wire.AppendOpError(nil, &wire.EpochError{Have: op.Epoch, Want: 2})
		}
		return serve(op)
	}}
	c := scriptedClient(t, map[string]*scriptedNode{"a": seed, "b": other}, "a")
	if _, err := c.Ring(t.Context()); err != nil {
		t.Fatal(err)
	}
	seed.isUnreachable = true
	if _, err := c.Put(t.Context(), []byte("k"), []byte("v"), WriteOptions{}); err != nil {
		t.Error(err)
	}
}

func TestOutdatedRingDelaysNoRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &scriptedNode{respond: servesAll(scriptedRing(1, "a"))}
		c := scriptedClient(t, map[string]*scriptedNode{"a": node}, "a")
		if _, err := c.Ring(t.Context()); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		serve := servesAll(scriptedRing(2, "a"))
		node.respond = func(op wire.Op) []byte {
			if op.Kind != wire.KindRing && op.Epoch == 1 {
				return wire.AppendOpError(nil, &wire.EpochError{Have: 1, Want: 2})
			}
			return serve(op)
		}
		began := time.Now()
		_, err := c.Put(t.Context(), []byte("k"), []byte("v"), WriteOptions{})
		synctest.Wait()
		if epoch := c.table().ring.Epoch; err != nil || time.Since(began) > 0 || epoch != 2 {
			t.Errorf("epoch %d after %v: %v", epoch, time.Since(began), err)
		}
	})
}

// If the addresses of all members change, the client learns the new ones from the seeds.
func TestClientFindsNodesThatMoved(t *testing.T) {
	nodes := map[string]*scriptedNode{"old": {respond: servesAll(scriptedRing(1, "old"))},
		"seed": {respond: servesAll(scriptedRing(1, "old"))}}
	c := scriptedClient(t, nodes, "seed")
	if _, err := c.Get(t.Context(), []byte("k"), ReadOptions{}); err != nil {
		t.Fatal(err)
	}
	nodes["new"] = &scriptedNode{respond: servesAll(scriptedRing(1, "new")),
		closed: make(chan struct{})}
	nodes["seed"].respond = servesAll(scriptedRing(1, "new"))
	nodes["old"].isUnreachable = true
	if _, err := c.Get(t.Context(), []byte("k"), ReadOptions{}); err != nil {
		t.Error(err)
	}
}

// The client returns one node's UnavailableError rather than another node's connection error.
func TestUnavailableOutranksConnectionError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ring := scriptedRing(1, "a", "b")
		c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
			if op.Kind == wire.KindRing {
				return ring
			}
			return wire.AppendOpError(nil, &wire.UnavailableError{Need: 2, Got: 1})
		}}}, "a")
		c.Timeout = 100 * time.Millisecond
		_, err := c.Put(t.Context(), []byte("k"), []byte("v"), WriteOptions{})
		if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
			t.Errorf("one of two nodes is there: %v", err)
		}
	})
}

// If the last attempt runs out of time, its error does not hide why the earlier attempts failed.
func TestTimeoutKeepsEarlierError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ring, began := scriptedRing(1, "a"), time.Now()
		c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
			switch {
			case op.Kind == wire.KindRing:
				return ring
			case time.Since(began) < 100*time.Millisecond:
				return wire.AppendOpError(nil, &wire.UnavailableError{Need: 2, Got: 1})
			}
			return wire.AppendOpError(nil, context.DeadlineExceeded)
		}}}, "a")
		c.Timeout = time.Second
		_, err := c.Get(t.Context(), []byte("k"), ReadOptions{})
		if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
			t.Errorf("a read while too few of the owners were there: %v", err)
		}
		began = time.Now()
		_, err = c.Put(t.Context(), []byte("k"), []byte("v"), WriteOptions{})
		if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
			t.Errorf("a write while too few of the owners were there: %v", err)
		}
	})
}

// If many concurrent writes of PutAll fail for the same reason, the error states it once.
func TestPutAllDeduplicatesErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ring := scriptedRing(1, "a")
		c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
			if op.Kind == wire.KindRing {
				return ring
			}
			return wire.AppendOpError(nil, &wire.UnavailableError{Need: 2, Got: 1})
		}}}, "a")
		c.Timeout = 100 * time.Millisecond
		pairs := make([]Pair, bulkConcurrency)
		for i := range pairs {
			pairs[i].Key = fmt.Append(nil, i)
		}
		err := c.PutAll(t.Context(), pairs, WriteOptions{}, nil)
		if err == nil || strings.Contains(err.Error(), "\n") {
			t.Errorf("%v", err)
		}
	})
}

// A scan that reaches its limit cancels its prefetches. That must not mark their nodes as failed.
func TestCanceledPrefetchMarksNoNodeFailed(t *testing.T) {
	others := scriptedRing(1, "a", "b")
	serve := func(op wire.Op) []byte {
		switch {
		case op.Kind == wire.KindRing:
			return others
		case op.Part > 1:
			return nil
		}
		page := []byte{byte(wire.StatusOK)}
		if op.LastPart != 0 { // the span ends in its first partition
			page = binary.LittleEndian.AppendUint16(page, uint16(op.Part))
		}
		return wire.AppendPageEnd(wire.AppendPair(page, []byte("k"), nil, true), nil)
	}
	c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: serve}, "b": {respond: serve}}, "a")
	stop, seen := errors.New("stop"), 0
	err := c.Scan(t.Context(), nil, nil, 0, ReadOptions{}, func([]byte, [][]byte) error {
		if seen++; seen == 2 { // partition 2 is being read
			return stop
		}
		return nil
	})
	if err != stop || len(c.table().failed) > 0 || c.scans.Load() != 0 {
		t.Errorf("%v; blamed: %v; %d scans are left", err, c.table().failed, c.scans.Load())
	}
}
