package replication

import (
	"encoding/binary"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/env"
	"kvd/replication/internal/repair"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// A node that was killed after it had stored other owners, and before it had given what it kept for
// one of before to those, kept it for ever: nobody got it, and the node could not leave.
func TestHintsForFormerOwnersOutliveACrash(t *testing.T) {
	e := newExchange(t, 1, 10)
	keeper := e.stays[0]
	e.goes.crash()
	e.net.Run(e.net.Now() + 20*time.Second)
	if _, err := e.put(keeper, e.key(0), "late", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	e.net.Run(e.net.Now() + 2*time.Second)
	holders := 0
	for _, n := range e.nodes {
		if n.up {
			holders += len(n.replica.Hints().Targets())
			n.do(func(c *Core) { *repair.Inspect(&c.repair).NextRetarget = env.Never })
		}
	}
	if holders == 0 {
		t.Fatal("nobody keeps anything")
	}
	e.phase(func(o *ring.Ownership) { o.From = []ring.NodeID{e.stays[0].id, e.stays[1].id, e.comes.id} })
	e.net.Run(e.net.Now() + time.Second)
	for _, n := range e.nodes {
		if n.up {
			n.crash()
			n.start()
		}
	}
	e.net.Run(e.net.Now() + 30*time.Second)
	for _, n := range e.nodes {
		if n.up && len(n.replica.Hints().Targets()) > 0 {
			t.Errorf("%s still keeps %v", n.id, n.replica.Hints().Targets())
		}
	}
}

// The hints of a partition went to other nodes in one batch. Where they were too many for one, none
// of them ever did.
func TestManyHintsForFormerOwners(t *testing.T) {
	e := newExchange(t, 0, 0)
	keeper, key := e.stays[0], make([]byte, 60<<10)
	e.goes.crash()
	const hints = lsm.MaxBatchBytes / (3 * 60 << 10)
	for i := range hints + 10 {
		binary.BigEndian.PutUint32(key, uint32(i))
		var b lsm.Batch
		b.Put(replica.AppendHintKey(nil, e.goes.id.Number(), e.part, key), nil)
		if err := keeper.disk.Apply(&b); err != nil {
			t.Fatal(err)
		}
		keeper.replica.Hints().Add([]uint32{e.goes.id.Number()}, 1)
	}
	e.net.Run(e.net.Now() + 20*time.Second) // until it is down
	e.phase(func(o *ring.Ownership) { o.From = []ring.NodeID{e.stays[0].id, e.stays[1].id, e.comes.id} })
	e.until(10*time.Second, "nothing is kept for who is no owner", func() bool {
		return keeper.replica.Hints().Of(e.goes.id.Number()) == 0
	})
}

// A node that had run for longer than hints are made for one that is away made none for a newcomer
// before it was connected to that.
func TestNewcomersGetHintsBeforeTheyAreConnected(t *testing.T) {
	s := changingCluster(3, 3)
	n := s.nodes[0]
	n.core.env.Config.HintAge = time.Second
	n4 := s.spare("n4")
	s.net.Cut(n.name, n4.name)
	s.net.Cut(n4.name, n.name)
	if err := s.join(n4, s.nodes[1]); err != nil {
		t.Fatal(err)
	}
	for s.net.Now() < time.Minute && n.core.env.Links[n4.id] == nil {
		s.net.Run(s.net.Now() + time.Millisecond)
	}
	if !n.core.env.Hintable(n4.id) {
		t.Error("there are no hints for who has just joined")
	}
}
