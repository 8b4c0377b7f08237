package replication

import (
	"errors"
	"testing"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/ring"
	"kvd/replication/simnet"
	"kvd/replication/testdata/singleowner"
	"kvd/replication/wire"
)

// singleOwnerCluster is a quiet cluster of three nodes with an additional replication mode.
func singleOwnerCluster() *simulation {
	s := newSimulation(1, func(c *simSetup) {
		*c = simSetup{nodes: 3, replicas: 3, length: time.Second,
			faults: simnet.Faults{Delay: time.Millisecond, Jitter: 100 * time.Microsecond},
			modes:  []env.NewMode{singleowner.New}}
	})
	s.net.Run(5 * time.Second)
	return s
}

// Concurrent writes through all nodes leave siblings in a quorum bucket, but one value in the bucket
// of the added mode, whose first owner orders them.
func TestAddedModeOrdersConcurrentWrites(t *testing.T) {
	s := singleOwnerCluster()
	for _, c := range []struct {
		key    string
		values int
	}{{"solo/k", 1}, {"other/k", 3}} {
		acknowledged := 0
		for _, n := range s.nodes {
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte(c.key), Value: []byte(c.key + n.name)}
			s.request(n, op, simTimeout, func(response []byte) {
				if _, err := wire.DecodeAnswer(response); err != nil {
					t.Errorf("writing %s through %s: %v", c.key, n.id, err)
				}
				acknowledged++
			})
		}
		s.until(t, "all writes are acknowledged", func() bool { return acknowledged == len(s.nodes) })
		for _, n := range s.nodes {
			if a, err := s.get(n, c.key, ring.All); err != nil || len(a.Values) != c.values {
				t.Errorf("%s reads %q of %s, want %d values: %v", n.id, a.Values, c.key, c.values, err)
			}
		}
	}
	s.net.Run(s.net.Now() + time.Minute)
	if s.checker.idle(); s.failure != "" {
		t.Error(s.failure)
	}
}

// A write of the added mode is durable on the first owner alone, and reaches the other owners through
// the shared anti-entropy.
func TestAddedModeStoresOnTheFirstOwner(t *testing.T) {
	const key = "solo/k"
	s := singleOwnerCluster()
	owners, _ := s.owners(key)
	first, second, third := owners[0], owners[1], owners[2]
	if _, err := s.put(second, key, "v", ring.All, true); err != nil {
		t.Fatal(err)
	}
	if !first.has(key) || second.has(key) || third.has(key) {
		t.Errorf("the owners have the key: %t, %t, %t", first.has(key), second.has(key), third.has(key))
	}

	first.crash()
	_, err := s.get(second, key, ring.One)
	if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
		t.Errorf("a read while the first owner is down: %v", err)
	}
	if _, err := s.put(second, "other/k", "w", ring.Quorum, true); err != nil {
		t.Errorf("a quorum write while one owner is down: %v", err)
	}

	first.start()
	s.net.Run(s.net.Now() + time.Second)
	if a, err := s.get(third, key, ring.One); err != nil || len(a.Values) != 1 || string(a.Values[0]) != "v" {
		t.Errorf("after a crash of the first owner, the key has the values %q: %v", a.Values, err)
	}
	s.net.Run(s.net.Now() + 30*time.Second)
	if !second.has(key) || !third.has(key) {
		t.Error("anti-entropy has not copied the key to the other owners")
	}
}

// A first owner that has lost its disk fails reads until it has caught up, instead of reporting that
// the key does not exist.
func TestAddedModeDoesNotReadFromAnEmptyReplica(t *testing.T) {
	const key = "solo/k"
	s := singleOwnerCluster()
	owners, _ := s.owners(key)
	if _, err := s.put(owners[1], key, "v", ring.One, true); err != nil {
		t.Fatal(err)
	}
	s.net.Run(s.net.Now() + 30*time.Second)
	s.doCrash(owners[0], time.Second, true)
	reads := 0
	for end := s.net.Now() + 30*time.Second; s.net.Now() < end; s.net.Run(s.net.Now() + 5*time.Millisecond) {
		s.request(owners[1], &wire.Op{Kind: wire.KindRead, Key: []byte(key)}, simTimeout, func(response []byte) {
			body, err := wire.DecodeAnswer(response)
			if err != nil {
				return
			}
			reads++
			if a, err := wire.DecodeOpAnswer(body, true); err != nil || len(a.Values) != 1 {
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
	n := quietCluster(3, switches{}).nodes[0]
	m := env.Message{Kind: env.FirstModeKind, Cluster: simCluster, Epoch: 1, Key: []byte("k")}
	n.step(Event{Kind: EventMessage, From: "n2", Message: m.AppendTo(nil)})
	if got := n.core.Counts.Malformed; got != 1 {
		t.Errorf("%d messages are counted as malformed", got)
	}
}
