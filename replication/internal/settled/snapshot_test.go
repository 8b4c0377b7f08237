package settled_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/wire"
)

// TestSnapshotSimulation checks snapshots and single reads beside transactions, under all faults.
func TestSnapshotSimulation(t *testing.T) {
	sim.RunSeeds(t, "snapshots", testform.Size[uint64](4, 12, 100), 50, sim.DrawSnapshots)
}

func TestMostReadsOfTheSnapshotSimulationAreSettled(t *testing.T) {
	testform.Slow(t)
	settled, unsettled, snapshots := 0, 0, 0
	for seed := range uint64(8) {
		s := sim.Simulate(t, seed+1, sim.DrawSnapshots)
		for _, n := range s.Nodes {
			if n.Up {
				settled += int(n.Core.Counts.Settled)
				unsettled += int(n.Core.Counts.Unsettled)
			}
		}
		snapshots += int(s.Counters["parts of snapshots"])
	}
	if t.Logf("%d settled, %d not; %d parts of snapshots", settled, unsettled, snapshots); settled < unsettled {
		t.Fail()
	}
}

func keysOf(n int) (keys [][]byte) {
	for i := range n {
		keys = append(keys, fmt.Append(nil, "atomic/", i))
	}
	return keys
}

// sendSnapshot passes the numbers in the keys to done.
func sendSnapshot(t *testing.T, s *sim.Cluster, n *sim.Node, keys [][]byte, done func([]int)) {
	s.Send(n, wire.NewTransact(&wire.Txn{Reads: keys}), 5*time.Second, func(response []byte) {
		body, err := wire.DecodeResponse(response)
		if err != nil {
			t.Fatalf("at %v: %v", s.Net.Now(), err)
		}
		result, _ := wire.DecodeTxnResult(body)
		numbers := make([]int, len(keys))
		for i, state := range result.Reads {
			numbers[i], _ = strconv.Atoi(string(state.Value))
		}
		done(numbers)
	})
}

func TestSnapshotOfThreeNodesTakesOneMessage(t *testing.T) {
	for nodes, rounds := range map[int]int{3: 1, 5: 2} {
		s := sim.AtomicCluster(t, nodes, 3)
		keys := keysOf(100)
		for _, key := range keys {
			put(t, s, s.Nodes[0], string(key), "7")
		}
		s.RunFor(time.Second)
		sent := countSent(s)
		var got []int
		sendSnapshot(t, s, s.Nodes[1], keys, func(numbers []int) { got = numbers })
		s.RunFor(100 * time.Millisecond)
		if len(got) != 100 || slices.Min(got) != 7 || sent[env.MsgForward] > 0 ||
			sent[env.MsgStamps] > rounds*(nodes-1) || (nodes == 3 && sent[env.MsgStamps] != 1) {
			t.Errorf("%d nodes: %v after the messages %v", nodes, got, sent)
		}
	}
}

// chain increments keys one after another, again and again. No key is ever ahead of an earlier one,
// or more than 1 behind the first.
type chain struct {
	nodes, hot int
	pause      time.Duration // the longest one after the last key
	isTxn      bool          // the writes are transactions
}

func (c chain) run(t *testing.T, seed uint64) {
	rng := rand.New(rand.NewPCG(seed, 1))
	s := sim.AtomicCluster(t, c.nodes, 3)
	keys := keysOf(100)
	rng.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	for _, key := range keys {
		put(t, s, s.Nodes[0], string(key), "0")
	}
	s.Setup.Late = 30 * time.Millisecond
	anyNode := func() *sim.Node { return s.Nodes[rng.IntN(len(s.Nodes))] }

	writes := 0
	var write func()
	write = func() {
		key, next := keys[writes%c.hot], strconv.Itoa(writes/c.hot+1)
		op := &wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte(next)}
		if c.isTxn {
			op = fixture.CommitWrites(next, string(key), "atomic/{"+string(key)+"}companion")
		}
		s.Send(anyNode(), op, 5*time.Second, func(response []byte) {
			if _, err := wire.DecodeResponse(response); err != nil {
				t.Fatal(err)
			}
			pause := time.Duration(0)
			if writes++; writes%c.hot == 0 {
				pause = time.Duration(rng.Int64N(int64(c.pause) + 1))
			}
			s.Net.After(pause, write)
		})
	}

	snapshots := 0
	var snapshot func()
	snapshot = func() {
		least := writes
		sendSnapshot(t, s, anyNode(), keys, func(numbers []int) {
			hot := numbers[:c.hot]
			sum := 0
			for _, n := range hot {
				sum += n
			}
			isOrdered := slices.IsSortedFunc(hot, func(a, b int) int { return b - a })
			if !isOrdered || hot[0] > hot[c.hot-1]+1 || sum < least {
				t.Fatalf("%+v, seed %d, at %v: %v after %d writes", c, seed, s.Net.Now(), hot, least)
			}
			snapshots++
			snapshot()
		})
	}

	write()
	for range 3 {
		snapshot()
	}
	const length = 5 * time.Second
	s.RunFor(length)
	t.Logf("%+v: %d writes and %d snapshots", c, writes, snapshots)
	if writes < 100 || snapshots < 100 || s.Failure != "" {
		t.Errorf("%+v: %d writes and %d snapshots in %v. %s", c, writes, snapshots, length, s.Failure)
	}
}

func TestSnapshotNeverHasALaterWriteWithoutAnEarlierOne(t *testing.T) {
	testform.Slow(t)
	for _, c := range []chain{
		{nodes: 3, hot: 2, pause: 40 * time.Millisecond},
		{nodes: 5, hot: 2, pause: 40 * time.Millisecond},
		{nodes: 3, hot: 10},
		{nodes: 5, hot: 10},
		{nodes: 5, hot: 10, isTxn: true},
	} {
		for seed := range testform.Size[uint64](1, 1, 2) {
			c.run(t, seed)
		}
	}
}

// writeAtRandom lets clients write random keys, and returns a pointer to their longest wait.
func writeAtRandom(t *testing.T, s *sim.Cluster, n *sim.Node, keys [][]byte, clients int) *time.Duration {
	rng := rand.New(rand.NewPCG(1, 1))
	var longest time.Duration
	var write func()
	write = func() {
		began := s.Net.Now()
		op := &wire.Op{Kind: wire.KindWrite, Key: keys[rng.IntN(len(keys))], Value: []byte("1")}
		s.Send(n, op, 5*time.Second, func(response []byte) {
			if _, err := wire.DecodeResponse(response); err != nil {
				t.Fatal(err)
			}
			longest = max(longest, s.Net.Now()-began)
			write()
		})
	}
	for range clients {
		write()
	}
	s.RunFor(200 * time.Millisecond)
	longest = 0
	return &longest
}

func TestLargeSnapshotBesideWritersDelaysThemOnlyBriefly(t *testing.T) {
	testform.Slow(t)
	for _, nodes := range []int{3, 5} {
		s := sim.AtomicCluster(t, nodes, 3)
		keys := keysOf(10_000)
		longest := writeAtRandom(t, s, s.Nodes[0], keys, 16)
		sent := countSent(s)
		var got []int
		sendSnapshot(t, s, s.Nodes[1], keys, func(numbers []int) { got = numbers })
		s.RunFor(300 * time.Millisecond)
		if got == nil || sent[env.MsgHold] == 0 || *longest > 100*time.Millisecond {
			t.Errorf("%d nodes: %d values, %d holds; a write took %v", nodes, len(got), sent[env.MsgHold], *longest)
		}
	}
}

// The sender of a forwarded write may give up after half a second, and write newer values.
func TestLongHoldDoesNotOutlastAForwardedWrite(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(key)
	put(t, s, owners[0], key, "old")
	put(t, s, owners[1], key, "old") // so that the next write needs one attempt
	owners[0].Core.Env.PlaceReadHold(&env.ReadHold{ID: 1, Leaves: []uint32{env.HeldLeaf([]byte(key))},
		Length: 5 * time.Second})
	began := s.Net.Now()
	put(t, s, owners[1], key, "new")
	if took := s.Net.Now() - began; took < 150*time.Millisecond || took > 250*time.Millisecond {
		t.Errorf("the write took %v", took)
	}
}

func TestHoldOfADeadNodeEndsByItself(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	_, others := s.Owners("atomic/0")
	keys := keysOf(100)
	longest := writeAtRandom(t, s, others[0], keys, 16)
	sent := countSent(s)
	s.Send(others[1], wire.NewTransact(&wire.Txn{Reads: keys}), time.Second, func([]byte) {})
	for end := s.Net.Now() + time.Second; sent[env.MsgHold] == 0 && s.Net.Now() < end; {
		s.RunFor(50 * time.Microsecond)
	}
	s.RunFor(time.Millisecond)
	others[1].Crash()
	s.RunFor(2 * time.Second)
	if *longest < 150*time.Millisecond || *longest > time.Second {
		t.Errorf("the longest write took %v", *longest)
	}
}

// The owners of the second key get their requests only after both keys have been written in order.
func TestSnapshotCollectsTwiceFromDifferentPeers(t *testing.T) {
	for peer := 1; peer < 3; peer++ { // the reader chooses one of them
		s := sim.AtomicCluster(t, 5, 3)
		owners, _ := s.Owners(key)
		reader, prompt := owners[0], owners[peer]
		others := keysOf(1000)
		keys := [][]byte{[]byte(key), others[slices.IndexFunc(others, func(other []byte) bool {
			owners, _ := s.Owners(string(other))
			return !slices.Contains(owners, reader) && !slices.Contains(owners, prompt)
		})]}
		for _, key := range keys {
			put(t, s, prompt, string(key), "0")
		}
		s.RunFor(time.Second)

		usual := s.Net.Faults.Delay
		s.OnSend = func(to *sim.Node, message []byte) {
			if s.Net.Faults.Delay = usual; to != prompt && env.Kind(message[0]) == env.MsgStamps {
				s.Net.Faults.Delay = 100 * time.Millisecond
			}
		}
		var got []int
		sendSnapshot(t, s, reader, keys, func(numbers []int) { got = numbers })
		s.RunFor(5 * time.Millisecond)
		for _, key := range keys {
			put(t, s, prompt, string(key), "1")
		}
		if s.RunFor(3 * time.Second); got == nil || got[1] > got[0] {
			t.Errorf("the snapshot is %v", got)
		}
	}
}

// The local replica misses the first of two writes, between its stamps and its objects.
func TestSnapshotChecksTheLocalStampsAgain(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	keys := keysOf(2)
	a, b := string(keys[0]), string(keys[1])
	owners, _ := s.Owners(a)
	reader := owners[2]
	put(t, s, owners[0], a, "0")
	put(t, s, owners[0], b, "0")
	s.RunFor(time.Second)

	reader.BeforeWork = func(w *replica.Work) time.Duration {
		if w.Kind == replica.WorkProbe {
			return 20 * time.Millisecond // any slower, and the leaders would read the keys
		}
		return 0
	}
	var got []int
	sendSnapshot(t, s, reader, keys, func(numbers []int) { got = numbers })
	s.RunFor(5 * time.Millisecond)
	isolate(s, reader)
	put(t, s, owners[0], a, "1")
	s.RunFor(5 * time.Millisecond)
	s.HealNetwork()
	put(t, s, owners[0], b, "1")
	if s.RunFor(time.Second); got == nil || got[1] > got[0] || reader.Core.Counts.Settled == 0 {
		t.Errorf("the snapshot is %v, with %d settled reads", got, reader.Core.Counts.Settled)
	}
}

func TestReadOnlyTransactionEvaluatesItsChecksAcrossPartitions(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	keys := keysOf(3)
	put(t, s, s.Nodes[0], string(keys[0]), "a")
	put(t, s, s.Nodes[0], string(keys[1]), "b")
	s.RunFor(time.Second)
	txn := wire.Txn{Reads: keys[1:], Checks: []wire.Check{{Key: keys[2], If: wire.IfAbsent},
		{Key: keys[0], If: wire.IfValue, Have: []byte("a")}}}
	body, err := s.CallRaw(s.Nodes[1], wire.NewTransact(&txn))
	result, _ := wire.DecodeTxnResult(body)
	if err != nil || len(result.Reads) != 2 || string(result.Reads[0].Value) != "b" {
		t.Fatal(result, err)
	}

	// The revision of the absent key is one that its leader accepts.
	create := wire.Change{If: wire.IfRevision, At: result.Reads[1].Revision, Value: []byte("c")}
	if _, err := s.Change(s.Nodes[0], string(keys[2]), create); err != nil {
		t.Fatal(err)
	}
	_, err = s.CallRaw(s.Nodes[1], wire.NewTransact(&txn))
	if failed, ok := errors.AsType[*wire.CheckError](err); !ok || failed.Index != 0 || len(failed.Reads) != 2 {
		t.Errorf("got %v", err)
	}

	txn = wire.Txn{Reads: [][]byte{keys[0], []byte("quorum")}}
	if _, err := s.CallRaw(s.Nodes[0], wire.NewTransact(&txn)); !errors.Is(err, wire.ErrNotLinearizable) {
		t.Errorf("with a key of another bucket: %v", err)
	}
}
