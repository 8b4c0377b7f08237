package cluster

import (
	"testing"
	"testing/synctest"
	"time"
)

// Every node finishes all it can after each batch of requests or messages, and no time passes unless the test sleeps.
// The counts are therefore exact, and those of the worst case: a sync is never still running when Work arrives.
func TestSyncsOfQuorumWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSteppedCluster(t, 3)
		s.pause = synctest.Wait
		s.awaitAcceptors() // their recovery syncs too
		for range 1000 {   // so do the first reports and topology changes
			time.Sleep(5 * time.Millisecond)
			synctest.Wait()
			s.round(nil)
		}
		puts := s.requests(steppedPut, 0)
		s.settle(puts)
		total := func() (n uint64) {
			for _, c := range s.nodes {
				n += c.node.DB().Metrics().Log.Syncs
			}
			return n
		}
		expect := func(what string, want uint64, do func()) {
			t.Helper()
			before := total()
			do()
			if synctest.Wait(); total()-before != want {
				t.Errorf("%s: %d syncs, want %d", what, total()-before, want)
			}
		}
		round := func(byNode ...[][]byte) {
			if !s.round(byNode) {
				t.Error("a write has failed")
			}
		}
		expect("64 writes, on each node for each coordinator", 9, func() { round(puts...) })
		expect("a single write", 3, func() { round(puts[0][:1]) })
	})
}
