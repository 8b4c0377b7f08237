package replication

import (
	"fmt"
	"testing"
	"time"

	"kvd/replication/internal/repair"
	"kvd/replication/internal/stats"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node that had lost its disk, or was just started, was never found equal in a partition that did
// not rest: its reads did not count, and writes without a context looked what others have.
func TestBusyPartitionCountsAgain(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	for _, lost := range []bool{true, false} {
		s := quietCluster(3, switches{Hints: true})
		a, b := s.nodes[0], s.nodes[1]
		const keys = 200
		key := func(i int) []byte { return fmt.Appendf(nil, "{hot}%d", i%keys) }
		part, value := ring.PartitionOf(key(0)), make([]byte, 2000) // several pages
		for i := range keys {
			if _, err := s.put(b, string(key(i)), string(value), ring.All, true); err != nil {
				t.Fatal(err)
			}
		}
		a.crash()
		if lost {
			a.disk = new(simDisk)
		}
		n, stop := 0, false
		var write func()
		write = func() {
			if n++; !stop {
				op := &wire.Op{Kind: wire.KindWrite, Key: key(n % 16), Value: fmt.Append(nil, n)}
				s.request(b, op, simTimeout, func([]byte) { write() })
			}
		}
		for range 3 {
			write()
		}
		s.net.Run(s.net.Now() + 2*time.Second)
		a.start()
		began := s.net.Now()
		all := func() bool {
			return a.core.repair.CatchUp.IsInSyncWith("n2", part) && a.core.repair.CatchUp.IsInSyncWith("n3", part)
		}
		for !all() && s.net.Now() < began+8*time.Second {
			s.net.Run(s.net.Now() + 100*time.Millisecond)
		}
		if !all() || !a.core.repair.CatchUp.ReadsCount(part) {
			t.Errorf("disk lost %v: after 8 s and %d writes it counts: %v", lost, n,
				a.core.repair.CatchUp.ReadsCount(part))
		}
		for i := range keys {
			if !a.has(string(key(i))) {
				t.Errorf("%s is missing", key(i))
			}
		}
		stop = true
		s.net.Run(s.net.Now() + time.Minute)
		s.checker.idle()
		if s.failure != "" {
			t.Error(s.failure)
		}
	}
}

// A node that had said when it wants to be asked again was asked two seconds later, if a pull looked
// after itself in between.
func TestPullAsksWhenItMay(t *testing.T) {
	e := newExchange(t, 3, 10)
	began, isOver := e.net.Now(), false
	e.stays[0].do(func(c *Core) {
		c.env.Link(e.goes.id).PullAt = c.env.Now.Since + repair.PullTimeout + 500*time.Millisecond
		c.repair.Streams.Pull(e.goes.id, e.part, func(hasAll bool) { isOver = hasAll })
	})
	e.until(20*time.Second, "it has all", func() bool { return isOver })
	if took := e.net.Now() - began; took > repair.PullTimeout+600*time.Millisecond {
		t.Errorf("it took %v", took)
	}
}

// All pulls from a node that had said when it may be asked again asked it at that moment, and
// requests waited behind what it read and sent for all of them.
func TestPullsAskInTurn(t *testing.T) {
	e := newExchange(t, 3, 10)
	e.stays[0].do(func(c *Core) {
		c.env.Link(e.goes.id).PullAt = c.env.Now.Since + time.Second
		for i := range 8 {
			p := c.repair.Streams.Pull(e.goes.id, e.part, func(bool) {})
			if at, want := repair.NextRequest(p)-c.env.Now.Since,
				time.Second+time.Duration(i)*stats.BurstDuration; at != want {
				t.Errorf("pull %d asks after %v, want %v", i, at, want)
			}
		}
	})
}
