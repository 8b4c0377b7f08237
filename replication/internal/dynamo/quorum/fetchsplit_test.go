package quorum_test

import (
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A stale coordinator hears from no other owner while it fetches the key, and they return before
// the deadline. If it wrote nevertheless, its client's previous value would stay beside the new one.
func TestChainedWriteNeedsAMajorityToFetchFrom(t *testing.T) {
	s := sim.QuietCluster(t, 3, withoutBackgroundRepair)
	a, b, stale := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	put := func(n *sim.Node, value string, context []byte) (wire.Response, error) {
		return s.Call(n, &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte(value),
			HasContext: true, Context: context, Durability: lsm.Sync})
	}

	stale.Crash()
	s.RunFor(20 * time.Second)
	var last wire.Response
	for _, value := range []string{"theirs", "old"} {
		var err error
		if last, err = put(a, value, version.EncodeContext(nil, 0, sim.ClusterID, []byte("k"))); err != nil {
			t.Fatal(err)
		}
	}
	stale.Start()
	s.RunFor(5 * time.Second)

	s.PauseFor(a, sim.Timeout*6/10)
	s.PauseFor(b, sim.Timeout*6/10)
	if _, err := put(stale, "new", last.Context); err != nil {
		s.RunFor(sim.Timeout)
		if _, err := put(stale, "new", last.Context); err != nil {
			t.Fatal(err)
		}
	}
	got, err := s.Call(a, &wire.Op{Kind: wire.KindRead, Key: []byte("k")})
	if err != nil || len(got.Values) != 2 {
		t.Errorf("the key has %q: %v", got.Values, err)
	}
}
