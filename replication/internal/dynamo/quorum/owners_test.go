package quorum_test

import (
	"errors"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/dynamo/quorum"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func isUnavailable(err error) bool {
	_, ok := errors.AsType[*wire.UnavailableError](err)
	return ok
}

// requestsFor returns a write, a batch, a read, a page and a span for a key with a hash tag.
func requestsFor(key string, level ring.Level) []wire.Op {
	k, part := []byte(key), ring.PartitionOf([]byte(key))
	page := wire.Op{Kind: wire.KindPage, Level: level, Part: part, Lower: k, Upper: []byte(key + "~")}
	span := page
	span.LastPart = part + 1
	return []wire.Op{
		{Kind: wire.KindWrite, Level: level, Key: k, Value: []byte("v")},
		{Kind: wire.KindBatch, Level: level, Key: k, Others: []wire.Write{{Key: []byte(key + "+")}}},
		{Kind: wire.KindRead, Level: level, Key: k}, page, span}
}

// withOwnersDown returns five nodes, of which some owners of the hash tag {k} are down. prepare
// runs before they stop.
func withOwnersDown(t *testing.T, down int, prepare func(*sim.Cluster)) (_ *sim.Cluster, up []*sim.Node) {
	s := sim.QuietCluster(t, 5, env.Switches{})
	prepare(s)
	owners, others := s.Owners("{k}")
	for _, n := range owners[:down] {
		n.Crash()
	}
	s.RunFor(20 * time.Second)
	return s, append(others, owners[down:]...)
}

func TestOnlyOwnersCountTowardEveryLevel(t *testing.T) {
	testform.Slow(t)
	for level, down := range map[ring.Level]int{ring.All: 1, ring.Quorum: 2, ring.One: 3} {
		s, up := withOwnersDown(t, down, func(*sim.Cluster) {})
		for _, n := range up {
			for _, op := range requestsFor("{k}", level) {
				if _, err := s.CallRaw(n, &op); !isUnavailable(err) {
					t.Errorf("%v at %v through %s, with %d owners down: %v", op.Kind, level, n.ID, down, err)
				}
			}
		}
		for _, n := range up {
			if n.Has("{k}") {
				t.Errorf("%s has stored a refused write at %v", n.ID, level)
			}
		}

		for _, op := range requestsFor("{k}", level) {
			op.Sloppy = true
			needsOwner := op.Kind == wire.KindPage && down == 3
			if _, err := s.CallRaw(up[0], &op); (err != nil) != needsOwner {
				t.Errorf("sloppy %v at %v, with %d owners down: %v", op.Kind, level, down, err)
			}
		}
	}
}

// The owners are still connected, so the write begins, and fallback replicas acknowledge it.
func TestFallbacksOfSilentOwnersDoNotCount(t *testing.T) {
	s := sim.QuietCluster(t, 5, env.Switches{})
	owners, others := s.Owners("k")
	owners[1].Paused, owners[2].Paused = true, true
	_, err := s.Put(owners[0], "k", "v", ring.Quorum, false)
	if !errors.Is(err, wire.ErrInDoubt) || !others[0].Has("k") {
		t.Errorf("a write that one owner has: %v; on a fallback replica: %v", err, others[0].Has("k"))
	}
	if v, err := s.Get(owners[0], "k", ring.Quorum); !isUnavailable(err) {
		t.Errorf("a read from one owner: %q, %v", v.Values, err)
	}
}

func TestFallbackKeepsTheMissingCopy(t *testing.T) {
	for _, isStrict := range []bool{false, true} {
		s := sim.QuietCluster(t, 5, env.Switches{Trees: true})
		owners, others := s.Owners("k")
		owners[0].Crash()
		s.RunFor(20 * time.Second)
		a, err := s.Put(owners[1], "k", "v", ring.Quorum, isStrict)
		s.RunFor(time.Second)
		if err != nil || len(a.Nodes) != 2 || !others[0].Has("k") {
			t.Fatalf("%d nodes count, %v; on the fallback replica: %v", len(a.Nodes), err, others[0].Has("k"))
		}

		owners[1].Crash()
		owners[2].Crash()
		owners[0].Start()
		s.Until(t, "the handoff", func() bool { return owners[0].Has("k") })
	}
}

func TestSloppyBucketCoversOnlyItsKeys(t *testing.T) {
	s, up := withOwnersDown(t, 2, func(s *sim.Cluster) {
		on := ring.Settings{ring.SloppySetting("cart"): ring.SloppyOn}
		if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Configure, Settings: on}); err != nil {
			t.Fatal(err)
		}
		s.RunFor(3 * time.Second)
	})
	for _, op := range requestsFor("cart/{k}", ring.Quorum) {
		if _, err := s.CallRaw(up[0], &op); err != nil {
			t.Errorf("%v in the sloppy bucket: %v", op.Kind, err)
		}

		strict := op
		strict.Strict = true
		if _, err := s.CallRaw(up[0], &strict); !isUnavailable(err) {
			t.Errorf("strict %v in the sloppy bucket: %v", op.Kind, err)
		}

		switch op.Kind {
		case wire.KindBatch:
			op.Others = []wire.Write{{Key: []byte("order/{k}")}}
		case wire.KindPage:
			op.Upper = []byte("order0")
		default:
			op.Key = []byte("order/{k}")
		}
		if _, err := s.CallRaw(up[0], &op); !isUnavailable(err) {
			t.Errorf("%v that includes another bucket: %v", op.Kind, err)
		}
	}
}

// An identical read that is in flight must not lend its sloppy result.
func TestDefaultReadSharesNoSloppyResult(t *testing.T) {
	s, up := withOwnersDown(t, 2, func(*sim.Cluster) {})
	for _, isSloppy := range []bool{true, true, false, false} {
		s.Send(up[2], &wire.Op{Kind: wire.KindRead, Key: []byte("{k}"), Sloppy: isSloppy}, sim.Timeout, func(r []byte) {
			if _, err := wire.DecodeResponse(r); (err == nil) != isSloppy {
				t.Errorf("sloppy: %v: %v", isSloppy, err)
			}
		})
	}
	s.RunFor(sim.Timeout)
}

// An owner is silent for a moment, and its fallback replica acknowledges the write. Then a move
// begins, and the owner rejects the write for its epoch.
func TestWriteIsResentToAnOwnerThatHasAFallback(t *testing.T) {
	e := sim.NewPartitionMove(t, 0, 0)
	coordinator, silent := e.OtherOwners[0], e.OtherOwners[1]
	e.Net.Cut(coordinator.Name, silent.Name)
	var response []byte
	op := wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(1)), Level: ring.All, Durability: lsm.Sync}
	e.Send(coordinator, &op, sim.Timeout, func(r []byte) { response = r })
	e.Until(time.Second, "the fallback replica has the write", func() bool { return e.NewOwner.Has(e.Key(1)) })
	e.RunFor(20 * time.Millisecond)

	e.Net.Heal()
	e.Phase(func(o *ring.Ownership) { e.Copying(o); o.Phase = ring.Planned })
	e.Until(2*sim.Timeout, "the response", func() bool { return response != nil })
	if _, err := wire.DecodeResponse(response); err != nil {
		t.Error(err)
	}
}

// A node that learns that it has lost its restart count must assign no dot until it has a new one.
func TestRetriedWriteStopsIfNodeIsNoLongerReady(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	s.Nodes[0].Do(func(c *sim.Core) {
		if n := quorum.RetryWhenNotReady(c.Quorum(), wire.Op{Kind: wire.KindWrite, Key: []byte("k")}); n != 1 {
			t.Errorf("%d local writes have begun, want only that of the first attempt", n)
		}
	})
}
