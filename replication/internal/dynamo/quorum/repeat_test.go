package quorum_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sender"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// manualWrite makes the attempts of one write by hand.
type manualWrite struct {
	t     *testing.T
	s     *sim.Cluster
	op    wire.Op
	state sender.Write
}

func newManualWrite(t *testing.T, s *sim.Cluster, key, value string) *manualWrite {
	return &manualWrite{t: t, s: s, op: wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte(value)}}
}

func (w *manualWrite) prepare(n *sim.Node) *sender.Clock {
	clock := new(sender.Clock)
	clock.Assume(fixture.WallMillis+n.Clock.Milliseconds(), 0)
	w.state.Prepare(&w.op, 0, clock, w.s.Net.Now())
	w.op.FirstSent = w.state.FirstSent(clock)
	return clock
}

// abandon sends an attempt and ignores its response.
func (w *manualWrite) abandon(n *sim.Node) {
	w.prepare(n)
	w.s.Send(n, &w.op, time.Minute, func([]byte) {})
	w.s.Net.Run(w.state.RepeatAt())
	w.state.Abandon()
}

// complete makes attempts until one has a final response.
func (w *manualWrite) complete(n *sim.Node) (refusals int, err error) {
	for ; refusals < sender.MaxRefusals; refusals++ {
		var response []byte
		clock := w.prepare(n)
		w.s.Send(n, &w.op, sim.Timeout, func(r []byte) { response = r })
		w.s.Until(w.t, "a response", func() bool { return response != nil })
		if response, isFinal := w.state.Handle(response, clock, w.s.Net.Now()); isFinal {
			_, err = wire.DecodeResponse(response)
			return refusals, err
		}
		w.s.RunFor(w.state.Pause(w.s.Net.Now()))
	}
	return refusals, errors.New("too many refusals")
}

func (w *manualWrite) mustComplete(n *sim.Node) {
	w.t.Helper()
	if _, err := w.complete(n); err != nil {
		w.t.Fatal(err)
	}
}

func isolate(s *sim.Cluster, n *sim.Node) {
	for _, other := range s.Nodes {
		s.Net.Cut(n.Name, other.Name)
		s.Net.Cut(other.Name, n.Name)
	}
}

func storedObject(n *sim.Node, key string) version.Object {
	return n.Disk.Live.Object(ring.PartitionOf([]byte(key)), []byte(key))
}

func wantValues(t *testing.T, s *sim.Cluster, n *sim.Node, key string, want ...string) {
	t.Helper()
	a, err := s.Get(n, key, ring.All)
	var got []string
	for _, v := range a.Values {
		got = append(got, string(v))
	}
	if slices.Sort(got); err != nil || !slices.Equal(got, want) {
		t.Errorf("%s has %q, %v; want %q", key, got, err, want)
	}
}

// The failed node also has another client's write, which must survive.
func TestAbandonedAttemptDoesNotReturnAfterDelete(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	owners, _ := s.Owners("k")
	none, err := s.Get(owners[0], "k", ring.All)
	if err != nil {
		t.Fatal(err)
	}
	isolate(s, owners[0])
	w := newManualWrite(t, s, "k", "repeated")
	w.op.HasContext, w.op.Context = true, none.Context
	w.abandon(owners[0])
	other := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("other"), Level: ring.One,
		HasContext: true, Context: none.Context}
	if _, err := s.Call(owners[0], other); err != nil || len(storedObject(owners[0], "k").Siblings) != 2 {
		t.Fatalf("%v, %s", err, sim.DescribeObject(storedObject(owners[0], "k")))
	}
	w.mustComplete(owners[1])
	if err := s.Delete(owners[2], "k"); err != nil {
		t.Fatal(err)
	}
	s.HealNetwork()
	s.RunFor(10 * time.Second)
	wantValues(t, s, owners[1], "k", "other")
}

// A repeat is a new version, which a context from before the repeat does not cover. The other client
// therefore finds the value again, but loses nothing.
func TestValueReadBeforeItsRepeatRemainsAsASibling(t *testing.T) {
	testform.Slow(t)
	for order, want := range map[string][]string{
		"read replace":        {"other"},
		"read replace repeat": {"other", "repeated"},
		"read repeat replace": {"other", "repeated"},
		"repeat read replace": {"other"},
	} {
		t.Run(order, func(t *testing.T) {
			s := sim.ChangingCluster(t, 3, 3)
			owners, _ := s.Owners("k")
			read, err := s.Get(owners[0], "k", ring.All)
			if err != nil {
				t.Fatal(err)
			}
			w := newManualWrite(t, s, "k", "repeated")
			w.op.HasContext, w.op.Context = true, read.Context
			w.abandon(owners[0])
			wantValues(t, s, owners[2], "k", "repeated")
			for step := range strings.FieldsSeq(order) {
				switch step {
				case "read":
					read, err = s.Get(owners[2], "k", ring.All)
				case "replace":
					_, err = s.Call(owners[2], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"),
						Value: []byte("other"), HasContext: true, Context: read.Context})
				case "repeat":
					_, err = w.complete(owners[1])
				}
				if err != nil {
					t.Fatalf("%s: %v", step, err)
				}
			}
			s.RunFor(10 * time.Second)
			wantValues(t, s, owners[1], "k", want...)
		})
	}
}

// The paused node's clock is ahead, and it runs the first attempt after the application has written again.
func TestLateAttemptOutranksNothing(t *testing.T) {
	testform.Slow(t)
	for _, rule := range []version.Policy{version.KeepSiblings, version.LastWriterWins} {
		for _, pause := range []time.Duration{500 * time.Millisecond, 3 * time.Second} {
			s := sim.ChangingCluster(t, 3, 3)
			if err := s.SetBucket(s.Nodes[0], rule); err != nil {
				t.Fatal(err)
			}
			s.RunFor(5 * time.Second)
			const key = "atomic/k"
			owners, _ := s.Owners(key)
			owners[0].Clock = time.Minute
			s.PauseFor(owners[0], pause)
			w := newManualWrite(t, s, key, "old")
			w.abandon(owners[0])
			w.mustComplete(owners[1])
			if _, err := s.Put(owners[2], key, "new", ring.Quorum, true); err != nil {
				t.Fatal(err)
			}
			s.RunFor(10 * time.Second)
			wantValues(t, s, owners[1], key, "new")
		}
	}
}

func TestValueFromAClockThatIsAheadCostsOneRefusal(t *testing.T) {
	for _, isOnCoordinator := range []bool{true, false} {
		s := sim.ChangingCluster(t, 3, 3)
		owners, _ := s.Owners("k")
		owners[0].Clock = time.Minute
		if !isOnCoordinator {
			s.Net.Cut(owners[0].Name, owners[1].Name)
		}
		if _, err := s.Put(owners[0], "k", "ahead", ring.Quorum, true); err != nil {
			t.Fatal(err)
		}
		s.RunFor(10 * time.Millisecond)
		if refusals, err := newManualWrite(t, s, "k", "new").complete(owners[1]); refusals != 1 || err != nil {
			t.Errorf("%d refusals, %v", refusals, err)
		}
		s.HealNetwork()
		s.RunFor(10 * time.Second)
		wantValues(t, s, owners[1], "k", "new")
	}
}

func TestQueueCausesNoRefusal(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	s.PauseFor(s.Nodes[0], sender.MaxLateness)
	if refusals, err := newManualWrite(t, s, "k", "v").complete(s.Nodes[0]); refusals > 0 || err != nil {
		t.Errorf("%d refusals, %v", refusals, err)
	}
}

func TestForwardedWriteIsRepeatedAtAnotherOwner(t *testing.T) {
	testform.Slow(t)
	for _, isAttempt := range []bool{false, true} {
		for after := time.Duration(0); after < 2*time.Millisecond; after += 500 * time.Microsecond {
			s := sim.ChangingCluster(t, 5, 3)
			owners, others := s.Owners("k")
			s.OnSend = func(to *sim.Node, msg []byte) {
				if env.Kind(msg[0]) == env.MsgForward {
					s.OnSend = nil
					s.Net.After(after, func() { s.PauseFor(to, 3*time.Second) })
				}
			}
			began, err := s.Net.Now(), error(nil)
			if isAttempt {
				_, err = newManualWrite(t, s, "k", "v").complete(others[0])
			} else {
				_, err = s.Put(others[0], "k", "v", ring.Quorum, false)
			}
			if took := s.Net.Now() - began; err != nil || took > 200*time.Millisecond {
				t.Errorf("paused after %v: %v after %v", after, err, took)
			}
			s.RunFor(10 * time.Second)
			wantValues(t, s, owners[0], "k", "v")
		}
	}
}

// A repeat with a timestamp in the future would outrank later writes, and its marker would void them.
func TestLargeWriteIsNotRepeatedBeforeItsCeiling(t *testing.T) {
	for _, isAttempt := range []bool{false, true} {
		s := sim.ChangingCluster(t, 5, 3)
		owners, others := s.Owners("k")
		s.OnSend = func(to *sim.Node, msg []byte) {
			if env.Kind(msg[0]) == env.MsgForward {
				s.OnSend = nil
				isolate(s, to)
			}
		}
		value := strings.Repeat("v", 500_000)
		if isAttempt {
			newManualWrite(t, s, "k", value).mustComplete(others[0])
		} else if _, err := s.Put(others[0], "k", value, ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
		for _, n := range owners {
			if lead := int64(storedObject(n, "k").MaxStamp()>>16) - n.Instant().WallMillis; lead > 0 {
				t.Errorf("the timestamp at %s is %d ms in the future", n.ID, lead)
			}
		}
	}
}

// Each write took its ceiling as its timestamp, so that concurrent writes were refused again and again.
func TestContendedKeyIsWritableAfterAClockWasAhead(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	owners, others := s.Owners("{k}")
	owners[0].Clock = time.Minute
	for _, n := range owners {
		if _, err := s.Put(n, "{k}ahead", "v", ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	owners[0].Clock = 0
	const writers, writes = 16, 20
	done := 0
	var write func(n *sim.Node, left int)
	write = func(n *sim.Node, left int) {
		op := &wire.Op{Kind: wire.KindWrite, Key: []byte("{k}hot"), Value: fmt.Append(nil, done, left)}
		s.Send(n, op, sim.Timeout, func(response []byte) {
			if _, err := wire.DecodeResponse(response); err != nil {
				t.Error(err)
			}
			if done++; left > 1 {
				write(n, left-1)
			}
		})
	}
	for i := range writers {
		write(others[i%2], writes)
	}
	s.Until(t, "all writes end", func() bool { return done == writers*writes })
}

func TestMarkersAreRetiredOnlyWhenAllMembersRespond(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 4, 3)
	owners, others := s.Owners("k")
	isolate(s, owners[0])
	w := newManualWrite(t, s, "k", "repeated")
	w.abandon(owners[0])
	w.mustComplete(owners[1])
	wantMarkersAfterWrites := func(want int) {
		t.Helper()
		for range 2 {
			s.RunFor(30 * time.Second)
			if _, err := s.Put(owners[1], "k", "later", ring.Quorum, true); err != nil {
				t.Fatal(err)
			}
		}
		s.RunFor(time.Second)
		for _, n := range owners[1:] {
			if got := storedObject(n, "k").Clock.Markers(); len(got) != want {
				t.Fatalf("%s has the markers %v, want %d", n.ID, got, want)
			}
		}
	}
	wantMarkersAfterWrites(1)
	s.HealNetwork()
	others[0].Crash() // it could be a fallback replica with the first attempt
	wantMarkersAfterWrites(1)
	others[0].Start()
	wantMarkersAfterWrites(0)
	wantValues(t, s, owners[0], "k", "later")
}

// Only the coordinator retired the marker, so anti-entropy read the whole partition to find the key.
func TestRetiredMarkerLeavesNothingToAntiEntropy(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 5, 3)
	owners, _ := s.Owners("k")
	if err := repeatAt(t, s, owners[0], "k", "repeated"); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	if len(storedObject(owners[0], "k").Clock.Markers()) != 1 {
		t.Fatal("the repeated write has left no marker")
	}
	if _, err := s.Put(owners[0], "k", "later", ring.All, true); err != nil {
		t.Fatal(err)
	}
	s.RunFor(100 * time.Millisecond)
	for _, n := range owners {
		if got := storedObject(n, "k").Clock.Markers(); len(got) != 0 {
			t.Errorf("%s has the markers %v", n.ID, got)
		}
	}
	s.RunFor(time.Minute)
	for _, n := range owners {
		if sent := n.Core.Counts.SyncSent; sent > 0 {
			t.Errorf("anti-entropy at %s has sent %d objects", n.ID, sent)
		}
	}
}

// Responses from all members do not suffice to retire a marker, because the only copy of the abandoned attempt can be
// in a message from a coordinator that has lost it.
func TestMarkerOutlivesDelayedMessage(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	owners, _ := s.Owners("k")
	delayed := env.Event{Kind: env.EventMessage, From: owners[0].ID}
	s.OnSend = func(to *sim.Node, msg []byte) {
		if to == owners[1] && env.Kind(msg[0]) == env.MsgWrite {
			s.OnSend, delayed.Message = nil, slices.Clone(msg)
		}
	}
	isolate(s, owners[0])
	w := newManualWrite(t, s, "k", "repeated")
	w.abandon(owners[0])
	w.mustComplete(owners[1])
	s.ReplaceDisk(owners[0])
	s.HealNetwork()
	for range 5 {
		s.RunFor(time.Second)
		if err := s.Delete(owners[1], "k"); err != nil {
			t.Fatal(err)
		}
	}
	s.RunFor(time.Second)
	owners[1].Deliver(delayed)
	s.RunFor(time.Second)
	if o := storedObject(owners[1], "k"); !o.Deleted() || len(o.Clock.Writes()) != 2 {
		t.Errorf("got %s; want a tombstone, and a clock that covers both attempts", sim.DescribeObject(o))
	}
}

// repeatAt completes a write whose first attempt has been lost.
func repeatAt(t *testing.T, s *sim.Cluster, n *sim.Node, key, value string) error {
	w := newManualWrite(t, s, key, value)
	w.prepare(n)
	w.state.Abandon()
	_, err := w.complete(n)
	return err
}

// The error spoke of too many siblings, which also means that the write has had no effect.
func TestMarkersOfAKeyAreLimited(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 3, 3)
	s.Nodes[2].Crash()
	for i := range version.MaxMarkers {
		if err := repeatAt(t, s, s.Nodes[0], "k", fmt.Sprint(i)); err != nil {
			t.Fatalf("repeat %d: %v", i, err)
		}
	}
	err := repeatAt(t, s, s.Nodes[0], "k", "refused")
	if !errors.Is(err, wire.ErrInDoubt) || !strings.Contains(err.Error(), "1000 markers") {
		t.Errorf("got %v", err)
	}
	if n := s.Nodes[1].Received(env.MsgForward); n > 0 {
		t.Errorf("%d repeats were forwarded", n)
	}
	newManualWrite(t, s, "k", "not repeated").mustComplete(s.Nodes[0])
	if got := len(storedObject(s.Nodes[0], "k").Clock.Markers()); got != version.MaxMarkers {
		t.Errorf("%d markers", got)
	}
}

// The second round of a write took over the markers of another replica, and was refused for their number.
func TestMarkerLimitFailsNoWriteThatIsNotRepeated(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	coordinator, witness := s.Nodes[0], s.Nodes[1]
	s.Nodes[2].Crash()
	later := version.Stamp(fixture.WallMillis+time.Hour.Milliseconds()) << 16
	full := version.Object{}.Update(nil, version.Sibling{Dot: version.Dot{Actor: version.MakeActor(99, 1), Seq: 1},
		Stamp: later, Value: []byte("later")}, version.KeepSiblings)
	for i := range version.MaxMarkers + 1 {
		full.Clock = full.Clock.WithMarker(version.Sibling{Value: fmt.Append(nil, i), Stamp: later - 1})
	}
	w := &replica.Work{Kind: replica.WorkMerge, Part: ring.PartitionOf([]byte("k")), Key: []byte("k"), Object: full}
	w.Epoch = witness.Core.Env.Place.EpochOf(w.Part)
	if witness.Replica.Do(w); w.Result.Err != nil {
		t.Fatal(w.Result.Err)
	}
	if _, err := s.Put(coordinator, "k", "new", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	s.WantValue(t, coordinator, "k", "new")
}

// A client with outdated bucket rules would otherwise repeat a linearizable write.
func TestLinearizableBucketRejectsCeiling(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	_, err := newManualWrite(t, s, "atomic/k", "v").complete(s.Nodes[0])
	if _, isMalformed := errors.AsType[*wire.MessageError](wire.Cause(err)); !isMalformed {
		t.Errorf("got %v", err)
	}
}
