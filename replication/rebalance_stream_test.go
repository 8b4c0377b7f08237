package replication

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// exchange is a story about one partition that moves from a node to another one.
type exchange struct {
	*movingCluster
	t           *testing.T
	part        ring.Partition
	stays       []*simNode // owners before and after
	comes, goes *simNode
}

// newExchange is four nodes with a partition of so many keys on three of them.
func newExchange(t *testing.T, keys, valueBytes int) *exchange {
	oneGoroutine(t)
	m := newMovingCluster(4, switches{})
	e := &exchange{movingCluster: m, t: t, part: ring.PartitionOf([]byte("{hot}"))}
	owners, others := m.owners("{hot}")
	e.stays, e.goes, e.comes = owners[:2], owners[2], others[0]
	for i := range keys {
		value := make([]byte, valueBytes)
		for at := range value {
			value[at] = byte(i * at)
		}
		if _, err := m.put(e.stays[0], e.key(i), string(value), ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	return e
}

func (e *exchange) key(i int) string { return fmt.Sprint("{hot}", i) }

// phase takes the partition to a phase of its move.
func (e *exchange) phase(change func(o *ring.Ownership)) {
	e.t.Helper()
	e.change(e.t, func(part ring.Partition, o *ring.Ownership) {
		if part == e.part {
			change(o)
		}
	})
}

func (e *exchange) copies() {
	e.t.Helper()
	e.phase(e.copying)
}

func (e *exchange) copying(o *ring.Ownership) {
	o.Phase, o.To = ring.Copying, []ring.NodeID{e.stays[0].id, e.stays[1].id, e.comes.id}
}

// rests ends the move: its two last steps.
func (e *exchange) rests() {
	e.t.Helper()
	e.phase(func(o *ring.Ownership) { o.Phase = ring.Switching })
	e.phase(func(o *ring.Ownership) {
		*o = ring.Ownership{From: o.To, Left: []ring.NodeID{e.goes.id}}
	})
}

// isStreamed reports whether the newcomer has taken in enough for reads to go to it.
func (e *exchange) isCovered() bool {
	c := e.comes.core
	return e.comes.up && c.topology.Reports.HasStreamed(e.part, e.goes.id) &&
		(c.topology.Reports.HasStreamed(e.part, e.stays[0].id) || c.topology.Reports.HasStreamed(e.part, e.stays[1].id))
}

// until lets time pass until something is so.
func (e *exchange) until(most time.Duration, what string, is func() bool) {
	e.t.Helper()
	for end := e.net.Now() + most; !is(); e.net.Run(e.net.Now() + time.Millisecond) {
		if e.net.Now() > end {
			e.t.Fatalf("after %v still not so: %s", most, what)
		}
	}
}

// holds returns the objects that a node has of the partition.
func (e *exchange) holds(n *simNode) map[string]version.Object {
	all := map[string]version.Object{}
	it := n.disk.Iter(replica.DataRange(e.part))
	for it.Next() {
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			e.t.Fatal(err)
		}
		all[string(it.Key()[replica.DataHeadBytes:])] = o
	}
	return all
}

// hasAll checks that a node knows everything that was in some objects.
func (e *exchange) hasAll(n *simNode, were map[string]version.Object) {
	e.t.Helper()
	has := e.holds(n)
	for key, o := range were {
		if !slices.Contains([]version.Order{version.Equal, version.After}, has[key].Clock.Compare(o.Clock)) {
			e.t.Errorf("%s lacks %s: %s, not %s", n.id, key, describeObject(has[key]), describeObject(o))
		}
	}
	e.checker.trees(n)
	if e.failure != "" {
		e.t.Error(e.failure)
	}
}

func TestNewcomerCovers(t *testing.T) {
	oneGoroutine(t)
	e := newExchange(t, 500, 1000)
	if _, err := e.ask(e.stays[0], &wire.Op{Kind: wire.KindWrite, Key: []byte(e.key(7)), Tombstone: true,
		Level: ring.All}); err != nil {
		t.Fatal(err)
	}
	large := string(make([]byte, 2<<20))
	if _, err := e.put(e.stays[0], e.key(8), large, ring.All, true); err != nil {
		t.Fatal(err)
	}
	were := e.holds(e.goes)
	bytes := 0
	for key, o := range were {
		bytes += len(key) + len(o.AppendTo(nil))
	}
	e.copies()
	e.until(5*time.Second, "the newcomer has what others have", e.isCovered)
	e.hasAll(e.comes, were)
	c := &e.comes.core.Counts
	if c.PulledBytes != uint64(bytes) {
		t.Errorf("of %d bytes %d have come", bytes, c.PulledBytes)
	}
	if o := e.comes.disk.durable.object(e.part, []byte(e.key(7))); !o.Deleted() {
		t.Errorf("the tombstone came as %s", describeObject(o))
	}
}

// TestNewcomerCoversAmidTroubles: writes go on, messages are lost, and the newcomer and its sources
// crash. What came once is not sent again, but for what a crash took.
func TestNewcomerCoversAmidTroubles(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	const keys, valueBytes = 150, 20_000
	for seed := range byForm[uint64](1, 3, 6) {
		e := newExchange(t, keys, valueBytes)
		rng := rand.New(rand.NewPCG(seed, 0))
		e.net.Faults.Loss = float64(seed%3) * 0.05
		stop, n := false, 0
		var write func()
		write = func() {
			if n++; !stop {
				op := &wire.Op{Kind: wire.KindWrite, Key: []byte(e.key(rng.IntN(50))), Value: fmt.Append(nil, n),
					Durability: lsm.Sync}
				e.request(e.stays[0], op, simTimeout, func([]byte) { e.net.After(time.Millisecond, write) })
			}
		}
		write()
		began := e.comes.core.Counts.PulledBytes
		e.copies()
		var sent uint64
		for range 3 {
			life := e.comes.life
			e.net.Run(e.net.Now() + time.Duration(rng.IntN(20))*time.Millisecond)
			if victim := []*simNode{e.comes, e.goes, e.stays[1]}[rng.IntN(3)]; !e.isCovered() {
				sent += e.comes.core.Counts.PulledBytes - began
				victim.crash()
				e.net.Run(e.net.Now() + 100*time.Millisecond)
				victim.start()
				if began = 0; e.comes.life == life {
					began = e.comes.core.Counts.PulledBytes
				}
			}
		}
		e.until(time.Minute, "the newcomer has what others have", e.isCovered)
		were := e.holds(e.goes)
		sent += e.comes.core.Counts.PulledBytes - began
		stop = true
		e.net.Faults.Loss = 0
		e.net.Run(e.net.Now() + 20*time.Second)
		e.hasAll(e.comes, were)
		if most := uint64(keys * valueBytes * 12 / 10); sent > most {
			t.Errorf("seed %d: %d bytes were sent, of %d", seed, sent, keys*valueBytes)
		}
	}
}

// A newcomer that looked at a node which still took writes for the owners of before missed one of
// them, though it had been acknowledged: its coordinator had not heard of the newcomer.
func TestNewcomerWaitsForTheFence(t *testing.T) {
	e := newExchange(t, 10, 10)
	coordinator := e.stays[1]
	e.goes.stalled = 50 * time.Millisecond
	e.net.Cut(coordinator.name, e.stays[0].name)
	e.net.Cut(e.stays[0].name, coordinator.name)
	e.net.Cut(e.comes.name, coordinator.name)
	acked := false
	key := []byte(e.key(100))
	op := &Op{Kind: KindWrite, Key: key, Value: []byte("late"), Level: ring.Quorum, Strict: true,
		HasContext: true, Context: version.EncodeContext(nil, 0, simCluster, key)}
	e.request(coordinator, op, simTimeout, func(answer []byte) {
		_, err := wire.DecodeAnswer(answer)
		acked = answer != nil && err == nil
	})
	e.net.Run(e.net.Now() + 5*time.Millisecond) // it is on its way into the store
	e.decide(t, func(part ring.Partition, o *ring.Ownership) {
		if part == e.part {
			e.copying(o)
		}
	})
	for _, n := range []*simNode{e.stays[0], e.goes, e.comes} {
		e.tell(n)
	}
	e.until(5*time.Second, "the write is acknowledged", func() bool { return acked })
	if coordinator.core.env.Place.Epoch == e.place.Epoch {
		t.Fatal("the coordinator has heard of the move")
	}
	e.until(5*time.Second, "the newcomer has what others have", e.isCovered)
	if !e.comes.has(string(key)) {
		t.Error("the newcomer lacks a write that was acknowledged")
	}
}

// A newcomer without room copied a partition in vain, and nobody was told why the move did not end.
func TestFailingStoresAreNamed(t *testing.T) {
	e := newExchange(t, 10, 100)
	e.comes.disk.full = true
	e.copies()
	faulty := func() ring.NodeID { return e.comes.core.topology.Rebalancer.View().Faulty(e.part, e.comes.id) }
	e.until(5*time.Second, "the full disk is known", func() bool { return faulty() == e.comes.id })
	e.comes.disk.full = false
	e.until(10*time.Second, "all is copied", func() bool { return e.isCovered() && faulty() == "" })
}

// Who explained a key that moves did not name the node that it was being copied to.
func TestExplanationsNameNewcomers(t *testing.T) {
	e := newExchange(t, 1, 10)
	e.copies()
	body, err := e.body(e.goes, &wire.Op{Kind: wire.KindExplain, Key: []byte(e.key(0))})
	var x wire.Explanation
	if err = errors.Join(err, json.Unmarshal(body, &x)); err != nil {
		t.Fatal(err)
	}
	for i, r := range x.Replicas {
		if r.Owner != (i < 3) {
			t.Errorf("%s is an owner: %v", r.Node, r.Owner)
		}
	}
	if len(x.Replicas) != 4 || x.Replicas[3].Node != e.comes.id {
		t.Errorf("%d nodes are named: %+v", len(x.Replicas), x.Replicas)
	}
}
