package quorum_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/dynamo/quorum"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

func TestSloppyQuorumAcceptsWritesWithOneOwner(t *testing.T) {
	testform.Slow(t)
	sim.CheckNecessary(t, env.Switches{Sloppy: true}, func(off env.Switches) error {
		s := sim.QuietCluster(t, 5, off)
		s.MakeSloppy(t)
		owners, others := s.Owners("k")
		owners[0].Crash()
		owners[1].Crash()
		s.RunFor(30 * time.Second)
		a, err := s.Put(others[0], "k", "v", ring.Quorum, false)
		if err != nil {
			return fmt.Errorf("a write with one of three owners: %w", err)
		}
		if len(a.Nodes) < 2 {
			return fmt.Errorf("%d nodes hold it", len(a.Nodes))
		}
		if v, err := s.Get(others[1], "k", ring.Quorum); err != nil || len(v.Values) != 1 {
			return fmt.Errorf("a read with one of three owners: %v, %w", v.Values, err)
		}
		owners[0].Start()
		owners[1].Start()
		s.RunFor(30 * time.Second)
		for _, n := range owners {
			if !n.Has("k") {
				return fmt.Errorf("%s has not received the write", n.ID)
			}
		}
		for _, n := range others {
			if n.Has("k") {
				return fmt.Errorf("the fallback replica %s still stores the key", n.ID)
			}
		}
		return nil
	})
}

// A strict quorum does not count fallback replicas, even in a sloppy bucket.
func TestStrictQuorumIsRefusedWithoutOwners(t *testing.T) {
	s := sim.QuietCluster(t, 5, env.Switches{})
	s.MakeSloppy(t)
	owners, others := s.Owners("k")
	owners[0].Crash()
	owners[1].Crash()
	s.RunFor(30 * time.Second)
	_, err := s.Put(owners[2], "k", "v", ring.Quorum, true)
	var u *wire.UnavailableError
	if !errors.As(err, &u) || u.Need != 2 || u.Got != 1 {
		t.Errorf("a strict write with one of three owners: %v", err)
	}
	if s.ByID[owners[2].ID].Has("k") || others[0].Has("k") {
		t.Error("the rejected write was stored")
	}
}

// Concurrent writes are both kept, a write with the context of both replaces both.
func TestSiblingsAreKeptUntilSuperseded(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	first, err := s.Call(s.Nodes[0], &wire.Op{Kind: wire.KindRead, Key: []byte("k")})
	if err != nil {
		t.Fatal(err)
	}
	for i, v := range []string{"a", "b"} {
		op := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte(v), HasContext: true,
			Context: first.Context}
		if _, err := s.Call(s.Nodes[i], &op); err != nil {
			t.Fatal(err)
		}
	}
	both, err := s.Get(s.Nodes[2], "k", ring.All)
	if err != nil || len(both.Values) != 2 {
		t.Fatalf("two writes that had seen nothing: %q, %v", both.Values, err)
	}
	op := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("ab"), HasContext: true,
		Context: both.Context}
	if _, err := s.Call(s.Nodes[0], &op); err != nil {
		t.Fatal(err)
	}
	one, err := s.Get(s.Nodes[1], "k", ring.All)
	if err != nil || len(one.Values) != 1 || string(one.Values[0]) != "ab" {
		t.Errorf("after a write that had seen both: %q, %v", one.Values, err)
	}
}

// Fallback replicas must not substitute for owners that are merely slow. They have no data and
// respond immediately, so an existing key would be reported as absent.
func TestFallbacksDoNotReplaceSlowOwners(t *testing.T) {
	for _, slow := range []time.Duration{100 * time.Millisecond, 400 * time.Millisecond} {
		s := sim.QuietCluster(t, 5, env.Switches{})
		owners, others := s.Owners("k")
		if _, err := s.Put(owners[0], "k", "v", ring.All, false); err != nil {
			t.Fatal(err)
		}
		for range 20 { // establishes the usual latency
			if _, err := s.Get(others[0], "k", ring.Two); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range owners {
			n.Slow = slow
		}
		for _, level := range []ring.Level{ring.One, ring.Two} {
			v, err := s.Get(others[0], "k", level)
			if err != nil || len(v.Values) != 1 {
				t.Errorf("R=%v with owners that take %v: %q by %d, %v", level, slow, v.Values, v.Nodes, err)
			}
		}
	}
}

// If a slow owner and its fallback replica both acknowledge a write, they count as one replica,
// because the fallback soon deletes its copy.
func TestSlowOwnerAndItsFallbackCountAsOneReplica(t *testing.T) {
	s := sim.QuietCluster(t, 4, env.Switches{})
	owners, _ := s.Owners("k")
	first, late, silent := owners[0], owners[1], owners[2]
	late.Slow = 300 * time.Millisecond
	silent.Paused = true
	_, err := s.Put(first, "k", "v", ring.All, false)
	doubt, ok := errors.AsType[*wire.InDoubtError](err)
	if !ok || doubt.Need != 3 || doubt.Got != 2 {
		t.Errorf("W=ALL while one of three owners has not received the write: %v", err)
	}
}

// A write to which a fallback replica never responded must not stay outstanding, or that node would
// be ranked last forever.
func TestWriteToUnresponsiveFallbackDoesNotStayOutstanding(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 5, env.Switches{})
	owners, others := s.Owners("k")
	owners[0].Crash()
	s.RunFor(30 * time.Second)
	for i := range 3 {
		// The fallback replica is briefly unresponsive.
		others[0].Paused = true
		op := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte{byte(i)}, Level: ring.Quorum}
		s.Send(owners[1], &op, time.Second, func([]byte) {})
		s.RunFor(200 * time.Microsecond)
		s.RunFor(3 * time.Second)
		others[0].Crash()
		s.RunFor(time.Second)
		others[0].Start()
		s.RunFor(10 * time.Second)
	}
	owners[0].Start()
	s.RunFor(5 * time.Minute)
	l := owners[1].Core.Env.Links[others[0].ID]
	if env.Outstanding(l) != 0 || !owners[1].Core.Env.IsResponsive(others[0].ID) {
		t.Errorf("%d responses are outstanding, responsive: %v", env.Outstanding(l),
			owners[1].Core.Env.IsResponsive(others[0].ID))
	}
}

// A write whose store operation fails after the deadline must not get a second response, or be
// counted as finished twice.
func TestWriteGetsOneResponse(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := s.Nodes[0]
	n.Slow = 1500 * time.Millisecond
	responses := 0
	op := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), Durability: lsm.Sync}
	s.Send(n, &op, time.Second, func([]byte) { responses++ })
	s.RunFor(500 * time.Millisecond)
	n.Disk.Full = true
	s.RunFor(10 * time.Second)
	if n.Core.Env.Pending() != 0 || responses != 1 {
		t.Errorf("%d responses, %d requests in flight", responses, n.Core.Env.Pending())
	}
}

// A context with a timestamp far in the future must not advance the node's clock. Otherwise the
// node's writes to all other keys would win over later writes.
func TestFutureTimestampAffectsOnlyItsKey(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := s.Nodes[0]
	forged := version.EncodeContext(nil, version.Stamp(1)<<63, sim.ClusterID, []byte("k"))
	write := func(op wire.Op) version.Object {
		t.Helper()
		op.Kind, op.Value = wire.KindWrite, []byte("v")
		if _, err := s.Call(n, &op); err != nil {
			t.Fatal(err)
		}
		return n.Disk.Live.Object(ring.PartitionOf(op.Key), op.Key)
	}
	ahead := write(wire.Op{Key: []byte("k"), HasContext: true, Context: forged})
	if ahead.MaxStamp() <= version.Stamp(1)<<63 {
		t.Errorf("stamp %d is not above the one that the write had seen", ahead.MaxStamp())
	}
	if got := write(wire.Op{Key: []byte("k")}).MaxStamp(); got <= ahead.MaxStamp() {
		t.Errorf("stamp %d of a write that has seen %d", got, ahead.MaxStamp())
	}
	latest := version.Stamp(n.Instant().WallMillis+2*time.Hour.Milliseconds()) << 16
	if got := write(wire.Op{Key: []byte("other")}).MaxStamp(); got > latest {
		t.Errorf("another key has stamp %d, two hours ahead is %d", got, latest)
	}
}

// A fallback replica that has reached the hint limit for the target writes nothing, so it must
// report a definite failure, not an unknown outcome.
func TestFallbackAtHintLimitRejectsWrite(t *testing.T) {
	s := sim.QuietCluster(t, 4, env.Switches{})
	owners, others := s.Owners("k")
	for _, n := range owners {
		n.Crash()
		hints := others[0].Replica.Hints()
		hints.Add([]uint32{n.ID.Number()}, wire.HintsMax-hints.Of(n.ID.Number()))
	}
	s.RunFor(20 * time.Second)
	_, err := s.Put(others[0], "k", "v", ring.One, false)
	if _, ok := errors.AsType[*wire.UnavailableError](err); !ok || others[0].Has("k") {
		t.Errorf("written: %v, client error: %v", others[0].Has("k"), err)
	}
}

// An acknowledged write must not retain its object or delay its hints until the deadline because
// one owner is unresponsive. Its timers must be released too.
func TestAcknowledgedWritesReleaseResources(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{Trees: true})
	a, silent := s.Nodes[0], s.Nodes[2]
	silent.Paused = true
	timers := a.Timers()
	const puts = 100
	for i := range puts {
		op := wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "k", i), Value: make([]byte, 1000)}
		responded := false
		s.Send(a, &op, 24*time.Hour, func([]byte) { responded = true })
		for end := s.Net.Now() + time.Second; !responded && s.Net.Now() < end; {
			s.RunFor(time.Millisecond)
		}
	}
	for _, op := range a.Operations() {
		if n := quorum.Inspect(op).RetainedBytes; n > 0 {
			t.Fatalf("an acknowledged write retains %d bytes", n)
		}
	}
	s.RunFor(12 * time.Second)
	if n := a.Replica.Hints().Of(silent.ID.Number()); n != puts {
		t.Errorf("%d hints after %d writes", n, puts)
	}
	for _, op := range a.Operations() {
		if kind := fmt.Sprintf("%T", op); kind != "*env.probeOp" { // the paused node is still watched
			t.Errorf("a %s is still in flight", kind)
		}
	}
	s.RunFor(time.Minute)
	if n := a.Timers(); n > timers+puts/10 {
		t.Errorf("%d timers are left, there were %d", n, timers)
	}
}

func TestOnlySyncedWritesSurvivePowerLoss(t *testing.T) {
	testform.Slow(t)
	for _, durability := range []lsm.Durability{lsm.Sync, lsm.Async, lsm.NoSync} {
		s, lost := sim.QuietCluster(t, 3, env.Switches{}), 0
		for i := range 10 {
			op := wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, i), Level: ring.All, Durability: durability}
			if _, err := s.Call(s.Nodes[0], &op); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range s.Nodes {
			if n.Crash(); !n.Has("9") {
				lost++
			}
		}
		if (lost == 0) != (durability == lsm.Sync) {
			t.Errorf("%v: %d replicas have lost the last write", durability, lost)
		}
	}
}
