package quorum_test

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A listing reads the keys with the hash tag {t}, or all keys.
type listing func(s *sim.Cluster, n *sim.Node) (map[string]string, error)

// listTag returns a listing of one partition, in pages of seven keys.
func listTag(first wire.Op) listing {
	return func(s *sim.Cluster, n *sim.Node) (map[string]string, error) {
		op := first
		op.Kind, op.Part, op.Limit = wire.KindPage, ring.PartitionOf([]byte("{t}")), 7
		pairs := map[string]string{}
		for {
			body, err := s.CallRaw(n, &op)
			if err != nil {
				return nil, err
			}
			for p := wire.ReadClusterPage(body, false); p.Next(); {
				pairs[string(p.Key)] = string(p.Values[0])
			}
			if _, hasMore, err := wire.AdvancePage(&op, body); !hasMore {
				return pairs, err
			}
		}
	}
}

func listAll(s *sim.Cluster, n *sim.Node) (map[string]string, error) {
	pairs, _, err := listSpans(s, n, ring.Quorum)
	return pairs, err
}

var listings = map[string]listing{"forward": listTag(wire.Op{}), "span": listAll,
	"reverse": listTag(wire.Op{Reverse: true})}

// withoutBackgroundRepair leaves all differences to read repair.
var withoutBackgroundRepair = env.Switches{Hints: true, Trees: true}

// writeWithout stores or, for an empty value, deletes keys at ONE while some nodes are down.
func writeWithout(t *testing.T, s *sim.Cluster, at *sim.Node, pairs map[string]string, down ...*sim.Node) {
	t.Helper()
	for _, n := range down {
		n.Crash()
	}
	s.RunFor(20 * time.Second)
	for key, value := range pairs {
		_, err := s.Call(at, &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte(value),
			Tombstone: value == "", Level: ring.One, Strict: true, Durability: lsm.Sync})
		if err != nil {
			t.Fatal(err)
		}
	}
	s.RunFor(time.Second)
	for _, n := range down {
		n.Start()
	}
	s.RunFor(5 * time.Second)
}

func numbered(format string, count int, value string) map[string]string {
	pairs := map[string]string{}
	for i := range count {
		pairs[fmt.Sprintf(format, i)] = value
	}
	return pairs
}

func wantListed(t *testing.T, s *sim.Cluster, n *sim.Node, list listing, want map[string]string) {
	t.Helper()
	if got, err := list(s, n); err != nil || !maps.Equal(got, want) {
		t.Fatalf("%s lists %d keys instead of %d, or other values: %v", n.ID, len(got), len(want), err)
	}
}

// Only one owner has some puts and deletes, as after an unknown outcome. Once a listing has
// returned them, they must outlast that owner.
func TestListedKeysDoNotDisappear(t *testing.T) {
	testform.Slow(t)
	for name, list := range listings {
		for through := range 2 { // the owner that is ahead, or a stale one
			t.Run(fmt.Sprint(name, through), func(t *testing.T) {
				s := sim.QuietCluster(t, 3, withoutBackgroundRepair)
				a, b, c := s.Nodes[0], s.Nodes[1], s.Nodes[2]
				writeWithout(t, s, a, numbered("{t}old%d", 10, "v"))
				want := numbered("{t}new%d", 20, "v")
				changes := numbered("{t}old%d", 10, "")
				maps.Copy(changes, want)
				writeWithout(t, s, a, changes, b, c)

				c.Crash()
				wantListed(t, s, s.Nodes[through], list, want)
				a.Crash()
				c.Start()
				s.RunFor(5 * time.Second)
				wantListed(t, s, c, list, want)
			})
		}
	}
}

// The stale owner cannot be repaired, but the third has the keys.
func TestOneFaultyStaleReplicaDelaysNoListing(t *testing.T) {
	testform.Slow(t)
	for fault, harm := range map[string]func(*sim.Node){
		"full": func(n *sim.Node) { n.Disk.Full = true },
		"slow": func(n *sim.Node) { n.Stalled = 3 * time.Second },
	} {
		for name, list := range listings {
			t.Run(fault+" "+name, func(t *testing.T) {
				s := sim.QuietCluster(t, 3, withoutBackgroundRepair)
				want := numbered("{t}%d", 20, "v")
				writeWithout(t, s, s.Nodes[0], want, s.Nodes[1])
				harm(s.Nodes[1])
				for _, n := range s.Nodes {
					began := s.Net.Now()
					wantListed(t, s, n, list, want)
					if took := s.Net.Now() - began; took > 200*time.Millisecond && n != s.Nodes[1] {
						t.Errorf("the listing through %s takes %v", n.ID, took)
					}
				}
			})
		}
	}
}

// The disks have filled up one after another, so each has another value of the keys. A listing is
// the way to free space, and returns the values that a quorum has reached.
func TestFullClusterCanBeListed(t *testing.T) {
	testform.Slow(t)
	for name, list := range listings {
		t.Run(name, func(t *testing.T) {
			s := sim.QuietCluster(t, 3, withoutBackgroundRepair)
			a, b, c := s.Nodes[0], s.Nodes[1], s.Nodes[2]
			writeWithout(t, s, a, numbered("{t}%d", 10, "on three"))
			writeWithout(t, s, a, numbered("{t}%d", 10, "on two"), c)
			writeWithout(t, s, a, numbered("{t}%d", 12, "on one"), b, c)
			for _, n := range s.Nodes {
				n.Disk.Full = true
			}
			for _, n := range s.Nodes {
				wantListed(t, s, n, list, numbered("{t}%d", 10, "on two"))
			}
		})
	}
}

func TestListingRepairsInBatches(t *testing.T) {
	s := sim.QuietCluster(t, 3, withoutBackgroundRepair)
	a, b, c := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	want := numbered("k%d", 300, "v")
	maps.Copy(want, numbered("{t}%d", 300, strings.Repeat("v", 100)))
	writeWithout(t, s, a, want, b, c)
	c.Crash()

	began := s.Net.Now()
	wantListed(t, s, a, listAll, want)
	took, sent := s.Net.Now()-began, a.Core.Counts.RepairsSent
	if took > 200*time.Millisecond || sent == 0 || sent > 301 {
		t.Errorf("%d repairs in %v", sent, took)
	}
	if wantListed(t, s, a, listAll, want); a.Core.Counts.RepairsSent != sent {
		t.Error("a listing repairs equal replicas")
	}
}

// The owner that stays and the one that leaves agree, but they are no quorum of the new owners.
func TestListingDuringAMoveRepairsTheNewOwner(t *testing.T) {
	testform.Slow(t)
	for name, list := range listings {
		t.Run(name, func(t *testing.T) {
			m := sim.NewScriptedCluster(t, 4, withoutBackgroundRepair)
			s, part := m.Cluster, ring.PartitionOf([]byte("{t}"))
			owners, others := s.Owners("{t}")
			stays, down, leaves, joins := owners[0], owners[1], owners[2], others[0]
			writeWithout(t, s, stays, map[string]string{"{t}early": "v"})
			m.Change(t, func(p ring.Partition, o *ring.Ownership) {
				if p == part {
					o.To = []ring.NodeID{stays.ID, down.ID, joins.ID}
					o.Phase = ring.Copying
				}
			})
			s.RunFor(5 * time.Second)

			// This write has reached two owners after the stream to the new one.
			want := map[string]string{"{t}early": "v", "{t}late": "v"}
			o := stays.Disk.Live.Object(part, []byte("{t}early"))
			late := simdisk.Pair{Key: replica.DataKey(part, []byte("{t}late")), Value: o.AppendTo(nil)}
			stays.Disk.Live.Apply(late)
			leaves.Disk.Live.Apply(late)
			down.Crash()
			wantListed(t, s, stays, list, want)
			for key := range want {
				if len(joins.Disk.Durable.Object(part, []byte(key)).Siblings) == 0 {
					t.Errorf("the new owner lacks %s", key)
				}
			}
		})
	}
}

var replicaFaults = map[string]func(*sim.Node){
	"full":    func(n *sim.Node) { n.Disk.Full = true },
	"slow":    func(n *sim.Node) { n.Degrade(sim.Slowness{Reads: time.Minute, Syncs: time.Minute}) },
	"hung":    func(n *sim.Node) { n.Hang() },
	"stopped": func(n *sim.Node) { n.Paused = true },
}

// The faulty owner is the stale one, or one of the two that have the keys.
func TestOneFaultyReplicaFailsNoListing(t *testing.T) {
	testform.Slow(t)
	for fault, harm := range replicaFaults {
		for name, list := range listings {
			for variant := range 4 {
				t.Run(fmt.Sprint(fault, " ", name, variant), func(t *testing.T) {
					s := sim.QuietCluster(t, 3, withoutBackgroundRepair)
					want := numbered("{t}%d", 20, "v")
					writeWithout(t, s, s.Nodes[0], want, s.Nodes[1])
					faulty := variant % 2
					harm(s.Nodes[faulty])
					wantListed(t, s, s.Nodes[(faulty+1+variant/2)%3], list, want)
				})
			}
		}
	}
}

// No repair is possible, but four of the five owners show the state that a quorum has.
func TestFullClusterCanBeListedBesideAFaultyReplica(t *testing.T) {
	testform.Slow(t)
	for fault, harm := range replicaFaults {
		for name, list := range listings {
			t.Run(fault+" "+name, func(t *testing.T) {
				s := sim.ChangingCluster(t, 5, 5)
				if _, err := s.Put(s.Nodes[0], "{t}", "on five", ring.All, true); err != nil {
					t.Fatal(err)
				}
				for _, n := range s.Nodes[1:] {
					n.Disk.Full = true
				}
				mustCall(t, s, s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("{t}"),
					Value: []byte("on one"), Level: ring.One})
				s.RunFor(10 * time.Millisecond)
				harm(s.Nodes[4])
				wantListed(t, s, s.Nodes[0], list, map[string]string{"{t}": "on five"})
			})
		}
	}
}
