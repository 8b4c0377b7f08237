package cluster

import (
	"bytes"
	"fmt"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// startAll starts one request for each of n keys at a node, in one batch, and then overwrites the
// requests. The returned function delivers messages until all requests have their responses.
func (s *steppedCluster) startAll(c *Cluster, n int, op func(i int) wire.Op) (wait func() [][]byte) {
	reqs, responses, callbacks := make([][]byte, n), make([][]byte, n), make([]func([]byte), n)
	var open atomic.Int32
	open.Store(int32(n))
	for i := range reqs {
		o := op(i)
		reqs[i], callbacks[i] = o.AppendTo(nil), func(resp []byte) {
			responses[i] = bytes.Clone(resp)
			open.Add(-1)
		}
	}
	c.Start(reqs, slices.Repeat([]time.Time{time.Now().Add(testnode.HangTimeout)}, n), callbacks)
	for _, req := range reqs {
		clear(req)
	}
	return func() [][]byte {
		for s.deliver() || open.Load() > 0 {
			runtime.Gosched()
		}
		return responses
	}
}

func numberedOp(op wire.Op, value string) func(i int) wire.Op {
	return func(i int) wire.Op {
		op.Key = fmt.Appendf(nil, "divided%d", i)
		if op.Kind == wire.KindWrite {
			op.Value = fmt.Appendf(nil, "%s%d", value, i)
		}
		return op
	}
}

// A batch that is divided among goroutines has the same results as one that is not.
func TestLargeBatchIsDividedAmongProcessors(t *testing.T) {
	const keys = 400
	s := newSteppedCluster(t, 3)
	s.settle(s.requests(steppedPut, 0))
	for _, c := range s.nodes {
		c.loop.processors.Store(8)
	}
	received := func() (n uint64) {
		for _, c := range s.nodes {
			n += c.Counts().Received[env.MsgWriteAck]
		}
		return n
	}
	put, before := steppedPut, received()
	put.Level = ring.All
	for _, value := range []string{"old", "new"} {
		for _, resp := range s.startAll(s.nodes[0], keys, numberedOp(put, value))() {
			if _, err := wire.DecodeResponse(resp); err != nil {
				t.Fatal(err)
			}
		}
	}
	if got := received() - before; got < 2*2*keys {
		t.Errorf("the shards have counted %d acknowledgments, want at least %d", got, 2*2*keys)
	}
	for i, resp := range s.startAll(s.nodes[1], keys, numberedOp(steppedGet, ""))() {
		body, err := wire.DecodeResponse(resp)
		if err != nil {
			t.Fatal(err)
		}
		a, err := wire.DecodeOpResponse(body, true)
		if want := fmt.Sprint("new", i); err != nil || len(a.Values) != 1 || string(a.Values[0]) != want {
			t.Fatalf("read %q, %v; want %s", a.Values, err, want)
		}
	}
}

// idleMember returns a connected member of a cluster of three that runs no goroutines.
func idleMember(t *testing.T, send func(env.Kind)) *Cluster {
	db, err := lsm.Open("data", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	c, err := New(db, Options{Self: "n1", Placement: fixture.Placement(3, 3, 0),
		Send: func(_ ring.NodeID, _ uint8, msg []byte) bool {
			send(env.Kind(msg[0]))
			return true
		}})
	if err != nil {
		t.Fatal(err)
	}
	c.PeerUp("n2")
	c.PeerUp("n3")
	return c
}

// The messages of a batch must leave together, or the transport would put them into more packets.
func TestMessagesOfBatchLeaveAfterAllShardsHaveRun(t *testing.T) {
	const keys = 256
	for _, processors := range []int32{2, 8} {
		var c *Cluster
		var early, sent atomic.Int32
		c = idleMember(t, func(kind env.Kind) {
			if kind == env.MsgRead {
				if sent.Add(1); c.core.Env.Pending() != keys {
					early.Add(1)
				}
			}
		})
		c.loop.processors.Store(processors)
		new(steppedCluster).startAll(c, keys, numberedOp(steppedGet, ""))
		if sent.Load() < keys || early.Load() > 0 {
			t.Errorf("%d processors: %d of %d messages were sent early", processors, early.Load(), sent.Load())
		}
	}
}

func TestBatchIsDividedOnlyIfProcessorsAreIdle(t *testing.T) {
	for _, c := range []struct{ size, processors, busy, want int }{
		{1000, 2, 1, 1}, {63, 32, 1, 1}, {64, 32, 1, 2}, {1000, 8, 8, 1}, {1000, 8, 3, 5}, {1 << 20, 64, 1, 16},
	} {
		if got := parallelism(c.size, c.processors, c.busy); got != c.want {
			t.Errorf("%+v: %d goroutines", c, got)
		}
	}
}

// A coordinator takes only the lock of the request's shard, and a replica takes none.
func TestRequestsTakeOnlyTheLockOfTheirShard(t *testing.T) {
	var sent []env.Kind
	c := idleMember(t, func(kind env.Kind) { sent = append(sent, kind) })
	key := []byte("divided0")
	part := ring.PartitionOf(key)
	write := &replica.Work{Kind: replica.WorkUpdate, Part: part, Epoch: c.placement().EpochOf(part), Key: key}
	c.replica.Do(write)
	message := func(m env.Message) []byte {
		m.Cluster, m.Epoch, m.Part = c.core.Env.Mark, write.Epoch, part
		return m.AppendTo(nil)
	}
	tagged := []byte("{divided0}2")
	msgs := [][]byte{message(env.Message{Kind: env.MsgRead, Key: key}),
		message(env.Message{Kind: env.MsgWrite, Key: tagged, Object: write.Result.Encoded}),
		message(env.Message{Kind: env.MsgPaxos, Body: (&cas.Message{Kind: cas.Confirm}).AppendTo(nil)})}
	for _, s := range c.core.Shards {
		s.Mutex.Lock()
	}
	sent = nil
	done := make(chan struct{})
	go func() {
		defer close(done)
		c.HandlePeer("n2", msgs)
		c.core.Shards[env.ShardOf(part)].Mutex.Unlock()
		new(steppedCluster).startAll(c, 1, numberedOp(steppedGet, ""))
	}()
	select {
	case <-done:
	case <-time.After(testnode.HangTimeout):
		t.Fatal("a request waits for a lock")
	}
	if want := []env.Kind{env.MsgReadAck, env.MsgPaxos, env.MsgRead}; !slices.Equal(slices.Compact(sent), want) {
		t.Errorf("sent %v, want %v", sent, want)
	}
	if o, _, err := c.replica.Read(ring.PartitionOf(tagged), tagged); err != nil || len(o.Clock) == 0 {
		t.Errorf("the write was not stored: %v", err)
	}
}

// A late or repeated response must never reach the client of another request.
func TestTokenMatchesOnlyItsOwnCall(t *testing.T) {
	var table callTable
	add := func(kind wire.Kind) uint64 {
		table.next.Store(0)
		tokens, ok := table.add(nil, []pendingCall{{kind: kind, respond: func([]byte) {}}})
		if !ok {
			t.Fatal("the table is closed")
		}
		return tokens[0]
	}
	first := add(wire.KindRead)
	if call, ok := table.take(first); !ok || call.kind != wire.KindRead {
		t.Fatalf("took %v, %v", call.kind, ok)
	}
	second := add(wire.KindWrite)
	if _, ok := table.take(first); ok || uint32(first) != uint32(second) {
		t.Errorf("the token %x matches the call with the token %x: %v", first, second, ok)
	}
	if calls := table.close(); len(calls) != 1 || calls[0].kind != wire.KindWrite {
		t.Errorf("close returned %d calls", len(calls))
	}
	_, isTaken := table.take(second)
	if _, isAdded := table.add(nil, nil); isTaken || isAdded {
		t.Errorf("after close: take %v, add %v", isTaken, isAdded)
	}
}
