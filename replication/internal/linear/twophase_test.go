package linear_test

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/offlinemerge"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// pair has two keys with the value "old". A transaction on both has its home in the partition of a.
type pair struct {
	*sim.Cluster
	t                        *testing.T
	a, b                     string
	home, participant, other *sim.Node // the leaders of a and of b, and the third node
}

func newPair(t *testing.T) *pair {
	s := sim.AtomicCluster(t, 3, 3)
	p := &pair{Cluster: s, t: t, home: s.Nodes[0], participant: s.Nodes[1], other: s.Nodes[2]}
	p.a, p.b = s.KeyLedBy(p.home), s.KeyLedBy(p.participant)
	s.MustCommit(t, p.other, p.writes("old"))
	s.RunFor(time.Second)
	return p
}

func (p *pair) writes(value string) *wire.Op { return fixture.CommitWrites(value, p.a, p.b) }

func partitionOf(key string) ring.Partition { return ring.PartitionOf([]byte(key)) }

// call is a request in flight.
type call struct {
	isDone bool
	err    error
	result wire.TxnResult
}

func send(s *sim.Cluster, n *sim.Node, op *wire.Op, timeout time.Duration) *call {
	c := new(call)
	s.Send(n, op, timeout, func(response []byte) {
		var body []byte
		body, c.err = wire.DecodeResponse(slices.Clone(response))
		c.result, _ = wire.DecodeTxnResult(body)
		c.isDone = true
	})
	return c
}

func (c *call) await(t *testing.T, s *sim.Cluster) *call {
	t.Helper()
	s.Until(t, "a response", func() bool { return c.isDone })
	return c
}

func readsOf(keys ...string) *wire.Op {
	txn := new(wire.Txn)
	for _, key := range keys {
		txn.Reads = append(txn.Reads, []byte(key))
	}
	return wire.NewTransact(txn)
}

func valuesOf(states []wire.KeyState) (values []string) {
	for _, state := range states {
		values = append(values, string(state.Value))
	}
	return values
}

// read returns the value of the keys, which must all have the same.
func read(t *testing.T, s *sim.Cluster, n *sim.Node, keys ...string) string {
	t.Helper()
	c := send(s, n, readsOf(keys...), 10*time.Second).await(t, s)
	values := slices.Compact(valuesOf(c.result.Reads))
	if c.err != nil || len(values) != 1 {
		t.Fatalf("the keys have the values %.20q, %v", values, c.err)
	}
	return values[0]
}

func (p *pair) want(value string) {
	p.t.Helper()
	if got := read(p.t, p.Cluster, p.other, p.a, p.b); got != value {
		p.t.Fatalf("the keys have the value %q, want %q", got, value)
	}
}

func wantFinished(t *testing.T, s *sim.Cluster) {
	t.Helper()
	if s.RunFor(2 * time.Second); s.Unfinished() != "" || s.Failure != "" {
		t.Fatal(s.Unfinished(), s.Failure)
	}
}

// losing selects the messages for which is returns true.
func losing(is func(from, to *sim.Node, m *env.Message) bool) func(_, _ *sim.Node, _ []byte) bool {
	return func(from, to *sim.Node, message []byte) bool {
		m, _ := env.DecodeMessage(message)
		return is(from, to, &m)
	}
}

func isStep(m *env.Message, kinds ...wire.StepKind) bool {
	step := sim.StepOf(m)
	return step != nil && slices.Contains(kinds, step.Kind)
}

func losingSteps(kinds ...wire.StepKind) func(_, _ *sim.Node, _ []byte) bool {
	return losing(func(_, _ *sim.Node, m *env.Message) bool { return isStep(m, kinds...) })
}

func isPaxos(m *env.Message, kind cas.Kind, key string) bool {
	paxos, _ := cas.DecodeMessage(m.Body)
	return m.Kind == env.MsgPaxos && paxos.Kind == kind && string(paxos.Key) == key
}

func commitKeyOf(key string) string { return string(cas.CommitKey(partitionOf(key))) }

func TestReplyTakesTwoRoundTripsForAnyNumberOfPartitions(t *testing.T) {
	const roundTrip = 80 * time.Millisecond
	s := sim.AtomicCluster(t, 3, 3)
	n := s.Nodes[0]
	s.SetLinks(roundTrip, 0)
	s.RunFor(3 * time.Second)
	local, all := s.KeysLedBy(n, 20), fixture.AtomicKeys(200)
	for _, c := range []struct {
		keys  []string
		trips time.Duration
	}{{local[:2], 2}, {local, 2}, {append(all[:1:1], local[0]), 3}, {append(all, local[0]), 3}} {
		// The leaders of other nodes take a third round trip, for the Prepare and its response.
		op := fixture.CommitWrites("v", c.keys...)
		op.Txn.Home = []byte(local[0])
		var took time.Duration
		for range 3 { // the first ones elect the leaders, and read the records
			began := s.Net.Now()
			s.MustCommit(t, n, wire.NewTransact(op.Txn))
			took = s.Net.Now() - began
			wantFinished(t, s)
		}
		if took > c.trips*roundTrip+roundTrip/2 {
			t.Errorf("%d keys take %v, want %d round trips", len(c.keys), took, c.trips)
		}
	}
}

// All clients want the same eight keys, which are in four partitions. Without Settles, only the
// coordinators can release them.
func TestContendedTransactionsAllCommit(t *testing.T) {
	testform.Slow(t)
	for _, c := range []struct {
		roundTrip    time.Duration
		clients      int
		losesSettles bool
	}{{400 * time.Microsecond, 32, true}, {80 * time.Millisecond, 4, false}} {
		s := sim.AtomicCluster(t, 5, 3)
		s.SetLinks(c.roundTrip, 0)
		s.RunFor(3 * time.Second)
		var keys []string
		for i := range 8 {
			keys = append(keys, fmt.Sprintf("atomic/{%d}%d", i/2, i))
		}
		s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("0", keys...))
		if c.losesSettles {
			s.Loses = losingSteps(wire.Settle)
		}

		rng := rand.New(rand.NewPCG(1, 1))
		left, running := testform.Size(60, 150, 600), c.clients
		began := s.Net.Now()
		var longest time.Duration
		var next func()
		next = func() {
			if left--; left < 0 {
				running--
				return
			}
			rng.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
			op := fixture.CommitWrites("v", keys[:1+rng.IntN(5)]...)
			if rng.IntN(8) == 0 {
				op = readsOf(keys[:2+rng.IntN(4)]...)
			}
			sent := s.Net.Now()
			s.Send(s.AnyMember(), op, 10*time.Second, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Fatalf("%+v: after %v: %v", c, s.Net.Now()-sent, err)
				}
				longest = max(longest, s.Net.Now()-sent)
				next()
			})
		}
		for range c.clients {
			next()
		}
		if !s.RunAtMost(time.Hour, func() bool { return running == 0 }) {
			t.Fatal("some requests have no response")
		}
		t.Logf("%+v: all have taken %v, and one %v", c, s.Net.Now()-began, longest)
		wantFinished(t, s)
	}
}

// A try that began with a new age could be the youngest forever.
func TestEveryTryHasTheAgeOfTheFirst(t *testing.T) {
	p := newPair(t)
	p.Loses = losingSteps(wire.Commit, wire.Settle)
	p.MustCommit(t, p.home, p.writes("locked"))
	ages := map[uint64]uint64{} // by ID
	p.OnSend = func(_ *sim.Node, message []byte) {
		if m, _ := env.DecodeMessage(message); isStep(&m, wire.Prepare) {
			ages[sim.StepOf(&m).ID] = sim.StepOf(&m).Age
		}
	}
	p.RunFor(10 * time.Millisecond)
	c := send(p.Cluster, p.participant, fixture.CommitWrites("next", p.b, p.a), sim.Timeout)
	p.RunFor(100 * time.Millisecond)
	p.Loses = nil
	distinct := slices.Compact(slices.Sorted(maps.Values(ages)))
	if c.await(t, p.Cluster); c.err != nil || len(ages) < 2 || len(distinct) > 1 {
		t.Errorf("the tries have the ages %v, and end with %v", ages, c.err)
	}
}

func TestKeysAreFreeWithinASecondOfTheCoordinatorsDeath(t *testing.T) {
	testform.Slow(t)
	for _, fault := range []string{"crash", "pause"} {
		p := newPair(t)
		for messages, isOver := 0, false; !isOver; messages++ {
			// The coordinator stops in the step in which it sends one more message of the protocol.
			coordinator := p.leaderOf(p.a)
			others := slices.DeleteFunc(slices.Clone(p.Nodes), func(n *sim.Node) bool { return n == coordinator })
			p.b = p.KeysLedBy(others[0], 2+messages)[1+messages] // a partition that has kept its leader
			p.MustCommit(t, coordinator, p.writes("old"))
			p.RunFor(time.Second)
			sent := 0
			p.Loses = losing(func(from, _ *sim.Node, m *env.Message) bool {
				if from == coordinator && (m.Kind == env.MsgForward || m.Kind == env.MsgPaxos) {
					sent++
				}
				return from == coordinator && sent > messages
			})
			c := send(p.Cluster, coordinator, p.writes("new"), sim.Timeout)
			isOver = !p.RunAtMost(time.Second, func() bool { return sent > messages })
			isAcknowledged := c.isDone
			p.Loses = nil
			if coordinator.Paused = true; fault == "crash" {
				coordinator.Crash()
			}

			began := p.Net.Now()
			op := p.writes("next")
			op.Txn.Reads = readsOf(p.b, p.a).Txn.Reads
			next := send(p.Cluster, others[messages%2], wire.NewTransact(op.Txn), sim.Timeout).await(t, p.Cluster)
			got := slices.Compact(valuesOf(next.result.Reads))
			took := p.Net.Now() - began
			if next.err != nil || took > time.Second || len(got) != 1 || (isAcknowledged && got[0] != "new") {
				t.Errorf("%s after %d messages: %q, %v after %v", fault, messages, got, next.err, took)
			}
			p.Heal()
			p.RunFor(5 * time.Second)
			// A paused coordinator may still commit a transaction that has not been seen.
			if last := read(t, p.Cluster, p.other, p.a, p.b); last != "next" && slices.Contains(got, last) {
				t.Errorf("%s after %d messages: %q has returned", fault, messages, last)
			}
		}
	}
}

// leaderOf returns the node that has begun the latest round in the partition of key.
func (p *pair) leaderOf(key string) (leader *sim.Node) {
	round := uint64(0)
	for _, n := range p.Nodes {
		part := partitionOf(key)
		for l := range linear.Leaders(n.Core.Shards[env.ShardOf(part)].Linear) {
			if l.Partition == part && l.Round > round {
				leader, round = n, l.Round
			}
		}
	}
	return leader
}

func TestTransactionWhoseDecideTimesOutStaysWhole(t *testing.T) {
	p := newPair(t)
	p.Loses = losing(func(_, _ *sim.Node, m *env.Message) bool { return isPaxos(m, cas.Accepted, commitKeyOf(p.a)) })
	c := send(p.Cluster, p.home, p.writes("new"), 100*time.Millisecond).await(t, p.Cluster)
	if !errors.Is(c.err, wire.ErrInDoubt) {
		t.Fatal(c.err)
	}
	p.RunFor(50 * time.Millisecond)
	p.Loses = nil
	p.want("new")
	wantFinished(t, p.Cluster)
}

// Another leader finishes the transaction and forgets its mark, before the coordinator notices.
func TestDeposedCoordinatorDoesNotRepeatItsTransaction(t *testing.T) {
	p := newPair(t)
	c := send(p.Cluster, p.home, p.writes("new"), 10*time.Second)
	p.Until(t, "the mark", func() bool { return len(p.other.CommitRecord(partitionOf(p.a)).Marks) > 0 })
	p.home.Paused = true
	p.Loses = losing(func(_, to *sim.Node, _ *env.Message) bool { return to == p.home })
	p.want("new")
	p.MustCommit(t, p.other, p.writes("later"))
	p.RunFor(time.Second)
	if c.isDone || len(p.other.CommitRecord(partitionOf(p.a)).Marks) > 0 {
		t.Fatal("the coordinator knows the outcome, or the mark remains")
	}

	p.Loses = nil
	p.home.Resume()
	if c.await(t, p.Cluster); c.err != nil || len(c.result.Writes) != 2 {
		t.Errorf("%+v", c)
	}
	p.want("later")
}

// The participant's leader stores the intent, but cannot respond. Its successor must not prepare the
// same try again, which would wait for that intent or lock the keys for a transaction that is over.
func TestPrepareRunsOnceThroughAChangeOfLeader(t *testing.T) {
	p := newPair(t)
	c := send(p.Cluster, p.home, p.writes("new"), sim.Timeout)
	p.Until(t, "the intent", func() bool { return len(p.other.CommitRecord(partitionOf(p.b)).Intents) > 0 })
	staged := p.other.CommitRecord(partitionOf(p.b)).Intents[0].Writes[0].Version
	p.participant.Crash()
	if c.await(t, p.Cluster); c.err != nil || c.result.Writes[1].Version != uint64(staged) {
		t.Fatalf("%+v, want the version %d", c, staged)
	}
	p.want("new")
}

func TestScanWaitsForTheIntentOfAnAcknowledgedTransaction(t *testing.T) {
	for _, isSpan := range []bool{false, true} {
		p := newPair(t)
		p.Loses = losingSteps(wire.Commit)
		p.MustCommit(t, p.home, p.writes("new"))
		op := sim.AtomicPage([]byte(p.b))
		if isSpan {
			op.LastPart = op.Part + 1
		}
		body, err := p.CallRaw(p.other, op)
		if err != nil || !strings.Contains(string(body), "new") {
			t.Errorf("span %v: %q, %v", isSpan, body, err)
		}
	}
}

// A new leader applies the older entry at a position above the version that the intent has assigned.
// The write of the intent then reaches a commit record, but not yet its key.
func TestScanPrefersACommittedWriteToAnOlderValueWithALaterPosition(t *testing.T) {
	p := newPair(t)
	losesApplies := losing(func(_, _ *sim.Node, m *env.Message) bool { return isPaxos(m, cas.Accept, p.b) })
	p.Loses = func(from, to *sim.Node, m []byte) bool {
		return losesApplies(from, to, m) || losingSteps(wire.Commit)(from, to, m)
	}
	p.MustCommit(t, p.participant, fixture.CommitWrites("older", p.b, p.b+"+"))
	p.MustCommit(t, p.home, p.writes("new"))
	p.participant.Crash()
	p.Loses = losing(func(_, _ *sim.Node, m *env.Message) bool {
		paxos, _ := cas.DecodeMessage(m.Body)
		return isPaxos(m, cas.Accept, p.b) && string(paxos.Record.Value) == "new"
	})
	for _, n := range p.Nodes {
		n.BeforeWork = func(w *replica.Work) time.Duration {
			if q := w.Question; q != nil && string(q.Request.Record.Value) == "new" {
				return time.Minute
			}
			return 0
		}
	}
	p.want("new")
	p.MustCommit(t, p.other, fixture.CommitWrites("any", p.b+"+", p.b+"++"))
	if got, err := p.Scan(p.other, p.b, ring.Quorum, 0, false); err != nil || fmt.Sprint(got[p.b]) != "[new]" {
		t.Errorf("the scan returns %q, %v", got, err)
	}
}

func TestRestoreAppliesExactlyTheMarkedIntents(t *testing.T) {
	p := newPair(t)
	p.Loses = losingSteps(wire.Commit)
	wantMerged := func(want string) {
		t.Helper()
		var sources []*offlinemerge.Source
		for _, n := range p.Nodes {
			sources = append(sources, &offlinemerge.Source{Self: n.ID, Place: p.Place, Store: n.Disk})
		}
		var values []string
		err := offlinemerge.Each(sources, fixture.WallMillis, func(_ []byte, found []version.Sibling) error {
			values = append(values, string(found[0].Value))
			return nil
		})
		one, _ := offlinemerge.Get(sources, fixture.WallMillis, []byte(p.b))
		if err != nil || !slices.Equal(values, []string{want, want}) || string(one[0].Value) != want {
			t.Errorf("the backup has %q, and %q for one key, %v; want %q", values, one[0].Value, err, want)
		}
	}
	c := send(p.Cluster, p.home, p.writes("new"), sim.Timeout)
	p.Until(t, "the intent", func() bool { return len(p.other.CommitRecord(partitionOf(p.b)).Intents) > 0 })
	wantMerged("old")
	c.await(t, p.Cluster)
	wantMerged("new")
}
