package core_test

import (
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/cluster/testdata/singleowner"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// singleOwnerCluster is a quiet cluster of three nodes with an additional replication mode.
func singleOwnerCluster(t testing.TB) *sim.Cluster {
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3, Replicas: 3, Length: time.Second,
			Faults: simnet.Faults{Delay: time.Millisecond, Jitter: 100 * time.Microsecond},
			Modes:  []env.ModeSpec{singleowner.Spec}}
	})
	s.Net.Run(5 * time.Second)
	return s
}

// Concurrent writes through all nodes leave siblings in a quorum bucket, but one value in the bucket
// of the added mode, whose first owner orders them.
func TestAddedModeOrdersConcurrentWrites(t *testing.T) {
	s := singleOwnerCluster(t)
	for _, c := range []struct {
		key    string
		values int
	}{{"solo/k", 1}, {"other/k", 3}} {
		acknowledged := 0
		for _, n := range s.Nodes {
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte(c.key), Value: []byte(c.key + n.Name)}
			if c.values > 1 { // without a context, a write may replace a concurrent one
				op.HasContext, op.Context = true, version.EncodeContext(nil, 0, sim.ClusterID, op.Key)
			}
			s.Send(n, op, sim.Timeout, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Errorf("writing %s through %s: %v", c.key, n.ID, err)
				}
				acknowledged++
			})
		}
		s.Until(t, "all writes are acknowledged", func() bool { return acknowledged == len(s.Nodes) })
		for _, n := range s.Nodes {
			if a, err := s.Get(n, c.key, ring.All); err != nil || len(a.Values) != c.values {
				t.Errorf("%s reads %q of %s, want %d values: %v", n.ID, a.Values, c.key, c.values, err)
			}
		}
	}
	s.RunFor(time.Minute)
	if s.Checker.Idle(); s.Failure != "" {
		t.Error(s.Failure)
	}
}

// A write of the added mode is durable on the first owner alone, and reaches the other owners through
// the shared anti-entropy.
func TestAddedModeStoresOnTheFirstOwner(t *testing.T) {
	const key = "solo/k"
	s := singleOwnerCluster(t)
	owners, _ := s.Owners(key)
	first, second, third := owners[0], owners[1], owners[2]
	if _, err := s.Put(second, key, "v", ring.All, true); err != nil {
		t.Fatal(err)
	}
	if !first.Has(key) || second.Has(key) || third.Has(key) {
		t.Errorf("the owners have the key: %t, %t, %t", first.Has(key), second.Has(key), third.Has(key))
	}

	first.Crash()
	_, err := s.Get(second, key, ring.One)
	if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
		t.Errorf("a read while the first owner is down: %v", err)
	}
	if _, err := s.Put(second, "other/k", "w", ring.Quorum, true); err != nil {
		t.Errorf("a quorum write while one owner is down: %v", err)
	}

	first.Start()
	s.RunFor(time.Second)
	if a, err := s.Get(third, key, ring.One); err != nil || len(a.Values) != 1 || string(a.Values[0]) != "v" {
		t.Errorf("after a crash of the first owner, the key has the values %q: %v", a.Values, err)
	}
	s.RunFor(30 * time.Second)
	if !second.Has(key) || !third.Has(key) {
		t.Error("anti-entropy has not copied the key to the other owners")
	}
}

// A first owner that has lost its disk fails reads until it has caught up, instead of reporting that
// the key does not exist.
func TestAddedModeDoesNotReadFromAnEmptyReplica(t *testing.T) {
	testform.Slow(t)
	const key = "solo/k"
	s := singleOwnerCluster(t)
	owners, _ := s.Owners(key)
	if _, err := s.Put(owners[1], key, "v", ring.One, true); err != nil {
		t.Fatal(err)
	}
	s.RunFor(30 * time.Second)
	s.CrashFor(owners[0], time.Second, true)
	reads := 0
	for end := s.Net.Now() + 30*time.Second; s.Net.Now() < end; s.RunFor(5 * time.Millisecond) {
		s.Send(owners[1], &wire.Op{Kind: wire.KindRead, Key: []byte(key)}, sim.Timeout, func(response []byte) {
			body, err := wire.DecodeResponse(response)
			if err != nil {
				return
			}
			reads++
			if a, err := wire.DecodeOpResponse(body, true); err != nil || len(a.Values) != 1 {
				t.Fatalf("a read returned the values %q: %v", a.Values, err)
			}
		})
	}
	if reads == 0 {
		t.Error("no read succeeded")
	}
}

// A node without the mode treats the mode's messages as it treats any unknown kind.
func TestMessageOfAnUnknownModeIsMalformed(t *testing.T) {
	n := sim.QuietCluster(t, 3, env.Switches{}).Nodes[0]
	m := env.Message{Kind: env.FirstModeKind, Cluster: sim.ClusterID, Epoch: 1, Key: []byte("k")}
	n.Step(env.Event{Kind: env.EventMessage, From: "n2", Message: m.AppendTo(nil)})
	if got := n.Core.Counts.Malformed; got != 1 {
		t.Errorf("%d messages are counted as malformed", got)
	}
}
