package repair_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// A node that has restarted or lost its disk must get in sync even in a partition that is written
// continuously. Until then its reads do not count, and writes without a context need a read first.
func TestBusyPartitionCatchesUp(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for _, lost := range []bool{true, false} {
		s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
		a, b := s.Nodes[0], s.Nodes[1]
		const keys = 200
		key := func(i int) []byte { return fmt.Appendf(nil, "{hot}%d", i%keys) }
		part, value := ring.PartitionOf(key(0)), make([]byte, 2000) // several pages
		for i := range keys {
			if _, err := s.Put(b, string(key(i)), string(value), ring.All, true); err != nil {
				t.Fatal(err)
			}
		}
		a.Crash()
		if lost {
			a.Disk = s.NewDisk()
		}
		n, stop := 0, false
		var write func()
		write = func() {
			if n++; !stop {
				op := &wire.Op{Kind: wire.KindWrite, Key: key(n % 16), Value: fmt.Append(nil, n)}
				s.Send(b, op, sim.Timeout, func([]byte) { write() })
			}
		}
		for range 3 {
			write()
		}
		s.RunFor(2 * time.Second)
		a.Start()
		began := s.Net.Now()
		all := func() bool {
			return len(a.Core.Repair.CatchUp.Unreceived(part)) == 0
		}
		for !all() && s.Net.Now() < began+8*time.Second {
			s.RunFor(100 * time.Millisecond)
		}
		if !all() || !a.Core.Repair.CatchUp.ReadsCount(part) {
			t.Errorf("disk lost %v: after 8 s and %d writes, its reads count: %v", lost, n,
				a.Core.Repair.CatchUp.ReadsCount(part))
		}
		for i := range keys {
			if !a.Has(string(key(i))) {
				t.Errorf("%s is missing", key(i))
			}
		}
		stop = true
		s.RunFor(time.Minute)
		s.Checker.Idle()
		if s.Failure != "" {
			t.Error(s.Failure)
		}
	}
}

// A pull sends its next request at the time that the source asked for, even if its own timeout
// fires in between.
func TestPullResumesAtRequestedTime(t *testing.T) {
	e := sim.NewPartitionMove(t, 3, 10)
	began, isOver := e.Net.Now(), false
	e.OtherOwners[0].Do(func(c *sim.Core) {
		c.Env.Link(e.OldOwner.ID).PullAt = c.Env.Now.Since + repair.PullTimeout + 500*time.Millisecond
		c.Repair.Streams.Pull(e.OldOwner.ID, e.Part, func(hasAll bool) { isOver = hasAll })
	})
	e.Until(20*time.Second, "the pull is complete", func() bool { return isOver })
	if took := e.Net.Now() - began; took > repair.PullTimeout+600*time.Millisecond {
		t.Errorf("the pull took %v", took)
	}
}

// Pulls from a throttled source stagger their requests. If all were sent at once, client requests
// would wait behind the reads for all of them.
func TestPullsAreStaggered(t *testing.T) {
	e := sim.NewPartitionMove(t, 3, 10)
	e.OtherOwners[0].Do(func(c *sim.Core) {
		c.Env.Link(e.OldOwner.ID).PullAt = c.Env.Now.Since + time.Second
		for i := range 8 {
			p := c.Repair.Streams.Pull(e.OldOwner.ID, e.Part, func(bool) {})
			if at, want := repair.NextRequest(p)-c.Env.Now.Since,
				time.Second+time.Duration(i)*stats.BurstDuration; at != want {
				t.Errorf("pull %d asks after %v, want %v", i, at, want)
			}
		}
	})
}

// A node that joins has few pages in memory at a time, although each value exceeds the size of a page.
func TestJoinWithLargeValuesStaysWithinMemory(t *testing.T) {
	testform.Slow(t)
	const valueBytes, memoryBytes = 512 << 10, 16 << 20
	s := sim.AtomicCluster(t, 3, 3)
	for i := range 48 {
		key := fmt.Sprint([]string{"k", "atomic/"}[i%2], i)
		if _, err := s.Put(s.Nodes[0], key, key+strings.Repeat("v", valueBytes), ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
	joiner := s.AddSpare("n4")
	if err := s.Join(joiner, s.Nodes[0]); err != nil {
		t.Fatal(err)
	}
	joiner.Core.Env.Config.MemoryBytes = memoryBytes
	// Every page takes a second to store, so that all those that are requested pile up.
	pages, maximum := 0, 0
	joiner.BeforeWork = func(w *replica.Work) (delay time.Duration) {
		if w.Job != replica.JobMergePage || len(w.Entries) == 0 {
			return 0
		}
		size := env.EntriesBytes(w.Entries)
		pages += size
		maximum = max(maximum, pages)
		s.Net.After(time.Second, func() { pages -= size })
		return time.Second
	}
	if _, err := s.Settle(10 * time.Minute); err != nil {
		t.Fatal(err)
	}
	if t.Logf("at most %d KiB of pages", maximum>>10); maximum == 0 || maximum > memoryBytes/2 {
		t.Errorf("%d bytes of pages were in memory", maximum)
	}
}
