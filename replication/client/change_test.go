package client

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// registers are keys of the linearizable bucket l, as the nodes of a cluster serve them. One of the
// nodes decides, and others say which.
type registers struct {
	ring      []byte
	roundTrip time.Duration

	mu      sync.Mutex
	last    uint64 // version
	leader  ring.NodeID
	keys    map[string]wire.Outcome
	queried map[ring.NodeID]int
}

func newRegisters(t *testing.T, addrs ...string) (*registers, *ClusterClient) {
	r := &registers{leader: ring.NodeID("n" + addrs[0]), keys: map[string]wire.Outcome{},
		queried: map[ring.NodeID]int{}}
	var known wire.Ring
	err := json.Unmarshal(scriptedRing(1, addrs...)[1:], &known)
	known.Buckets = "l=linearizable"
	text, bad := json.Marshal(known)
	if err := errors.Join(err, bad); err != nil {
		t.Fatal(err)
	}
	r.ring = append([]byte{byte(wire.StatusOK)}, text...)
	nodes := map[string]*scriptedNode{}
	for _, addr := range addrs {
		nodes[addr] = &scriptedNode{respond: func(op wire.Op) []byte {
			time.Sleep(r.roundTrip)
			return r.respond(ring.NodeID("n"+addr), &op)
		}}
	}
	return r, scriptedClient(t, nodes, addrs[0])
}

func (r *registers) respond(node ring.NodeID, op *wire.Op) []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	if op.Kind == wire.KindRing {
		return r.ring
	}
	r.queried[node]++
	have := r.keys[string(op.Key)]
	switch {
	case !strings.HasPrefix(string(op.Key), "l/"):
		return wire.AppendOpError(nil, wire.ErrNotLinearizable)
	case node != r.leader:
		return wire.AppendOpError(nil, &wire.NotLeaderError{Node: r.leader.Number()})
	case op.Kind == wire.KindRead:
		return wire.AppendReadOutcome(nil, op, &have)
	}
	m := op.Make
	met := map[wire.If]bool{wire.Always: true, wire.IfAbsent: !have.HasValue, wire.IfPresent: have.HasValue,
		wire.IfValue: have.HasValue && bytes.Equal(have.Value, m.Have), wire.IfVersion: have.Version == m.At}
	if !met[m.If] {
		return wire.AppendOpWriteError(nil, &wire.ConditionError{Outcome: have})
	}
	r.last++
	next := wire.Outcome{Version: r.last, Node: r.leader.Number(), HasValue: true, Value: bytes.Clone(m.Value),
		Expires: max(op.Expires, op.TTL)}
	switch m.Do {
	case wire.DoDelete:
		next = wire.Outcome{Node: next.Node}
	case wire.DoAdd:
		n, err := strconv.ParseInt(string(have.Value), 10, 64)
		if have.HasValue && err != nil {
			return wire.AppendOpWriteError(nil, wire.ErrNoNumber)
		}
		next.Value = strconv.AppendInt(nil, n+m.By, 10)
	}
	r.keys[string(op.Key)] = next
	return wire.AppendOutcome(nil, &next)
}

// Concurrent calls of Update on one key lose no update.
func TestUpdatesOfOneKey(t *testing.T) {
	r, c := newRegisters(t, "a")
	key := []byte("l/list")
	var wg sync.WaitGroup
	for i := range 8 {
		wg.Go(func() {
			for range 5 {
				_, err := c.Update(t.Context(), key, func(old []byte) ([]byte, error) {
					return fmt.Appendf(old, "%d ", i), nil
				})
				if err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
	if n := len(strings.Fields(string(r.keys["l/list"].Value))); n != 40 {
		t.Errorf("%d of 40 updates are there: %q", n, r.keys["l/list"].Value)
	}

	stop := errors.New("stop")
	_, err := c.Update(t.Context(), key, func([]byte) ([]byte, error) { return nil, stop })
	if err != stop || !r.keys["l/list"].HasValue {
		t.Errorf("an update that gave up: %v, and there is %+v", err, r.keys["l/list"])
	}
	_, err = c.Update(t.Context(), key, func([]byte) ([]byte, error) { return nil, nil })
	if err != nil || r.keys["l/list"].HasValue {
		t.Errorf("an update to nothing: %v, and there is %+v", err, r.keys["l/list"])
	}
}

// Calls that write nothing must not queue, and each of the others must take one round trip.
func TestBuyersOfOneItemDoNotTimeOutAtADistantNode(t *testing.T) {
	for stock, o := range map[int]WriteOptions{0: {}, 10: {}, 200: {}, 150: {TTL: time.Hour}} {
		synctest.Test(t, func(t *testing.T) {
			const buyers = 1000
			r, c := newRegisters(t, "a")
			key, soldOut := []byte("l/stock"), errors.New("sold out")
			if _, err := c.PutIf(t.Context(), key, fmt.Append(nil, stock), IfAbsent, WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			r.roundTrip = 40 * time.Millisecond

			var all sync.WaitGroup
			var sold atomic.Int64
			began := time.Now()
			for range buyers {
				all.Go(func() {
					_, err := c.UpdateWith(t.Context(), key, func(old []byte) ([]byte, error) {
						left, _ := strconv.Atoi(string(old))
						if clear(old); left == 0 { // the value belongs to the caller
							return nil, soldOut
						}
						return fmt.Append(nil, left-1), nil
					}, o)
					if err == nil {
						sold.Add(1)
					} else if err != soldOut {
						t.Error(err)
					}
				})
			}
			all.Wait()
			if trips := int(time.Since(began) / r.roundTrip); int(sold.Load()) != stock || trips > stock+2 {
				t.Errorf("%d of %d items were sold in %d round trips", sold.Load(), stock, trips)
			}
		})
	}
}

// The state that an earlier write has left is outdated for a call that begins after it.
func TestUpdateSeesNoStateFromBeforeItsCall(t *testing.T) {
	var all turns
	key := []byte("k")
	writer, waiting := all.join(key), all.join(key)
	write := writer.beginWrite()
	late := all.join(key)
	writer.report(write, sharedState{Outcome: wire.Outcome{Version: 7}})
	if state, ok := waiting.latestState(); !ok || state.Version != 7 {
		t.Errorf("a call from before the write gets %v, %v", state, ok)
	}
	if state, ok := late.latestState(); ok {
		t.Errorf("a later call gets %v", state)
	}
}

// A ConditionError contains the current value, and the version to use in a retry.
func TestConditionsAndCounters(t *testing.T) {
	_, c := newRegisters(t, "a")
	ctx, key := t.Context(), []byte("l/k")
	first, err := c.PutIf(ctx, key, []byte("1"), IfAbsent, WriteOptions{})
	if err != nil || first.Version == 0 {
		t.Fatalf("%+v, %v", first, err)
	}
	_, err = c.PutIf(ctx, key, []byte("2"), IfAbsent, WriteOptions{})
	there, ok := errors.AsType[*ConditionError](err)
	if !ok || !errors.Is(err, ErrCondition) || there.Version != first.Version || string(there.Value) != "1" {
		t.Errorf("there is %+v, %v", there, err)
	}
	second, err := c.PutIf(ctx, key, []byte("2"), IfVersion(there.Version), WriteOptions{})
	if err != nil || second.Version <= first.Version {
		t.Errorf("%+v after %+v, %v", second, first, err)
	}
	if sum, err := c.Add(ctx, key, -5, WriteOptions{}); sum != -3 || err != nil {
		t.Errorf("the sum is %d, %v", sum, err)
	}
	if v, err := c.Get(ctx, key, ReadOptions{}); err != nil || v.Version <= second.Version {
		t.Errorf("%+v, %v", v, err)
	}
	if err := c.DeleteIf(ctx, key, IfValue([]byte("-2"))); !errors.Is(err, ErrCondition) {
		t.Errorf("deleted although it has another value: %v", err)
	}
	if err := errors.Join(c.DeleteIf(ctx, key, IfValue([]byte("-3"))), c.DeleteIf(ctx, key, IfVersion(0))); err != nil {
		t.Error(err)
	}
	if _, err := c.PutIf(ctx, key, []byte("x"), IfAbsent, WriteOptions{}); err != nil {
		t.Error(err)
	}
	if _, err := c.Add(ctx, key, 1, WriteOptions{}); !errors.Is(err, ErrNoNumber) {
		t.Errorf("added to x: %v", err)
	}
}

// In a linearizable bucket, a write with a causal context replaces only the value that was read, so
// a program that was written for siblings stays correct.
func TestContextOfLinearizableKeyIsCondition(t *testing.T) {
	r, c := newRegisters(t, "a")
	ctx, key := t.Context(), []byte("l/k")
	first, err := c.PutIf(ctx, key, []byte("1"), IfAbsent, WriteOptions{})
	seen, bad := c.Get(ctx, key, ReadOptions{})
	if err := errors.Join(err, bad); err != nil || !bytes.Equal(first.Context, seen.Context) {
		t.Fatalf("%x and %x, %v", first.Context, seen.Context, err)
	}
	o := WriteOptions{Context: seen.Context}
	if _, err := c.Put(ctx, key, []byte("2"), o); err != nil {
		t.Error(err)
	}
	if _, err := c.Put(ctx, key, []byte("3"), o); !errors.Is(err, ErrCondition) {
		t.Errorf("it has replaced what it had not read: %v", err)
	}
	if _, err := c.Delete(ctx, key, o); !errors.Is(err, ErrCondition) {
		t.Errorf("it has deleted what it had not read: %v", err)
	}
	if _, err := c.Expire(ctx, key, WriteOptions{TTL: time.Hour}); err != nil {
		t.Error(err)
	}
	if k := r.keys["l/k"]; string(k.Value) != "2" || k.Expires == 0 {
		t.Errorf("there is %+v", k)
	}
}

// After the first request, reads and writes go to the partition leader first.
func TestClientCachesPartitionLeader(t *testing.T) {
	r, c := newRegisters(t, "a", "b", "c")
	key := []byte("l/k")
	for _, leader := range []ring.NodeID{"nb", "nc"} {
		r.leader = leader
		r.queried = map[ring.NodeID]int{}
		for range 10 {
			if _, err := c.Add(t.Context(), key, 1, WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			if _, err := c.Get(t.Context(), key, ReadOptions{}); err != nil {
				t.Fatal(err)
			}
		}
		if r.queried[leader] != 20 || len(r.queried) != 2 {
			t.Errorf("%s decides, and these were asked: %v", leader, r.queried)
		}
	}
}

// Outside a linearizable bucket, Update writes nothing and its error names a suitable bucket.
func TestUpdateOutsideLinearizableBucket(t *testing.T) {
	ring := scriptedRing(1, "a")
	c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: servesAll(ring)}}, "a")
	_, err := c.Update(t.Context(), []byte("k"), func([]byte) ([]byte, error) {
		t.Error("it was begun")
		return nil, nil
	})
	if !errors.Is(err, ErrNotLinearizable) || !strings.HasSuffix(err.Error(), c.table().rules.WayOut()) {
		t.Errorf("%v", err)
	}
}
