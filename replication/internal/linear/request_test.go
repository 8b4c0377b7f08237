package linear_test

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// alternateLeaders makes two nodes take over keys from each other, so that each believes that the
// other is the leader.
func alternateLeaders(t *testing.T, s *sim.Cluster, a, b *sim.Node, keys []string) {
	t.Helper()
	get := func(n *sim.Node) {
		for _, key := range keys {
			for began := s.Net.Now(); ; {
				if _, err := s.Get(n, key, 0); err == nil {
					break
				} else if s.Net.Now()-began > time.Minute {
					t.Fatalf("%s at %s: %v", key, n.ID, err)
				}
			}
		}
	}
	for range 2 {
		get(a)
		a.Paused = true
		get(b)
		a.Resume()
		a, b = b, a
	}
	get(a)
	s.RunFor(5 * time.Second)
}

// After two owners have alternated as leader and a move or a new disk has ended the last ballot,
// they must not redirect requests to each other until the deadline.
func TestOwnersDoNotRedirectInALoop(t *testing.T) {
	testform.Slow(t)
	for why, end := range map[string]func(s *sim.Cluster, c *sim.Node) error{
		"a new disk": func(s *sim.Cluster, c *sim.Node) error { s.ReplaceDisk(c); return nil },
		"a move": func(s *sim.Cluster, c *sim.Node) error {
			return s.ChangeMembers(c, ring.Change{Do: ring.Drain, Node: c.ID})
		},
	} {
		s := sim.AtomicCluster(t, 4, 3)
		key := "atomic/k"
		owners, others := s.Owners(key)
		alternateLeaders(t, s, owners[0], owners[1], []string{key})
		if err := end(s, owners[2]); err != nil {
			t.Fatal(err)
		}
		s.RunFor(20 * time.Second)
		for _, n := range []*sim.Node{others[0], owners[0], owners[1]} {
			began := s.Net.Now()
			if _, err := s.Get(n, key, 0); err != nil || s.Net.Now()-began > time.Second {
				t.Errorf("after %s, at %s: %v after %v", why, n.ID, err, s.Net.Now()-began)
			}
		}
	}
}

// If the first owner cannot vote because its new disk is full, another owner must become the leader
// instead of being redirected.
func TestFirstOwnerThatCannotVote(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners("atomic/k")
	first := owners[0]
	first.Crash()
	first.Disk = s.NewDisk()
	first.Start()
	first.Disk.Full = true
	s.RunFor(20 * time.Second)
	for _, n := range []*sim.Node{owners[1], owners[2], first} { // the leader is known after the first request
		if _, err := s.Change(n, "atomic/k", wire.Change{Do: wire.DoAdd, By: 1}); err != nil {
			t.Errorf("at %s: %v", n.ID, err)
		}
	}
}

// An invalid context is rejected. If it were treated as an empty context, an absent key would be
// written.
func TestInvalidContextIsRejected(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte("atomic/k"), HasContext: true, Context: []byte("-1")}
	err := errors.New("no response")
	s.Send(s.Nodes[0], op, time.Second, func(response []byte) { _, err = wire.DecodeResponse(response) })
	s.RunFor(2 * time.Second)
	if !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("a cluster: %v", err)
	}
}

// A leader without a majority must release timed-out requests and their values.
func TestLeaderWithoutMajorityReleasesRequests(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	n := s.Nodes[0]
	if _, err := s.Change(n, "atomic/k", wire.Change{Value: []byte("v")}); err != nil {
		t.Fatal(err)
	}
	s.Nodes[1].Crash()
	s.Nodes[2].Crash()
	s.RunFor(20 * time.Second)
	for range 50 {
		op := &wire.Op{Kind: wire.KindChange, Key: []byte("atomic/k"), Make: wire.Change{Value: []byte("w")}}
		s.Send(n, op, 100*time.Millisecond, func([]byte) {})
		s.RunFor(10 * time.Millisecond)
	}
	s.RunFor(time.Minute)
	kept := 0
	for l := range linear.Leaders(n.ShardOf("atomic/k").Linear) {
		kept += len(l.Unsent())
	}
	if kept > 0 {
		t.Errorf("%d requests are retained a minute after the last response", kept)
	}
}

// A single read must not wait for gossip to mark an unresponsive leader as down.
func TestReadBypassesUnresponsiveLeader(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners("atomic/k")
	if _, err := s.Get(owners[0], "atomic/k", 0); err != nil {
		t.Fatal(err)
	}
	owners[0].Paused = true
	began := s.Net.Now()
	if _, err := s.Get(owners[1], "atomic/k", 0); err != nil || s.Net.Now()-began > 2*time.Second {
		t.Errorf("%v after %v", err, s.Net.Now()-began)
	}
}

// Records that anti-entropy delivers must be acknowledged, or the following ones are held back.
func TestAntiEntropyRepairsRecordsPromptly(t *testing.T) {
	testform.Slow(t)
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3, Replicas: 3, Moves: true, CAS: true, Length: time.Second,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
		c.Off.Hints = true
	})
	s.Net.Run(5 * time.Second)
	unreachable := s.Nodes[2]
	unreachable.Crash()
	s.RunFor(15 * time.Second)
	key := func(i int) string { return fmt.Sprintf("atomic/{t}%d", i) }
	for i := range 100 {
		op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key(i)), Value: make([]byte, 10<<10)}
		if _, err := s.Call(s.Nodes[0], op); err != nil {
			t.Fatal(err)
		}
	}
	unreachable.Start()
	s.RunFor(30 * time.Second)
	for i := range 100 {
		if !unreachable.Has(key(i)) {
			t.Fatalf("%s lacks %s after 30 s", unreachable.ID, key(i))
		}
	}
}

// An owner that has purged a tombstone must accept a later record from an owner that does not know
// of the purge. Otherwise it lacks the key until a client requests it.
func TestAntiEntropyRepairsRecordsAfterTombstonePurge(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	key, unreachable := "atomic/k", s.Nodes[2]
	unreachable.Crash()
	s.RunFor(15 * time.Second)
	if _, err := s.Call(s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte(key)}); err != nil {
		t.Fatal(err)
	}
	unreachable.Start()
	state, part := replica.Inspect(unreachable.Core.Env.Replica), ring.PartitionOf([]byte(key))
	promise := state.Promise(part)
	promise.Gen++
	state.SetPromise(part, promise)
	s.RunFor(30 * time.Second)
	if !unreachable.Has(key) {
		t.Errorf("%s lacks %s after 30 s", unreachable.ID, key)
	}
}

// A record that is proposed again keeps its version, so anti-entropy cannot order records by
// version. It would prefer a record that was never chosen, and never repair that record's owner.
func TestAntiEntropyRepairsReproposedRecord(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	key := []byte("atomic/k")
	part := ring.PartitionOf(key)
	take := func(n *sim.Node, rec cas.Record) {
		o := rec.Object()
		w := replica.RepairRecords(part, []replica.Entry{{Part: part, Key: key, Object: o.AppendTo(nil)}}, 0, nil)
		w.Epoch = math.MaxUint64
		if n.Core.Env.Replica.Do(w); w.Result.Err != nil {
			t.Fatal(w.Result.Err)
		}
	}
	first := cas.EndOf(2)
	take(s.Nodes[0], cas.Record{At: first, Version: first})
	for _, n := range s.Nodes[1:] {
		take(n, cas.Record{At: cas.EndOf(5), Version: first - 1})
	}
	s.RunFor(30 * time.Second)
	for _, n := range s.Nodes {
		if rec, err := replica.RecordOf(n.Disk.Live.Object(part, key), key); err != nil || rec.At != cas.EndOf(5) {
			t.Errorf("%s has the record of %v, %v", n.ID, rec.At, err)
		}
	}
}

// If all disks are full, a change fails promptly and its key stays readable.
func TestChangeFailsPromptlyOnFullDisks(t *testing.T) {
	testform.Slow(t)
	for _, nodes := range []int{1, 3} {
		s := sim.AtomicCluster(t, nodes, nodes)
		n := s.Nodes[0]
		if _, err := s.Change(n, "atomic/k", wire.Change{Value: []byte("v")}); err != nil {
			t.Fatal(err)
		}
		for _, n := range s.Nodes {
			n.Disk.Full = true
		}
		began := s.Net.Now()
		_, err := s.Change(n, "atomic/k", wire.Change{Value: []byte("w")})
		if !errors.Is(err, lsm.ErrDiskFull) || s.Net.Now()-began > time.Second {
			t.Errorf("%d nodes: %v after %v", nodes, err, s.Net.Now()-began)
		}
		for _, n := range s.Nodes {
			if a, err := s.Get(n, "atomic/k", 0); err != nil || string(a.Values[0]) != "v" {
				t.Errorf("%d nodes: %s reads %q, %v", nodes, n.ID, a.Values, err)
			}
			n.Disk.Full = false
		}
	}
}

// A valid lock must not be deleted because the leader's clock is briefly ahead.
func TestWrongClockDeletesNoLock(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	s.RunFor(30 * time.Second)
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte("atomic/k"), Value: []byte("mine"), TTL: 600_000}
	if _, err := s.Call(s.Nodes[0], op); err != nil {
		t.Fatal(err)
	}
	for _, n := range s.Nodes {
		n.Clock = time.Hour
		if a, err := s.Get(n, "atomic/k", 0); err == nil && len(a.Values) == 0 {
			t.Errorf("%s treats the lock as expired", n.ID)
		}
		n.Clock = 0
		s.RunFor(10 * time.Second)
	}
	// Without a majority that agrees, even the median of the clocks is past the expiry time.
	s.Nodes[1].Clock, s.Nodes[2].Clock = time.Hour, 2*time.Hour
	s.RunFor(2 * env.ClockEvery)
	if a, err := s.Get(s.Nodes[0], "atomic/k", 0); !errors.Is(err, wire.ErrClock) {
		t.Errorf("while all clocks disagree: %q, %v", a.Values, err)
	}
	s.Nodes[1].Clock, s.Nodes[2].Clock = 0, 0
	s.RunFor(2 * env.ClockEvery)
	if a, err := s.Get(s.Nodes[0], "atomic/k", 0); err != nil || len(a.Values) != 1 {
		t.Errorf("after the clock was corrected: %q, %v", a.Values, err)
	}
}

// The previous owner of a partition deletes its expiry index entries.
func TestMovedKeysLeaveNoExpiryIndexEntries(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.AtomicCluster(t, 3, 3)
	s.RunFor(30 * time.Second)
	for i := range 40 {
		op := &wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "atomic/", i), Value: []byte("7"), TTL: 120_000}
		if _, err := s.Call(s.Nodes[i%3], op); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Join(s.AddSpare("n4"), s.Nodes[1]); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Settle(time.Minute); err != nil {
		t.Fatal(err)
	}
	s.RunFor(20 * time.Minute)
	for _, n := range s.Nodes {
		for _, w := range n.Disk.Live {
			if w.Key[0] == replica.ExpiryPrefix {
				t.Errorf("%s still has %q", n.ID, w.Key[replica.ExpiryHeadBytes:])
			}
		}
	}
}

// The leaders of moving partitions count quorums among both the old and the new owners.
func TestIncrementsDuringAMoveAreKept(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.AtomicCluster(t, 3, 3)
	if err := s.Join(s.AddSpare("n4"), s.Nodes[1]); err != nil {
		t.Fatal(err)
	}

	counters := map[string]int{}
	for i, done := 0, 0; done < 15; i++ {
		if i == 100_000 {
			t.Fatalf("only %d increments have met a moving partition", done)
		}
		n, key := s.Nodes[i%3], fmt.Sprint("atomic/", i%500)
		if n.Core.Env.Place.Move(ring.PartitionOf([]byte(key))) == nil {
			s.RunFor(100 * time.Microsecond)
			continue
		}

		done++
		counters[key]++
		got, err := s.Change(n, key, wire.Change{Do: wire.DoAdd, By: 1})
		if err != nil || string(got.Value) != fmt.Sprint(counters[key]) {
			t.Fatalf("%s is %q, want %d: %v", key, got.Value, counters[key], err)
		}
	}

	if _, err := s.Settle(time.Minute); err != nil {
		t.Fatal(err)
	}
	for _, key := range slices.Sorted(maps.Keys(counters)) {
		s.WantValue(t, s.Nodes[3], key, fmt.Sprint(counters[key]))
	}
}

// A change in flight when its bucket stops being linearizable must not be proposed forever.
func TestRuleChangeEndsInFlightProposals(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for seed := 0; seed < 30; seed += testform.Size(15, 6, 1) {
		s := sim.AtomicCluster(t, 3, 3)
		for i := range 3 {
			s.Net.After(time.Duration(seed)*time.Millisecond+time.Duration(i)*3*time.Millisecond, func() {
				op := &wire.Op{Kind: wire.KindChange, Key: fmt.Append(nil, "atomic/", i),
					Make: wire.Change{Value: []byte("v")}}
				s.Send(s.Nodes[i], op, time.Second, func([]byte) {})
			})
		}
		// The change is rejected if the bucket already has keys.
		_ = s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Bucket, Bucket: "atomic", Rule: "siblings"})
		s.RunFor(time.Minute)
		for _, n := range s.Nodes {
			for _, shard := range n.Core.Shards {
				for _, isOp := range linear.Leaders(shard.Linear) {
					if isOp {
						t.Errorf("%d: %s still has a busy partition leader", seed, n.ID)
					}
				}
			}
		}
	}
}

// A forwarded change that the leader never proposed is reported as unavailable, not in doubt. The
// forwarding node must therefore wait longer than the leader.
func TestUnavailableChangeIsNotInDoubt(t *testing.T) {
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners("atomic/k")
	owners[1].Crash()
	owners[2].Crash()
	s.RunFor(20 * time.Second)
	for _, n := range []*sim.Node{owners[0], others[0]} {
		_, err := s.Change(n, "atomic/k", wire.Change{Value: []byte("v")})
		if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
			t.Errorf("at %s: %v", n.ID, err)
		}
	}
}

// While a node waits to start its next round, a request that arrives must not cause work for each request that is
// already queued.
func TestQueueingDuringBackoffTakesConstantWork(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	s := sim.AtomicCluster(t, 3, 3)
	key := func(i int) []byte { return fmt.Appendf(nil, "atomic/{tag}%d", i) }
	owners, _ := s.Owners(string(key(0)))
	first, n, part := owners[0], owners[1], ring.PartitionOf(key(0))
	receive := func(m env.Message) []env.Effect {
		m.Cluster, m.Epoch = n.Core.Env.Mark, n.Core.Env.Place.Epoch
		return n.Core.Step(n.Instant(), env.Event{Kind: env.EventMessage, From: first.ID, Message: m.AppendTo(nil)})
	}
	queued := 0
	forward := func() []env.Effect {
		queued++
		op := wire.Op{Kind: wire.KindChange, Key: key(queued)}
		return receive(env.Message{Kind: env.MsgForward, ID: uint64(queued), Millis: 1000, Body: op.AppendTo(nil)})
	}
	effects := forward()
	i := slices.IndexFunc(effects, func(e env.Effect) bool {
		return e.Kind == env.EffectWork && e.Work.For == env.ForPaxos
	})
	if i < 0 {
		t.Fatal("the node has started no round")
	}
	round := effects[i].Work.Question.Request.Round
	lost := cas.Message{Kind: cas.Promised, Verdict: cas.Later, Round: round, Last: round + 1,
		Leader: version.MakeActor(first.ID.Number(), 1)}
	receive(env.Message{Kind: env.MsgPaxos, Part: part, Body: lost.AppendTo(nil)})
	for queued < 300 {
		if effects := forward(); len(effects) > 0 {
			t.Fatalf("request %d was not queued: %+v", queued, effects)
		}
	}
	if allocs := testing.AllocsPerRun(20, func() { forward() }); allocs > 50 {
		t.Errorf("%v allocations for one request behind %d others", allocs, queued)
	}
}
