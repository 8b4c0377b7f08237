package core_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func putLease(t *testing.T, s *sim.Cluster, key string, ttl time.Duration) {
	t.Helper()
	_, err := s.Call(s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("v"),
		TTL: uint64(ttl.Milliseconds()), Level: ring.Quorum, Durability: lsm.Sync})
	if err != nil {
		t.Fatal(err)
	}
}

// restartWithClocks restarts all nodes with a clock error, and with the real delay of purges.
func restartWithClocks(s *sim.Cluster, ahead time.Duration) {
	for _, n := range s.Nodes {
		n.Crash()
		n.Clock = ahead
		n.Start()
		n.Core.Env.Config.ClockGrace = env.ClockGrace
	}
}

// The watcher sends each request to a random node, and keeps only its cursor between them.
func TestWatcherHearsOfExpiry(t *testing.T) {
	testform.Slow(t)
	for _, bucket := range []string{"b", "lww", "atomic"} {
		t.Run(bucket, func(t *testing.T) {
			s, w := watchedCluster(t, bucket)
			wantExpiry := func(lease string, in time.Duration) {
				t.Helper()
				s.RunFor(in - time.Second)
				before := w.Keys()
				s.RunFor(5 * time.Second)
				if before != 41 || w.Keys() != 40 || w.Resets != 0 || s.Failure != "" {
					t.Fatalf("%s: %d keys and then %d, %d resets: %s", lease, before, w.Keys(), w.Resets, s.Failure)
				}
			}
			putLease(t, s, bucket+"/lease", 20*time.Second)
			s.RunFor(500 * time.Millisecond)
			restartWithClocks(s, 0)
			wantExpiry("before a start", 20*time.Second)
			putLease(t, s, bucket+"/lease", 2*time.Minute)
			wantExpiry("after a start", 2*time.Minute)
			s.Nodes[1].Clock = -900 * time.Millisecond
			putLease(t, s, bucket+"/lease", 5*time.Second)
			s.RunFor(time.Second)
			s.Nodes[0].Crash()
			wantExpiry("with a member down", 4*time.Second)
		})
	}
}

// An event would make the watcher read the keys, and that read would delete them.
func TestWatcherHearsOfNoExpiryByWrongClocks(t *testing.T) {
	testform.Slow(t)
	setClocks := func(s *sim.Cluster, ahead time.Duration) {
		for _, n := range s.Nodes {
			n.Clock = ahead
		}
	}
	for name, fault := range map[string]func(*sim.Cluster, time.Duration){
		"jump": setClocks, "start": restartWithClocks} {
		t.Run(name, func(t *testing.T) {
			s, w := watchedCluster(t, "atomic")
			s.RunFor(30 * time.Second)
			putLease(t, s, "atomic/short", 80*time.Second)
			putLease(t, s, "atomic/long", time.Hour+20*time.Second)
			s.RunFor(2 * time.Second)
			fault(s, time.Hour)
			s.RunFor(45 * time.Second)
			setClocks(s, 0)
			s.RunFor(15 * time.Second)
			wantCopy(t, s, w, 42)
			s.RunFor(30 * time.Second)
			wantCopy(t, s, w, 41)
		})
	}
}

func TestWatcherHearsOfAChangeOfExpiry(t *testing.T) {
	s, w := watchedCluster(t, "b")
	key := []byte("b/7")
	owners, _ := s.Owners(string(key))
	read, err := s.Get(owners[0], string(key), ring.All)
	if err != nil {
		t.Fatal(err)
	}
	_, err = s.Call(owners[0], &wire.Op{Kind: wire.KindWrite, Key: key, OnlyExpiry: true, HasContext: true,
		Context: read.Context, TTL: 20_000, Durability: lsm.Sync})
	if err != nil {
		t.Fatal(err)
	}
	wantCopy(t, s, w, 40)
	s.RunFor(25 * time.Second)
	if w.Keys() != 39 || w.Resets != 0 || s.Failure != "" {
		t.Errorf("%d keys, %d resets: %s", w.Keys(), w.Resets, s.Failure)
	}
}
