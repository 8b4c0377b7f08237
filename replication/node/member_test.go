package node_test

import (
	"testing"

	"kvd/cmd/kvprove/testcluster"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/wire"
)

// runConverted runs the member into which the standalone node on db was converted, and returns its client.
func runConverted(t testing.TB, db *lsm.DB) (c *client.ClusterClient, stop func() error) {
	t.Helper()
	member := testcluster.On(t, db, cluster.Options{})
	stop = member.RunUntilEnd(t)
	dial := func(string) (client.Caller, error) { return cluster.LocalCaller{Cluster: member.Cluster}, nil }
	c = client.NewClusterClient([]string{"n1"}, dial, wire.ErrInDoubt)
	t.Cleanup(func() { _ = c.Close() })
	return c, stop
}
