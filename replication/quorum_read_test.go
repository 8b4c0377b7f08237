package replication

import (
	"fmt"
	"maps"
	"testing"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/quorum"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// until runs the simulation until a condition holds, for at most a minute.
func (s *simulation) until(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for end := s.net.Now() + time.Minute; !holds(); s.net.Run(s.net.Now() + 20*time.Microsecond) {
		if s.net.Now() > end {
			t.Fatalf("timed out waiting for: %s", what)
		}
	}
}

// oneBehind returns a three-node cluster in which c lacks the keys, and a prefers c for reads.
func oneBehind(t *testing.T, keys int) (s *simulation, a, c *simNode) {
	s = quietCluster(3, switches{Hints: true, Trees: true})
	a, c = s.nodes[0], s.nodes[2]
	c.crash()
	s.net.Run(s.net.Now() + 15*time.Second)
	for i := range keys {
		if _, err := s.put(a, fmt.Sprint("{k}", i), "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
	c.start()
	s.net.Run(s.net.Now() + 5*time.Second)
	env.SetMean(a.core.env.Links["n2"], 20*time.Millisecond)
	return s, a, c
}

// If a replica fails while a read queries or repairs it, the read must use another replica instead
// of waiting until its deadline.
func TestReadsDoNotWaitForFailedReplica(t *testing.T) {
	amid := map[string]func(op quorum.OpState) bool{
		"the repair":       func(op quorum.OpState) bool { return op.IsRepairing },
		"the object fetch": func(op quorum.OpState) bool { return op.FetchesObject },
		"the page":         func(op quorum.OpState) bool { return op.FetchesPage },
	}
	end := map[string]func(s *simulation, c *simNode){
		"crashes":      func(_ *simulation, c *simNode) { c.crash() },
		"is silent":    func(_ *simulation, c *simNode) { c.paused = true },
		"has no room":  func(_ *simulation, c *simNode) { c.disk.full = true },
		"has no route": func(s *simulation, c *simNode) { s.net.Cut(c.name, "n1") },
	}
	for when, begun := range amid {
		for how, happens := range end {
			t.Run(when+", "+how, func(t *testing.T) {
				s, a, c := oneBehind(t, 1)
				op := &wire.Op{Kind: wire.KindRead, Key: []byte("{k}0"), Strict: true}
				if when == "the page" {
					op = &wire.Op{Kind: wire.KindPage, Part: ring.PartitionOf(op.Key), Strict: true}
				}
				began, took := s.net.Now(), time.Duration(0)
				var body []byte
				var err error
				s.request(a, op, 10*time.Second, func(b []byte) {
					took = s.net.Now() - began
					body, err = wire.DecodeAnswer(b)
				})
				s.until(t, when, func() bool {
					for _, op := range a.operations() {
						if begun(quorum.Inspect(op)) {
							return true
						}
					}
					return false
				})
				happens(s, c)
				s.until(t, "a response", func() bool { return took > 0 })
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
	c := quietCluster(3, switches{}).nodes[0].core
	env.SetMean(c.env.Links["n2"], time.Millisecond)
	env.SetMean(c.env.Links["n3"], 1100*time.Microsecond)
	now := c.env.Now
	asked := func(reads int) map[ring.NodeID]int {
		now.Since++
		events, all := make([]Event, reads), map[ring.NodeID]int{}
		for i := range events {
			op := wire.Op{Kind: wire.KindRead, Level: ring.Two, Key: fmt.Append(nil, c.env.NewID())}
			events[i] = Event{Kind: EventRequest, Token: c.env.NewID(), Request: op.AppendTo(nil), Deadline: time.Hour}
		}
		for _, e := range c.stepAll(now, events...) {
			if e.Kind == EffectSend && env.Kind(e.Message[0]) == env.MsgRead {
				all[e.To]++
			}
		}
		return all
	}
	first, second := asked(10), asked(10)
	if len(first) != 1 || len(second) != 1 || maps.Equal(first, second) {
		t.Errorf("ten reads ask %v, the next ten %v", first, second)
	}
	if many := asked(10 * env.MaxBurst); len(many) != 2 {
		t.Errorf("many reads ask %v", many)
	}
}
