package replication

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/quorum"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/topology"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// movingCluster is a quiet cluster in which a test says who owns what.
type movingCluster struct {
	*simulation
	topology *ring.Topology
}

func newMovingCluster(nodes int, off switches) *movingCluster {
	m := &movingCluster{simulation: quietCluster(nodes, off)}
	m.topology = ring.Found(m.place, simCluster, "")
	m.known = m.value()
	for _, n := range m.nodes {
		n.core.env.Topology, n.core.env.Known = m.topology, m.known
		for _, l := range n.core.env.Links {
			l.NoteRelease(false) // their gossip so far was that of nodes without a topology
		}
	}
	return m
}

// value is what the register holds.
func (m *movingCluster) value() register.Value {
	return register.Value{Turn: m.topology.Turn, Data: m.topology.AppendTo(nil)}
}

// decide makes the next topology, of which nobody has heard yet.
func (m *movingCluster) decide(t *testing.T, change func(part ring.Partition, o *ring.Ownership)) {
	t.Helper()
	next := *m.topology
	next.Turn++
	next.Epoch = next.Turn
	for part := range next.Parts {
		o := &next.Parts[part]
		before := *o
		change(ring.Partition(part), o)
		if !reflect.DeepEqual(before, *o) {
			o.Since = next.Epoch
		}
	}
	place, err := next.Placement()
	if err != nil {
		t.Fatal(err)
	}
	m.topology, m.place = &next, place
}

// change has all nodes hear of the next topology, one after the other within a tenth of a second.
func (m *movingCluster) change(t *testing.T, change func(part ring.Partition, o *ring.Ownership)) {
	t.Helper()
	m.decide(t, change)
	for i, n := range m.nodes {
		m.net.After(time.Duration(i)*100*time.Millisecond/time.Duration(len(m.nodes)), func() {
			if n.up {
				m.tell(n)
			}
		})
	}
	m.net.Run(m.net.Now() + 200*time.Millisecond)
	for _, n := range m.nodes {
		if n.up && n.core.env.Place.Epoch != m.topology.Epoch {
			t.Fatalf("%s does not follow to epoch %d", n.id, m.topology.Epoch)
		}
	}
}

// tell gives a node the present topology, as another node would.
func (m *movingCluster) tell(n *simNode) {
	from := m.nodes[0]
	if n == from {
		from = m.nodes[1]
	}
	v := m.value()
	msg := env.Message{Kind: env.MsgTopology, Cluster: simCluster, Epoch: m.topology.Epoch,
		Body: v.AppendTo(nil)}
	n.step(Event{Kind: EventMessage, From: from.id, Message: msg.AppendTo(nil)})
}

// Nodes that had stored a later topology refused all that was about partitions which had not moved.
func TestPartitionsThatStayAreServed(t *testing.T) {
	m := newMovingCluster(4, switches{})
	moved := ring.PartitionOf([]byte("moved"))
	m.change(t, func(part ring.Partition, o *ring.Ownership) {
		if part == moved {
			o.From = slices.Clone(o.From)
			slices.Reverse(o.From)
		}
	})
	for _, key := range []string{"moved", "stayed"} {
		if _, err := m.put(m.nodes[0], key, "v", ring.All, true); err != nil {
			t.Errorf("a write of %s: %v", key, err)
		}
		if _, err := m.get(m.nodes[3], key, ring.All); err != nil {
			t.Errorf("a read of %s: %v", key, err)
		}
	}
}

// A version that knows of lists only started on data whose owners had changed since, and took itself
// for the owner of what others had by then.
func TestListsAreRefusedAfterAChange(t *testing.T) {
	m := newMovingCluster(3, switches{})
	list := m.place
	n := m.nodes[0]
	if err := replica.ClaimPlacement(n.disk, list); err != nil {
		t.Fatal(err)
	}
	m.change(t, func(part ring.Partition, o *ring.Ownership) {
		if part == 0 {
			o.From = slices.Clone(o.From)
			slices.Reverse(o.From)
		}
	})
	err := replica.ClaimPlacement(n.disk, list)
	if err == nil || !strings.Contains(err.Error(), "that a later version has changed") {
		t.Errorf("the list is taken after a change of the owners: %v", err)
	}
}

// A voter of a recovered cluster that had no room for a topology forgot what it had promised when it
// stored that later: as if it were of the line before.
func TestVotesOutliveAFullDisk(t *testing.T) {
	m := newMovingCluster(3, switches{})
	reverse := func(_ ring.Partition, o *ring.Ownership) {
		o.From = slices.Clone(o.From)
		slices.Reverse(o.From)
	}
	m.topology.Line = 7
	m.change(t, reverse)
	n := m.nodes[0]
	if err := replica.SaveVotes(n.disk, n.disk.number, &register.Record{}); err != nil {
		t.Fatal(err)
	}
	n.disk.full = true
	m.change(t, reverse)
	n.disk.full = false
	m.net.Run(m.net.Now() + 2*topology.StorePause)
	if n.core.env.Stored != m.topology.Epoch {
		t.Fatalf("epoch %d is stored, %d is in force", n.core.env.Stored, m.topology.Epoch)
	}
	if _, err := n.disk.Get(nil, replica.VoteKey); err != nil {
		t.Errorf("the votes are gone: %v", err)
	}
}

// When it heard of two changes soon after each other, and the store got to the second one first, it
// told that while the first one's partitions were still open.
func TestSecondChangeIsStoredFirst(t *testing.T) {
	e := newExchange(t, 1, 10)
	n := e.stays[0]
	before := e.place.Stamp(e.part)
	var adopt []*Work
	for range 2 {
		e.decide(t, func(part ring.Partition, o *ring.Ownership) {
			if len(adopt) == 0 && part == e.part || len(adopt) == 1 && part == e.part+1 {
				o.From = slices.Clone(o.From)
				slices.Reverse(o.From)
			}
		})
		n.core.env.Now = n.instant()
		if err := n.core.topology.Manager.ApplyTopology(e.value()); err != nil {
			t.Fatal(err)
		}
		for _, f := range n.core.env.Effects {
			if f.Kind == EffectWork && f.Work.Kind == WorkAdopt {
				adopt = append(adopt, f.Work)
			}
		}
		n.core.env.Effects = n.core.env.Effects[:0]
	}
	n.replica.Do(adopt[1])
	late := &Work{Kind: WorkUpdate, Part: e.part, Stamp: before, Key: []byte(e.key(1)), Value: []byte("late")}
	if n.replica.Do(late); late.Result.Err != replica.ErrStale {
		t.Errorf("epoch %d is stored, and a write for the owners of epoch %d is taken: %v",
			adopt[1].Adopt.Epoch, before, late.Result.Err)
	}
}

// A write that was passed on to an owner which ceased to be one at that moment was told to be in
// doubt, and so not tried again. Nothing of it had been written.
func TestWriteAtAFormerOwnerIsNotInDoubt(t *testing.T) {
	e := newExchange(t, 0, 0)
	asks := e.stays[0]
	e.comes.do(func(c *Core) {
		quorum.ResumeWrite(c.router.fallback, env.Origin{Node: asks.id, Token: 1}, wire.Op{Key: []byte(e.key(1))}, 2,
			replica.ErrStale)
		m, err := env.DecodeMessage(c.env.Effects[len(c.env.Effects)-1].Message)
		if err != nil || m.Kind != env.MsgForwarded {
			t.Fatalf("the answer is %v, %v", m.Kind, err)
		}
		if _, err := wire.DecodeAnswer(m.Body); errors.Is(err, wire.ErrInDoubt) {
			t.Error(err)
		}
	})
}

// A node that ceased to be an owner while it looked for what it lacked made the write all the same,
// with no hint that would have taken its copy away in the end.
func TestFormerOwnerKeepsNoWrite(t *testing.T) {
	e := newExchange(t, 0, 0)
	key := e.key(1)
	e.comes.do(func(c *Core) {
		op := wire.Op{Key: []byte(key), Value: []byte("v")}
		quorum.ResumeWrite(c.router.fallback, env.Origin{Node: e.stays[0].id, Token: 1}, op, 1, nil)
	})
	e.net.Run(e.net.Now() + time.Second)
	if left := e.holds(e.comes); len(left) > 0 {
		t.Errorf("it keeps %v", left)
	}
}
