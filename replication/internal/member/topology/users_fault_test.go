package topology_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/access"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// uninformedMember returns a member that is cut off, and does not know that authentication is enabled.
func uninformedMember(t *testing.T, isEmpty bool) (*sim.Cluster, *sim.Node) {
	s := sim.ChangingCluster(t, 3, 3)
	n := s.Nodes[2]
	if _, err := changeUsers(s.Nodes[0], fixture.AddUser("root")); err != nil {
		t.Fatal(err)
	}
	n.Crash()
	if _, err := changeUsers(s.Nodes[0], fixture.EnableUsers); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Put(s.Nodes[0], "k", "secret", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	s.RunFor(env.AuthGrace)
	if isEmpty {
		n.Disk = s.NewDisk()
	}
	for _, peer := range []string{"n1", "n2"} {
		s.Net.Cut(peer, "n3")
		s.Net.Cut("n3", peer)
	}
	if n.Start(); guardOf(n).Enabled() {
		t.Fatal("the member knows that authentication is enabled")
	}
	return s, n
}

func TestUninformedMemberDoesNotCoordinateForAnonymousClients(t *testing.T) {
	testform.Slow(t)
	for _, isEmpty := range []bool{false, true} {
		s, n := uninformedMember(t, isEmpty)
		// The links come up, and the requests arrive, before any message from a peer.
		s.Net.Heal()
		for _, peer := range []ring.NodeID{"n1", "n2"} {
			n.Deliver(env.Event{Kind: env.EventLink, From: peer, Up: true})
		}
		ops := []*wire.Op{{Kind: wire.KindRead, Key: []byte("k"), Level: ring.All},
			{Kind: wire.KindRead, Key: []byte("k"), Level: ring.Quorum},
			{Kind: wire.KindPage, Part: ring.PartitionOf([]byte("k")), Limit: 10, Level: ring.Quorum},
			{Kind: wire.KindWrite, Key: []byte("new"), Value: []byte("v"), Level: ring.Quorum}}
		responses := 0
		for _, op := range ops {
			s.Send(n, op, time.Second, func(resp []byte) {
				if responses++; wire.Status(resp[0]) == wire.StatusOK || wire.Status(resp[0]) == wire.StatusBadRequest {
					t.Errorf("empty disk: %v; an anonymous %v request returned %q", isEmpty, op.Kind, resp)
				}
			})
		}
		s.HealNetwork()
		s.RunFor(500 * time.Millisecond)
		if err := login(n, "root"); !errors.Is(err, access.ErrStale) || s.Nodes[0].Has("new") {
			t.Errorf("in quarantine: %v; a peer has stored the write: %v", err, s.Nodes[0].Has("new"))
		}
		expectLogin(t, s, time.Second, "root", nil)
		if _, err := s.Get(n, "k", ring.Quorum); err != nil || responses != len(ops) {
			t.Errorf("after the quarantine: %v, %d responses", err, responses)
		}
	}
}

func TestAnonymousChangeOfUsersIsNotAppliedAfterReconnecting(t *testing.T) {
	testform.Slow(t)
	for _, isEmpty := range []bool{false, true} {
		s, n := uninformedMember(t, isEmpty)
		s.Net.After(100*time.Millisecond, s.HealNetwork)
		_, err := changeUsers(n, access.Change{Do: access.Disable})
		if _, isRefused := errors.AsType[*access.ChangeError](err); !isRefused || !guardOf(s.Nodes[0]).Enabled() {
			t.Errorf("empty disk: %v; disabling authentication: %v", isEmpty, err)
		}
	}
}

func TestEnablingAuthenticationDoesNotInterruptRequests(t *testing.T) {
	s, succeeded := sim.ChangingCluster(t, 3, 3), 0
	for i := range 60 {
		s.Net.After(time.Duration(i)*time.Millisecond, func() {
			op := &wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, i), Value: []byte("v"), Level: ring.All}
			s.Send(s.Nodes[i%3], op, time.Second, func(resp []byte) {
				if wire.Status(resp[0]) == wire.StatusOK {
					succeeded++
				}
			})
		})
	}
	for _, change := range []access.Change{fixture.AddUser("root"), fixture.EnableUsers} {
		if _, err := changeUsers(s.Nodes[0], change); err != nil {
			t.Fatal(err)
		}
	}
	expectLogin(t, s, 0, "root", nil)
	if s.RunFor(time.Second); succeeded != 60 {
		t.Errorf("%d of 60 writes succeeded", succeeded)
	}
}

// writeDuring sends writes at ALL through every node while change runs, and checks that all succeed.
func writeDuring(t *testing.T, s *sim.Cluster, change access.Change) {
	t.Helper()
	const writes = 300
	succeeded := 0
	for i := range writes {
		s.Net.After(time.Duration(i)*100*time.Microsecond, func() {
			op := &wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, i), Value: []byte("v"), Level: ring.All}
			s.Send(s.Nodes[i%3], op, time.Second, func(resp []byte) {
				if wire.Status(resp[0]) == wire.StatusOK {
					succeeded++
				}
			})
		})
	}
	if _, err := changeUsers(s.Nodes[0], change); err != nil {
		t.Fatal(err)
	}
	if s.RunFor(2 * time.Second); succeeded != writes {
		t.Errorf("%v: %d of %d writes succeeded", change, succeeded, writes)
	}
}

func TestWrongClockDoesNotStallTheClusterWhenAuthenticationChanges(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 3, 3)
	s.Nodes[0].Clock = time.Minute
	if _, err := changeUsers(s.Nodes[0], fixture.AddUser("root")); err != nil {
		t.Fatal(err)
	}
	for _, change := range []access.Change{fixture.EnableUsers, {Do: access.Disable}} {
		s.RunFor(2 * env.AuthGrace)
		writeDuring(t, s, change)
	}
}

func TestQuarantinedMemberDoesNotLeadLinearizableKeys(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	n, peer := s.Nodes[2], s.Nodes[0]
	if _, err := changeUsers(peer, fixture.AddUser("root")); err != nil {
		t.Fatal(err)
	}
	for _, other := range []string{"n1", "n2"} {
		s.Net.Cut(other, "n3")
		s.Net.Cut("n3", other)
	}
	if _, err := changeUsers(peer, fixture.EnableUsers); err != nil {
		t.Fatal(err)
	}
	s.RunFor(env.AuthGrace)
	s.Send(n, &wire.Op{Kind: wire.KindRead, Key: []byte("k"), Level: ring.One}, time.Minute, func([]byte) {})
	s.RunFor(time.Second)
	s.HealNetwork()
	s.RunFor(10 * time.Second)
	for i := range 12 {
		if _, err := s.Change(peer, fmt.Sprint("atomic/", i), wire.Change{Do: wire.DoAdd, By: 1}); err != nil {
			t.Errorf("key %d: %v", i, err)
		}
	}
	if !n.Core.Env.IsQuarantined() {
		t.Error("the member is not in quarantine")
	}
}
