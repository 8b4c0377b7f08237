package quorum_test

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/quorum"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

func TestReadRepairUpdatesStaleReplica(t *testing.T) {
	sim.CheckNecessary(t, env.Switches{ReadRepair: true}, func(off env.Switches) error {
		off.Hints, off.Trees = true, true
		s := sim.QuietCluster(t, 3, off)
		unreachable := s.Nodes[2]
		unreachable.Crash()
		s.RunFor(20 * time.Second)
		if _, err := s.Put(s.Nodes[0], "k", "v", ring.Quorum, false); err != nil {
			return err
		}
		unreachable.Start()
		s.RunFor(5 * time.Second)
		if _, err := s.Get(s.Nodes[0], "k", ring.All); err != nil {
			return err
		}
		s.RunFor(time.Second)
		if !unreachable.Has("k") {
			return errors.New("a read of all replicas left one behind")
		}
		return nil
	})
}

// Identical reads share replica responses, but no read uses responses that were requested before it
// arrived.
func TestIdenticalReadsAreCoalesced(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	if _, err := s.Put(s.Nodes[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	responses := 0
	for range 50 {
		s.Send(s.Nodes[0], &wire.Op{Kind: wire.KindRead, Key: []byte("k")}, sim.Timeout, func(a []byte) {
			if _, err := wire.DecodeResponse(a); err == nil {
				responses++
			}
		})
	}
	before := s.Nodes[1].Core.Counts.Received[env.MsgRead] + s.Nodes[2].Core.Counts.Received[env.MsgRead]
	s.RunFor(time.Second)
	queried := s.Nodes[1].Core.Counts.Received[env.MsgRead] + s.Nodes[2].Core.Counts.Received[env.MsgRead] - before
	if responses != 50 || queried != 2 {
		t.Errorf("%d of 50 reads succeeded, with %d requests to other nodes", responses, queried)
	}
}

// A read does not wait for a slow replica: it is sent to another one long before the connection
// times out.
func TestReadsAreHedged(t *testing.T) {
	s := sim.QuietCluster(t, 5, env.Switches{})
	s.MakeSloppy(t)
	owners, _ := s.Owners("k")
	if _, err := s.Put(owners[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	for range 20 { // establishes the usual latency
		if _, err := s.Get(owners[0], "k", ring.Two); err != nil {
			t.Fatal(err)
		}
	}
	owners[1].Paused, owners[2].Paused = true, true
	began := s.Net.Now()
	v, err := s.Get(owners[0], "k", ring.Two)
	if took := s.Net.Now() - began; err != nil || len(v.Values) != 1 || took > 500*time.Millisecond {
		t.Errorf("with two of three owners silent: %q after %v, %v", v.Values, took, err)
	}
	if owners[0].Core.Counts.Hedged == 0 {
		t.Error("no read was hedged")
	}
}

// With all owners down, a key cannot be reported as absent. Writes made during the outage are
// readable.
func TestKeyIsNotReportedAbsentWithoutAnOwner(t *testing.T) {
	s := sim.QuietCluster(t, 5, env.Switches{})
	s.MakeSloppy(t)
	owners, others := s.Owners("k")
	if _, err := s.Put(owners[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	for _, n := range owners {
		n.Crash()
	}
	s.RunFor(20 * time.Second)
	for _, op := range []wire.Op{{Kind: wire.KindRead, Key: []byte("k"), Level: ring.Two},
		{Kind: wire.KindPage, Part: ring.PartitionOf([]byte("k")), Level: ring.Two}} {
		v, err := s.Call(others[0], &op)
		if _, ok := errors.AsType[*wire.UnavailableError](err); !ok {
			t.Errorf("%v without any owner: %q, %v", op.Kind, v.Values, err)
		}
	}
	if _, err := s.Put(others[0], "k", "later", ring.Two, false); err != nil {
		t.Fatal(err)
	}
	if v, err := s.Get(others[1], "k", ring.Two); err != nil || len(v.Values) != 1 {
		t.Errorf("reading from the fallback replicas: %q, %v", v.Values, err)
	}
}

// oneBehind returns a three-node cluster in which c lacks the keys, and a prefers c for reads.
func oneBehind(t *testing.T, keys int) (s *sim.Cluster, a, c *sim.Node) {
	s = sim.QuietCluster(t, 3, env.Switches{Hints: true, Trees: true})
	a, c = s.Nodes[0], s.Nodes[2]
	c.Crash()
	s.RunFor(15 * time.Second)
	for i := range keys {
		if _, err := s.Put(a, fmt.Sprint("{k}", i), "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
	c.Start()
	s.RunFor(5 * time.Second)
	env.SetMean(a.Core.Env.Links["n2"], 20*time.Millisecond)
	return s, a, c
}

// If a replica fails while a read queries or repairs it, the read must use another replica instead
// of waiting until its deadline.
func TestReadsDoNotWaitForFailedReplica(t *testing.T) {
	testform.Slow(t)
	amid := map[string]func(op quorum.OpState) bool{
		"the repair":       func(op quorum.OpState) bool { return op.IsRepairing },
		"the object fetch": func(op quorum.OpState) bool { return op.FetchesObject },
		"the page":         func(op quorum.OpState) bool { return op.FetchesPage },
	}
	end := map[string]func(s *sim.Cluster, c *sim.Node){
		"crashes":      func(_ *sim.Cluster, c *sim.Node) { c.Crash() },
		"is silent":    func(_ *sim.Cluster, c *sim.Node) { c.Paused = true },
		"has no room":  func(_ *sim.Cluster, c *sim.Node) { c.Disk.Full = true },
		"has no route": func(s *sim.Cluster, c *sim.Node) { s.Net.Cut(c.Name, "n1") },
	}
	for when, begun := range amid {
		for how, happens := range end {
			t.Run(when+", "+how, func(t *testing.T) {
				s, a, c := oneBehind(t, 1)
				op := &wire.Op{Kind: wire.KindRead, Key: []byte("{k}0"), Strict: true}
				if when == "the page" {
					op = &wire.Op{Kind: wire.KindPage, Part: ring.PartitionOf(op.Key), Strict: true}
				}
				began, took := s.Net.Now(), time.Duration(0)
				var body []byte
				var err error
				s.Send(a, op, 10*time.Second, func(b []byte) {
					took = s.Net.Now() - began
					body, err = wire.DecodeResponse(b)
				})
				s.Until(t, when, func() bool {
					for _, op := range a.Operations() {
						if begun(quorum.Inspect(op)) {
							return true
						}
					}
					return false
				})
				happens(s, c)
				s.Until(t, "a response", func() bool { return took > 0 })
				if err != nil || took > time.Second {
					t.Errorf("after %v: %q, %v", took, body, err)
				}
			})
		}
	}
}

// Reads that arrive together go to one replica, in one packet. Later reads go to the less loaded
// replica.
func TestSimultaneousReadsGoToOneReplica(t *testing.T) {
	c := sim.QuietCluster(t, 3, env.Switches{}).Nodes[0].Core
	env.SetMean(c.Env.Links["n2"], time.Millisecond)
	env.SetMean(c.Env.Links["n3"], 1100*time.Microsecond)
	now := c.Env.Now
	queried := func(reads int) map[ring.NodeID]int {
		now.Since++
		events, all := make([]env.Event, reads), map[ring.NodeID]int{}
		for i := range events {
			op := wire.Op{Kind: wire.KindRead, Level: ring.Two, Key: fmt.Append(nil, c.Env.NewID())}
			events[i] = env.Event{Kind: env.EventRequest, Token: c.Env.NewID(), Request: op.AppendTo(nil),
				Deadline: time.Hour}
		}
		for _, e := range c.StepAll(now, events...) {
			if e.Kind == env.EffectSend && env.Kind(e.Message[0]) == env.MsgRead {
				all[e.To]++
			}
		}
		return all
	}
	first, second := queried(10), queried(10)
	if len(first) != 1 || len(second) != 1 || maps.Equal(first, second) {
		t.Errorf("ten reads ask %v, the next ten %v", first, second)
	}
	if many := queried(10 * env.MaxBurst); len(many) != 2 {
		t.Errorf("many reads ask %v", many)
	}
}

// If so many owners each accept a maximum-size value that the siblings do not fit in a response, no
// value is lost. The read reports why it fails, and a read at ONE returns that replica's values
// with the context to replace them.
func TestOversizedSiblingsAreReadableAtLevelOne(t *testing.T) {
	testform.Slow(t)
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 5, Replicas: 5, Off: env.Switches{Hints: true, Trees: true}, Length: time.Second}
	})
	s.Net.Run(5 * time.Second)
	for _, n := range s.Nodes {
		for _, m := range s.Nodes {
			s.Net.Cut(n.Name, m.Name)
		}
	}
	none := version.EncodeContext(nil, 0, sim.ClusterID, []byte("k"))
	for i, n := range s.Nodes {
		value := bytes.Repeat([]byte{byte(i)}, wire.MaxObjectValueBytes)
		if _, err := s.Call(n, &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: value, Level: ring.One,
			HasContext: true, Context: none}); err != nil {
			t.Fatal(err)
		}
	}
	s.HealNetwork()
	s.RunFor(20 * time.Second)
	seen := map[byte]bool{}
	for _, n := range s.Nodes {
		_, err := s.Get(n, "k", ring.All)
		if err == nil {
			break
		}
		if !errors.Is(err, wire.ErrTooManySiblings) {
			t.Fatal(err)
		}
		one, err := s.Get(n, "k", ring.One)
		if err != nil || len(one.Values) == 0 {
			t.Fatalf("R=ONE: %d values, %v", len(one.Values), err)
		}
		for _, v := range one.Values {
			seen[v[0]] = true
		}
		if _, err := s.Call(n, &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte{0},
			HasContext: true, Context: one.Context}); err != nil {
			t.Fatal(err)
		}
	}
	all, err := s.Get(s.Nodes[0], "k", ring.All)
	for _, v := range all.Values {
		seen[v[0]] = true
	}
	if err != nil || len(seen) != 5 {
		t.Errorf("%d of 5 values were read, %v", len(seen), err)
	}
}
