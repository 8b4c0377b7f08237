package netquic

import (
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// TestDuplicateNodeNameIsReported checks that the handler is notified when two nodes with the same
// name keep replacing each other's connections.
func TestDuplicateNodeNameIsReported(t *testing.T) {
	testform.Slow(t)
	dir := authority(t)
	start := func(name string, peers map[string]string) *node {
		return startNode(t, "127.0.0.1:0", Options{Cluster: clusterIdentity(t, dir, name)},
			PeerOptions{Peers: peers}, &inbox{})
	}
	n0 := start("n0", map[string]string{"n1": silent(t)})
	to := map[string]string{"n0": n0.s.Addr().String()}
	a, b := start("n1", to), start("n1", to)
	addrs := []string{a.s.Addr().String(), b.s.Addr().String()}
	slices.Sort(addrs)
	for n, want := range map[*node][]string{n0: addrs, a: nil, b: nil} {
		eventually(t, func() any { return n.in.history() }, func() bool {
			got, told := n.in.duplicatesOf("n1")
			return told && slices.Equal(got, want)
		})
	}
}

// TestDuplicateDetector checks that a node that restarts or changes its address is not taken for a
// duplicate.
func TestDuplicateDetector(t *testing.T) {
	now := time.Unix(0, 0)
	for _, x := range []struct {
		name        string
		from        []string // the addresses of the connections, in their order
		pause       time.Duration
		isDuplicate bool
	}{
		{"started anew", []string{"a", "a", "a", "a", "a"}, time.Second, false},
		{"moved", []string{"a", "b", "b", "b"}, time.Second, false},
		{"moved and back", []string{"a", "b", "a"}, time.Second, false},
		{"behind something that changes its port", []string{"a", "b", "c", "d", "e"}, 0, false},
		{"moves every minute", []string{"a", "b", "a", "b", "a"}, time.Minute, false},
		{"two", []string{"a", "b", "a", "b"}, 3 * time.Second, true},
	} {
		var w duplicateDetector
		told := false
		for i := range x.from[1:] {
			now = now.Add(x.pause)
			told = w.observe("n", replacement{old: x.from[i], new: x.from[i+1], at: now})
		}
		if told != x.isDuplicate {
			t.Errorf("%s: two nodes: %v", x.name, told)
		}
	}
}
