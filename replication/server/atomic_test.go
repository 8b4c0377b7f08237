package server

import (
	"fmt"
	"testing"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A cluster that version 1.2 had bootstrapped from a list never got a linearizable bucket.
func TestUpgradedClusterGetsTheRuleOfAnEmptyAtomic(t *testing.T) {
	for _, hasKey := range []bool{false, true} {
		t.Run(fmt.Sprint("has a key: ", hasKey), func(t *testing.T) {
			p := newListedSet(t)
			p.held = 2
			for i := range p.listed {
				db, err := lsm.Open(p.config(i).Dir, lsm.Options{})
				check(t, err)
				beginFromList(t, db, newSettings(p.config(i)))
				check(t, db.Close())
			}
			pods := p.bootstrap()
			first := pods[0].server
			if hasKey {
				put(t, first, "atomic/key")
			}
			if r := first.Status().Cluster; r.Level != ring.BaseLevel || r.Buckets != "" {
				t.Fatalf("the held cluster has level %d and the rules %q", r.Level, r.Buckets)
			}

			pods[2].stop()
			p.held = -1
			p.opened(p.start(2))
			const refusal = "atomic is not linearizable"
			p.await("a decision", func() bool {
				return first.Status().Cluster.Buckets == "atomic=linearizable" || pods[0].hasLogged(refusal)
			})
			if pods[0].hasLogged(refusal) != hasKey {
				t.Errorf("the rules are %q", first.Status().Cluster.Buckets)
			}
			if hasKey {
				wantKey(t, first, "atomic/key")
			}
		})
	}
}
