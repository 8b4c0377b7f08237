package node_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testcluster"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Older versions must stay out of the cluster even if the bucket is no longer a cache.
func TestHiddenExpirySurvivesRestartAndConversion(t *testing.T) {
	r := newRuleTest(t, 1)
	configure := func(value string) {
		r.must(r.c.MembersOrSelf(t.Context(), &ring.Change{Do: ring.Configure,
			Settings: ring.Settings{ring.CacheSetting(ring.Atomic): value}}, false))
	}
	configure(ring.Cache{TTL: time.Hour}.String())
	r.put("atomic/k")
	configure("")
	r.restart()
	var scanned client.Values
	r.must(nil, r.c.ScanValues(t.Context(), nil, nil, 0, client.ReadOptions{}, func(_ []byte, v client.Values) error {
		scanned = v
		return nil
	}))
	if len(scanned.All) != 1 || scanned.Expires == nil {
		t.Errorf("a scan returns %+v", scanned)
	}
	r.must(nil, r.node.Store().StartConversion(t.Context(), "n1", nil))
	r.becomeMember()
	var stored version.Sibling
	all, err := cluster.OpenStored(r.db)
	r.must(nil, err)
	r.must(nil, all.Each(nil, nil, func(_ []byte, values []version.Sibling) error {
		stored = values[0]
		return nil
	}))
	level := testcluster.On(t, r.db, cluster.Options{}).Ring().Level
	if level != ring.Features || stored.Expires == 0 || !stored.HidesExpiry {
		t.Errorf("the member has %+v at level %d", stored, level)
	}
}
