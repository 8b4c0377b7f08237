package quorum_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// sendChecked sends a request that must succeed, and return at most one value.
func sendChecked(t *testing.T, s *sim.Cluster, n *sim.Node, op *wire.Op) {
	s.Send(n, op, sim.Timeout, func(response []byte) {
		body, err := wire.DecodeResponse(response)
		if err != nil {
			t.Errorf("%s: %v", n.ID, err)
		} else if op.Kind == wire.KindRead {
			if r, err := wire.DecodeOpResponse(body, true); err != nil || len(r.Values) > 1 {
				t.Errorf("a read returns %q, %v", r.Values, err)
			}
		}
	})
}

func TestConcurrentPutsWithoutContextShowOneValue(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	s.Net.Faults.Jitter = 2 * time.Millisecond
	key, stored := []byte("k"), 0
	for round := range 50 {
		s.Nodes[round%3].Clock = time.Duration(round%7) * time.Millisecond
		for _, n := range s.Nodes {
			op := &wire.Op{Kind: wire.KindWrite, Key: key, Value: fmt.Append(nil, n.ID, round)}
			sendChecked(t, s, n, op)
		}
		for i := range 20 { // during the writes, and after them
			sendChecked(t, s, s.Nodes[i%3], &wire.Op{Kind: wire.KindRead, Key: key})
			s.RunFor(time.Millisecond)
		}
		s.RunFor(time.Second)
		stored = max(stored, len(storedObject(s.Nodes[0], "k").Siblings))
	}
	if stored < 2 {
		t.Error("no writes were concurrent")
	}
}

// The older value has the later timestamp, and no witness could tell.
func TestPutInASplitNetworkIsNotHidden(t *testing.T) {
	testform.Slow(t)
	for name, op := range map[string]wire.Op{"ONE": {Level: ring.One}, "sloppy": {Sloppy: true}} {
		s := sim.QuietCluster(t, 5, env.Switches{})
		owners, others := s.Owners("k")
		for _, n := range append(others, owners[2]) {
			separate(s, owners[0], n)
			separate(s, owners[1], n)
		}
		s.RunFor(20 * time.Second)
		owners[2].Clock = -200 * time.Millisecond // not enough to count as wrong
		op.Kind, op.Key, op.Value = wire.KindWrite, []byte("k"), []byte("minority")
		mustCall(t, s, owners[0], &wire.Op{Kind: wire.KindWrite, Key: op.Key, Value: []byte("majority")})
		mustCall(t, s, owners[2], &op)
		s.Heal()
		s.RunFor(time.Minute)
		if v, err := s.Get(owners[0], "k", ring.All); err != nil || len(v.Values) != 2 {
			t.Errorf("%s: %q, %v", name, v.Values, err)
		}
	}
}

// One key of the batch gets a newer value between its two rounds. The whole batch then kept its timestamps, and the
// other key went on returning the value from before the batch.
func TestOvertakenKeyDoesNotCostTheRestOfABatch(t *testing.T) {
	for _, isLWW := range []bool{false, true} {
		s := sim.QuietCluster(t, 3, env.Switches{})
		s.Setup.LWW = isLWW
		n := lagBehind(t, s, "{t}a")
		n.Clock = -time.Minute
		s.Net.Faults.Delay = 10 * time.Millisecond
		sendChecked(t, s, n, &wire.Op{Kind: wire.KindBatch, Key: []byte("{t}a"), Value: []byte("batch a"),
			Others: []wire.Write{{Key: []byte("{t}b"), Value: []byte("batch b")}}})
		s.RunFor(5 * time.Millisecond)
		n.Clock = time.Minute
		sendChecked(t, s, n, &wire.Op{Kind: wire.KindWrite, Key: []byte("{t}b"), Value: []byte("newer")})
		s.RunFor(time.Second)
		s.WantValue(t, n, "{t}a", "batch a")
		s.WantValue(t, n, "{t}b", "newer")
	}
}

// Between the two rounds of a put, its coordinator stores a later value whose writer has read nothing. The put then
// kept its timestamp, and was hidden by the value from before it.
func TestPutBesideANewerSiblingStillReplacesTheOldValue(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	key := []byte("k")
	empty := mustCall(t, s, s.Nodes[0], &wire.Op{Kind: wire.KindRead, Key: key}).Context
	n := lagBehind(t, s, "k")
	n.Clock = -time.Second
	s.Net.Faults.Delay = 10 * time.Millisecond
	s.Net.After(5*time.Millisecond, func() {
		n.Clock = 0
		sendChecked(t, s, n, &wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte("sibling"), HasContext: true,
			Context: empty})
	})

	written := mustCall(t, s, n, &wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte("new")})
	want := func(values string) {
		t.Helper()
		if v, err := s.Get(n, "k", ring.All); err != nil || fmt.Sprintf("%s", v.Values) != values {
			t.Errorf("the values are %q, want %s; %v", v.Values, values, err)
		}
	}
	want("[sibling new]")
	mustCall(t, s, n, &wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte("next"), HasContext: true,
		Context: written.Context})
	want("[next sibling]")
}

func TestFailedPutFromAWrongClockHidesNoLaterOne(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	ahead := s.Nodes[2]
	ahead.Clock = 10 * time.Minute
	s.RunFor(5 * time.Second)
	s.Net.Faults.Delay = 20 * time.Millisecond
	failed := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("failed")}
	s.Send(ahead, failed, sim.Timeout, func([]byte) {})
	s.RunFor(8 * time.Millisecond)
	separate(s, s.Nodes[0], ahead)
	separate(s, s.Nodes[1], ahead)
	s.RunFor(time.Minute)
	mustCall(t, s, s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("acknowledged")})
	s.Heal()
	s.RunFor(time.Minute)
	if v, err := s.Get(ahead, "k", ring.All); err != nil || fmt.Sprintf("%s", v.Values) != "[failed acknowledged]" {
		t.Errorf("%q, %v", v.Values, err)
	}
}
