package replication

import (
	"errors"
	"fmt"
	"math"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/simnet"
	"kvd/replication/wire"
)

// decideInTurn has two nodes take keys over from each other, so that each thinks the other decides.
func decideInTurn(t *testing.T, s *simulation, a, b *simNode, keys []string) {
	t.Helper()
	get := func(n *simNode) {
		for _, key := range keys {
			for began := s.net.Now(); ; {
				if _, err := s.get(n, key, 0); err == nil {
					break
				} else if s.net.Now()-began > time.Minute {
					t.Fatalf("%s at %s: %v", key, n.id, err)
				}
			}
		}
	}
	for range 2 {
		get(a)
		a.paused = true
		get(b)
		a.resume()
		a, b = b, a
	}
	get(a)
	s.net.Run(s.net.Now() + 5*time.Second)
}

// replaceDisk has a node start again with an empty disk.
func (s *simulation) replaceDisk(n *simNode) {
	n.crash()
	n.disk = s.newDisk()
	n.start()
}

// Two owners that had decided in turn each sent requests to the other when a change of the owners,
// or a new disk, had ended the last round. They went round until their deadline.
func TestSomebodyDecides(t *testing.T) {
	oneGoroutine(t)
	for why, end := range map[string]func(s *simulation, c *simNode) error{
		"a new disk": func(s *simulation, c *simNode) error { s.replaceDisk(c); return nil },
		"a move": func(s *simulation, c *simNode) error {
			return s.changeMembers(c, ring.Change{Do: ring.Drain, Node: c.id})
		},
	} {
		s := atomicCluster(4, 3)
		key := "atomic/k"
		owners, others := s.owners(key)
		decideInTurn(t, s, owners[0], owners[1], []string{key})
		if err := end(s, owners[2]); err != nil {
			t.Fatal(err)
		}
		s.net.Run(s.net.Now() + 20*time.Second)
		for _, n := range []*simNode{others[0], owners[0], owners[1]} {
			began := s.net.Now()
			if _, err := s.get(n, key, 0); err != nil || s.net.Now()-began > time.Second {
				t.Errorf("after %s, at %s: %v after %v", why, n.id, err, s.net.Now()-began)
			}
		}
	}
}

// The first owner had a new disk, which was full. Each of the others was told by it that another one
// decides.
func TestFirstOwnerThatCannotVote(t *testing.T) {
	oneGoroutine(t)
	s := atomicCluster(3, 3)
	owners, _ := s.owners("atomic/k")
	first := owners[0]
	first.crash()
	first.disk = s.newDisk()
	first.start()
	first.disk.full = true
	s.net.Run(s.net.Now() + 20*time.Second)
	for _, n := range []*simNode{owners[1], owners[2], first} { // who decides is known after the first
		if _, err := s.change(n, "atomic/k", wire.Change{Do: wire.DoAdd, By: 1}); err != nil {
			t.Errorf("at %s: %v", n.id, err)
		}
	}
}

// What is no context was taken for one that has seen no value: a key without one was written.
func TestGarbageIsNoContext(t *testing.T) {
	oneGoroutine(t)
	alone, _ := aloneClient(t)
	garbage := WriteOptions{Context: []byte("-1")}
	if _, err := alone.Put(t.Context(), []byte("atomic/k"), nil, garbage); !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("a node by itself: %v", err)
	}
	s := atomicCluster(3, 3)
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte("atomic/k"), HasContext: true, Context: garbage.Context}
	err := errors.New("no answer")
	s.request(s.nodes[0], op, time.Second, func(answer []byte) { _, err = wire.DecodeAnswer(answer) })
	s.net.Run(s.net.Now() + 2*time.Second)
	if !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("a cluster: %v", err)
	}
}

// Requests that nobody waited for any more were kept with their values until a majority was back.
func TestMinorityForgetsRequests(t *testing.T) {
	oneGoroutine(t)
	s := atomicCluster(3, 3)
	n := s.nodes[0]
	if _, err := s.change(n, "atomic/k", wire.Change{Value: []byte("v")}); err != nil {
		t.Fatal(err)
	}
	s.nodes[1].crash()
	s.nodes[2].crash()
	s.net.Run(s.net.Now() + 20*time.Second)
	for range 50 {
		op := &wire.Op{Kind: wire.KindChange, Key: []byte("atomic/k"), Make: wire.Change{Value: []byte("w")}}
		s.request(n, op, 100*time.Millisecond, func([]byte) {})
		s.net.Run(s.net.Now() + 10*time.Millisecond)
	}
	s.net.Run(s.net.Now() + time.Minute)
	kept := 0
	for l := range linear.Leads(n.core.linear) {
		kept += len(l.Unsent())
	}
	if kept > 0 {
		t.Errorf("%d requests are kept a minute after the last was answered", kept)
	}
}

// One read alone waited until gossip said that the node was down that was to answer it.
func TestReadPassesOverWhoHangs(t *testing.T) {
	oneGoroutine(t)
	s := atomicCluster(3, 3)
	owners, _ := s.owners("atomic/k")
	if _, err := s.get(owners[0], "atomic/k", 0); err != nil {
		t.Fatal(err)
	}
	owners[0].paused = true
	began := s.net.Now()
	if _, err := s.get(owners[1], "atomic/k", 0); err != nil || s.net.Now()-began > 2*time.Second {
		t.Errorf("%v after %v", err, s.net.Now()-began)
	}
}

// Records that trees brought were not acknowledged, so the next ones were held back.
func TestTreesBringRecordsInTime(t *testing.T) {
	oneGoroutine(t)
	s := newSimulation(1, func(c *simSetup) {
		*c = simSetup{nodes: 3, replicas: 3, founds: true, moves: true, cas: true, length: time.Second,
			faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
		c.off.Hints = true
	})
	s.net.Run(5 * time.Second)
	away := s.nodes[2]
	away.crash()
	s.net.Run(s.net.Now() + 15*time.Second)
	key := func(i int) string { return fmt.Sprintf("atomic/{t}%d", i) }
	for i := range 100 {
		op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key(i)), Value: make([]byte, 10<<10)}
		if _, err := s.ask(s.nodes[0], op); err != nil {
			t.Fatal(err)
		}
	}
	away.start()
	s.net.Run(s.net.Now() + 30*time.Second)
	for i := range 100 {
		if !away.has(key(i)) {
			t.Fatalf("%s lacks %s after 30 s", away.id, key(i))
		}
	}
}

// An owner that had forgotten a deletion refused a later record from one that had not heard of that,
// again and again, and stayed without it until somebody asked for the key.
func TestTreesBringRecordsPastAForgetting(t *testing.T) {
	oneGoroutine(t)
	s := atomicCluster(3, 3)
	key, away := "atomic/k", s.nodes[2]
	away.crash()
	s.net.Run(s.net.Now() + 15*time.Second)
	if _, err := s.ask(s.nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte(key)}); err != nil {
		t.Fatal(err)
	}
	away.start()
	state, part := replica.Inspect(away.core.env.Replica), ring.PartitionOf([]byte(key))
	pledge := state.Promise(part)
	pledge.Gen++
	state.SetPromise(part, pledge)
	s.net.Run(s.net.Now() + 30*time.Second)
	if !away.has(key) {
		t.Errorf("%s lacks %s after 30 s", away.id, key)
	}
}

// A record that was proposed again keeps its version. So the trees took one that was never chosen for
// the newer one: it was sent to all who refused it, and its owner was never sent theirs.
func TestTreesBringWhatWasProposedAgain(t *testing.T) {
	oneGoroutine(t)
	s := atomicCluster(3, 3)
	key := []byte("atomic/k")
	part := ring.PartitionOf(key)
	take := func(n *simNode, rec cas.Record) {
		o := rec.Object()
		w := &Work{Kind: WorkTakeCopies, Part: part, Copies: new(replica.RecordTransfer), Stamp: math.MaxUint64,
			Entries: []replica.Entry{{Part: part, Key: key, Object: o.AppendTo(nil)}}}
		if n.core.env.Replica.Do(w); w.Result.Err != nil {
			t.Fatal(w.Result.Err)
		}
	}
	first := cas.EndOf(2)
	take(s.nodes[0], cas.Record{At: first, Version: first})
	for _, n := range s.nodes[1:] {
		take(n, cas.Record{At: cas.EndOf(5), Version: first - 1})
	}
	s.net.Run(s.net.Now() + 30*time.Second)
	for _, n := range s.nodes {
		if rec, err := replica.RecordOf(n.disk.live.object(part, key), key); err != nil || rec.At != cas.EndOf(5) {
			t.Errorf("%s has the record of %v, %v", n.id, rec.At, err)
		}
	}
}

// A change waited for its deadline when no disk had room, and its key could not be read meanwhile.
func TestFullDisksAreTold(t *testing.T) {
	oneGoroutine(t)
	for _, nodes := range []int{1, 3} {
		s := atomicCluster(nodes, nodes)
		n := s.nodes[0]
		if _, err := s.change(n, "atomic/k", wire.Change{Value: []byte("v")}); err != nil {
			t.Fatal(err)
		}
		for _, n := range s.nodes {
			n.disk.full = true
		}
		began := s.net.Now()
		_, err := s.change(n, "atomic/k", wire.Change{Value: []byte("w")})
		if !errors.Is(err, lsm.ErrDiskFull) || s.net.Now()-began > time.Second {
			t.Errorf("%d nodes: %v after %v", nodes, err, s.net.Now()-began)
		}
		for _, n := range s.nodes {
			if a, err := s.get(n, "atomic/k", 0); err != nil || string(a.Values[0]) != "v" {
				t.Errorf("%d nodes: %s reads %q, %v", nodes, n.id, a.Values, err)
			}
			n.disk.full = false
		}
	}
}

// A lock that is valid was deleted because the clock of the node that decides was ahead for a moment.
func TestWrongClockDeletesNoLock(t *testing.T) {
	oneGoroutine(t)
	s := atomicCluster(3, 3)
	s.net.Run(s.net.Now() + 30*time.Second)
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte("atomic/k"), Value: []byte("mine"), TTL: 600_000}
	if _, err := s.ask(s.nodes[0], op); err != nil {
		t.Fatal(err)
	}
	for _, n := range s.nodes {
		n.clock = time.Hour
		if a, err := s.get(n, "atomic/k", 0); err == nil && len(a.Values) == 0 {
			t.Errorf("%s takes it for expired", n.id)
		}
		n.clock = 0
		s.net.Run(s.net.Now() + 10*time.Second)
	}
	if a, err := s.get(s.nodes[0], "atomic/k", 0); err != nil || len(a.Values) != 1 {
		t.Errorf("after the clock was mended: %q, %v", a.Values, err)
	}
}

// Who gave partitions away kept the times at which their values end for ever.
func TestMovedKeysLeaveNoTimes(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	s := atomicCluster(3, 3)
	s.net.Run(s.net.Now() + 30*time.Second)
	for i := range 40 {
		op := &wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "atomic/", i), Value: []byte("7"), TTL: 120_000}
		if _, err := s.ask(s.nodes[i%3], op); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.join(s.spare("n4"), s.nodes[1]); err != nil {
		t.Fatal(err)
	}
	if _, err := s.settled(time.Minute); err != nil {
		t.Fatal(err)
	}
	s.net.Run(s.net.Now() + 20*time.Minute)
	for _, n := range s.nodes {
		for _, w := range n.disk.live {
			if w.key[0] == replica.ExpiryPrefix {
				t.Errorf("%s still has %q", n.id, w.key[replica.ExpiryHeadBytes:])
			}
		}
	}
}

// A change that was under way when its bucket stopped to be linearizable was proposed for ever.
func TestBucketStopsAmidChanges(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	for seed := 0; seed < 30; seed += byForm(15, 6, 1) {
		s := atomicCluster(3, 3)
		for i := range 3 {
			s.net.After(time.Duration(seed)*time.Millisecond+time.Duration(i)*3*time.Millisecond, func() {
				op := &wire.Op{Kind: wire.KindChange, Key: fmt.Append(nil, "atomic/", i),
					Make: wire.Change{Value: []byte("v")}}
				s.request(s.nodes[i], op, time.Second, func([]byte) {})
			})
		}
		// It is refused if there are keys already.
		_ = s.changeMembers(s.nodes[0], ring.Change{Do: ring.Bucket, Bucket: "atomic", Rule: "siblings"})
		s.net.Run(s.net.Now() + time.Minute)
		for _, n := range s.nodes {
			for _, isOp := range linear.Leads(n.core.linear) {
				if isOp {
					t.Errorf("%d: %s still has a busy partition leader", seed, n.id)
				}
			}
		}
	}
}

// Who passed a change on gave it up at the moment at which the other node did, and could not tell
// that nothing had been sent.
func TestUnavailableIsNoDoubt(t *testing.T) {
	oneGoroutine(t)
	s := atomicCluster(4, 3)
	owners, others := s.owners("atomic/k")
	owners[1].crash()
	owners[2].crash()
	s.net.Run(s.net.Now() + 20*time.Second)
	for _, n := range []*simNode{owners[0], others[0]} {
		_, err := s.change(n, "atomic/k", wire.Change{Value: []byte("v")})
		if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
			t.Errorf("at %s: %v", n.id, err)
		}
	}
}
