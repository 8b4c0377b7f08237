package linear_test

import (
	"maps"
	"testing"

	"kvd/replication/internal/member/offlinemerge"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/version"
)

// A backup may be taken after a transaction has committed, but before its writes are applied to their
// keys.
func TestRestoreIncludesWritesOfCommitRecord(t *testing.T) {
	s, owners := sim.CommitCluster(t)
	s.MustCommit(t, owners[0], fixture.CommitWrites("old", sim.CommitA, sim.CommitB))
	commitOnly(t, s, owners, fixture.CommitWrites("new", sim.CommitA, sim.CommitB))
	got := map[string]string{}
	backup := []*offlinemerge.Source{{Store: owners[1].Disk}, {Store: owners[2].Disk}}
	err := offlinemerge.Each(backup, fixture.WallMillis, func(key []byte, values []version.Sibling) error {
		got[string(key)] = string(values[0].Value)
		return nil
	})
	want := map[string]string{sim.CommitA: "new", sim.CommitB: "new"}
	if err != nil || !maps.Equal(got, want) {
		t.Errorf("restored %v, %v; want %v", got, err, want)
	}
}
