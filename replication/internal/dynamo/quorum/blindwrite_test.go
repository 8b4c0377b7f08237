package quorum_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// replaceAll deletes half of the keys and overwrites the rest through at, without a context. It
// returns how many keys have a different result at other after the cluster has converged.
func replaceAll(t *testing.T, s *sim.Cluster, at, other *sim.Node, keys int) (wrong int) {
	t.Helper()
	for i := keys - 1; i >= 0; i-- { // the reverse of the order of hinted handoff
		op := wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "k", i), Tombstone: i%2 == 0}
		if !op.Tombstone {
			op.Value = []byte("new")
		}
		if _, err := s.Call(at, &op); err != nil {
			t.Errorf("k%d: %v", i, err)
		}
	}
	s.Heal()
	s.RunFor(time.Minute)
	for i := range keys {
		v, err := s.Get(other, fmt.Sprint("k", i), ring.All)
		if err != nil || len(v.Values) != i%2 || i%2 == 1 && string(v.Values[0]) != "new" {
			wrong++
		}
	}
	return wrong
}

// separate cuts the connections between two nodes.
func separate(s *sim.Cluster, a, b *sim.Node) {
	s.Net.Cut(a.Name, b.Name)
	s.Net.Cut(b.Name, a.Name)
	a.LinkBreaks(b)
	b.LinkBreaks(a)
}

func areConnected(s *sim.Cluster, n *sim.Node, to ring.NodeID) {
	for !n.Core.Env.Ready || !n.Core.Env.Reachable(to) {
		s.RunFor(time.Millisecond)
	}
}

// A write without a context must also supersede values that its coordinator lacks. Otherwise they
// remain as siblings, and an acknowledged delete leaves the value in place.
func TestBlindWritesSupersedeValuesOfOtherReplicas(t *testing.T) {
	testform.Slow(t)
	const keys = 100
	for name, scenario := range map[string]func(s *sim.Cluster, a, b *sim.Node){
		"restarted": func(s *sim.Cluster, a, b *sim.Node) {
			a.Crash()
			s.RunFor(15 * time.Second)
			s.PutAll(t, b, keys, ring.Quorum)
			a.Start()
		},
		"lost its disk": func(s *sim.Cluster, a, b *sim.Node) {
			s.PutAll(t, b, keys, ring.All)
			a.Crash()
			a.Disk = s.NewDisk()
			s.RunFor(2 * time.Second)
			a.Start()
		},
		"was cut off": func(s *sim.Cluster, a, b *sim.Node) {
			for _, n := range s.Nodes[1:] {
				separate(s, a, n)
			}
			s.RunFor(15 * time.Second)
			s.PutAll(t, b, keys, ring.Quorum)
			s.HealNetwork()
		},
		"was cut off from those who then restarted": func(s *sim.Cluster, a, b *sim.Node) {
			for _, n := range s.Nodes[1:] {
				separate(s, a, n)
			}
			s.RunFor(15 * time.Second)
			s.PutAll(t, b, keys, ring.Quorum)
			for _, n := range s.Nodes[1:] {
				n.Crash()
				n.Start()
			}
			a.Stalled = 300 * time.Millisecond // delays hinted handoff
			s.HealNetwork()
			s.RunFor(3 * time.Second)
		},
		"restarted, one of three is down": func(s *sim.Cluster, a, b *sim.Node) {
			s.Nodes[2].Crash()
			a.Crash()
			s.RunFor(15 * time.Second)
			s.PutAll(t, b, keys, ring.One)
			a.Start()
		},
		"restarted, one of three is silent": func(s *sim.Cluster, a, b *sim.Node) {
			a.Crash()
			s.RunFor(15 * time.Second)
			s.PutAll(t, b, keys, ring.Quorum)
			a.Start()
			areConnected(s, a, s.Nodes[2].ID)
			s.Nodes[2].Paused = true
		},
		"all restarted": func(s *sim.Cluster, a, b *sim.Node) {
			a.Crash()
			s.RunFor(15 * time.Second)
			s.PutAll(t, b, keys, ring.Quorum)
			for _, n := range s.Nodes[1:] {
				n.Crash()
			}
			for _, n := range s.Nodes {
				n.Start()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := sim.QuietCluster(t, 3, env.Switches{})
			a, b := s.Nodes[0], s.Nodes[1]
			scenario(s, a, b)
			areConnected(s, a, b.ID)
			if wrong := replaceAll(t, s, a, b, keys); wrong > 0 {
				t.Errorf("%d of %d writes did not supersede the values of other replicas", wrong, keys)
			}
		})
	}
}

// An owner's writes reach only the third replica, because its link to the coordinator of the later
// writes is closed or silently broken.
func TestWriteWithoutContextAroundBrokenLink(t *testing.T) {
	testform.Slow(t)
	const keys = 100
	for name, breaks := range map[string]func(s *sim.Cluster, a, b *sim.Node){
		"closed": func(s *sim.Cluster, a, b *sim.Node) {
			separate(s, a, b)
			s.RunFor(15 * time.Second)
		},
		"silent": func(s *sim.Cluster, a, b *sim.Node) {
			s.Net.Cut(b.Name, a.Name)
			if _, err := s.Put(a, "other", "v", ring.Quorum, false); err != nil {
				t.Fatal(err)
			}
			s.RunFor(2 * env.SilentAfter)
		},
	} {
		s := sim.QuietCluster(t, 3, env.Switches{})
		a, b := s.Nodes[0], s.Nodes[1]
		breaks(s, a, b)
		s.PutAll(t, b, keys, ring.Quorum)
		if wrong := replaceAll(t, s, a, b, keys); wrong > 0 {
			t.Errorf("%s: %d of %d writes did not supersede the values of other replicas", name, wrong, keys)
		}
	}
}

// With all owners down, a fallback replica supersedes the values that other fallback replicas
// store.
func TestFallbackSupersedesValuesOfOtherFallbacks(t *testing.T) {
	const keys = 40
	s := sim.QuietCluster(t, 9, env.Switches{})
	s.MakeSloppy(t)
	owners, others := s.Owners("k0")
	for _, n := range owners {
		n.Crash()
	}
	s.RunFor(20 * time.Second)
	key := func(i int) []byte { return fmt.Appendf(nil, "{k0}%d", i) }
	for i := range keys {
		if _, err := s.Put(others[i%3], string(key(i)), "v", ring.One, false); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Call(others[5], &wire.Op{Kind: wire.KindWrite, Key: key(i), Tombstone: true}); err != nil {
			t.Fatal(err)
		}
	}
	s.Heal()
	s.RunFor(time.Minute)
	for i := range keys {
		if v, err := s.Get(owners[0], string(key(i)), ring.All); err != nil || len(v.Values) > 0 {
			t.Errorf("%s was deleted: %q, %v", key(i), v.Values, err)
		}
	}
}

// lagBehind writes a value that the coordinator of the next write does not have yet.
func lagBehind(t *testing.T, s *sim.Cluster, key string) (lagging *sim.Node) {
	t.Helper()
	owners, _ := s.Owners(key)
	owners[2].Stalled = 50 * time.Millisecond
	if _, err := s.Put(owners[0], key, "old", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	owners[2].Stalled = 0
	if owners[2].Has(key) {
		t.Fatal("the replica does not lag")
	}
	return owners[2]
}

func TestWriteReplacesValueThatItsCoordinatorLacks(t *testing.T) {
	testform.Slow(t)
	for _, isLWW := range []bool{false, true} {
		for _, clock := range []time.Duration{0, -time.Minute} {
			for _, level := range []ring.Level{ring.One, ring.Quorum, ring.All} {
				s := sim.QuietCluster(t, 5, env.Switches{})
				s.Setup.LWW = isLWW
				n := lagBehind(t, s, "k")
				n.Clock = clock
				if _, err := s.Put(n, "k", "new", level, false); err != nil {
					t.Fatal(err)
				}
				if rounds := n.Core.Counts.Looked; (rounds == 0) != (isLWW && clock == 0) {
					t.Errorf("lww %v, clock %v, %v: %d second rounds", isLWW, clock, level, rounds)
				}
				s.RunFor(time.Second)
				s.WantValue(t, n, "k", "new")
			}
		}
	}
}

func TestUncontendedWriteTakesOneRoundTrip(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	const oneWay = 40 * time.Millisecond
	s.Net.Faults.Delay = oneWay
	for i := range 30 {
		began := s.Net.Now()
		if _, err := s.Put(s.Nodes[i%3], "k", fmt.Sprint(i), ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
		if took := s.Net.Now() - began; took > 3*oneWay {
			t.Fatalf("write %d took %v", i, took)
		}
	}
}

// If a replica reports no comparison, the coordinator reads its object.
func TestWriteReplacesValueOfReplicaThatReportsNoComparison(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := lagBehind(t, s, "k")
	for _, other := range s.Nodes {
		other.BeforeWork = func(w *replica.Work) time.Duration {
			w.Blind = w.Blind && w.Kind == replica.WorkUpdate
			return 0
		}
	}
	if err := s.Delete(n, "k"); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	s.WantValue(t, n, "k", "")
}

// A replica gets an lww write twice, and has discarded it the first time. It then found nothing, so the later
// timestamp on the other replica passed for a concurrent write.
func TestReplicaThatHasDiscardedAWriteIsNoWitness(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	s.Setup.LWW = true
	n := lagBehind(t, s, "k")
	n.Clock = -time.Minute
	owners, _ := s.Owners("k")
	owners[0].Stalled, owners[1].Stalled = 10*time.Millisecond, 20*time.Millisecond
	var response []byte
	s.Send(n, &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("new")}, sim.Timeout,
		func(r []byte) { response = r })
	s.RunFor(5 * time.Millisecond)
	w := &replica.Work{Kind: replica.WorkMerge, Part: ring.PartitionOf([]byte("k")), Key: []byte("k"),
		Object: storedObject(n, "k")}
	w.Epoch = owners[0].Core.Env.Place.EpochOf(w.Part)
	if owners[0].Replica.Do(w); w.Result.Err != nil {
		t.Fatal(w.Result.Err)
	}
	s.RunFor(time.Second)
	if _, err := wire.DecodeResponse(response); err != nil {
		t.Fatal(err)
	}
	s.WantValue(t, n, "k", "new")
}

func TestConcurrentWritesDoNotEraseEachOther(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	for i := range 50 {
		key, acknowledged := fmt.Sprint("k", i), 0
		for _, n := range s.Nodes {
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte(n.ID)}
			s.Send(n, op, sim.Timeout, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err == nil {
					acknowledged++
				}
			})
		}
		s.RunFor(100 * time.Millisecond)
		if v, err := s.Get(s.Nodes[0], key, ring.All); err != nil || len(v.Values) == 0 || acknowledged != 3 {
			t.Fatalf("%s after %d acknowledgments: %q, %v", key, acknowledged, v.Values, err)
		}
	}
}

// The client of the first write has no deadline, and gives up while its coordinator is delayed.
func TestDelayedWriteDoesNotReplaceLaterOne(t *testing.T) {
	testform.Slow(t)
	for name, delay := range map[string]func(s *sim.Cluster, n *sim.Node){
		"before the local write": func(s *sim.Cluster, n *sim.Node) {
			n.Slow = time.Second
			s.RunFor(10 * time.Millisecond)
			n.Slow = 0
		},
		"before the replicas have it": func(s *sim.Cluster, n *sim.Node) {
			s.Net.Faults.Delay = time.Second
			s.RunFor(10 * time.Millisecond)
			s.Net.Faults.Delay = time.Millisecond
			s.PauseFor(n, time.Second)
		},
	} {
		for _, isLWW := range []bool{false, true} {
			s := sim.QuietCluster(t, 3, env.Switches{})
			s.Setup.LWW = isLWW
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("abandoned")}
			s.Send(s.Nodes[0], op, time.Minute, func([]byte) {})
			delay(s, s.Nodes[0])
			s.RunFor(500 * time.Millisecond)
			if _, err := s.Put(s.Nodes[1], "k", "later", ring.Quorum, false); err != nil {
				t.Fatal(err)
			}
			s.RunFor(5 * time.Second)
			v, err := s.Get(s.Nodes[1], "k", ring.All)
			if err != nil || len(v.Values) == 0 || string(v.Values[0]) != "later" {
				t.Errorf("%s, lww %v: %q, %v", name, isLWW, v.Values, err)
			}
		}
	}
}

// A front end repeats an overloaded write until its timeout, but an unavailable one only for a second.
func TestOvertakenWriteIsUnavailableOnlyIfItsDiskHasHung(t *testing.T) {
	testform.Slow(t)
	for delay, hasOnlyQueued := range map[time.Duration]bool{time.Second: true, 5 * time.Second: false} {
		s := sim.QuietCluster(t, 3, env.Switches{})
		var result error
		op := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("overtaken")}
		s.Send(s.Nodes[0], op, time.Minute, func(b []byte) { _, result = wire.DecodeResponse(b) })
		s.Nodes[0].Slow = delay
		s.RunFor(10 * time.Millisecond)
		s.Nodes[0].Slow = 0
		s.RunFor(500 * time.Millisecond)
		if _, err := s.Put(s.Nodes[1], "k", "later", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
		s.RunFor(20 * time.Second)
		_, isUnavailable := errors.AsType[*wire.UnavailableError](result)
		if errors.Is(result, wire.ErrOverloaded) != hasOnlyQueued || isUnavailable == hasOnlyQueued {
			t.Errorf("after a delay of %v: %v", delay, result)
		}
	}
}
