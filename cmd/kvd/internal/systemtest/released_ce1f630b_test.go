package systemtest

import (
	"path/filepath"
	"testing"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
)

// The data that commit ce1f630b has written opens whole. testdata/released/ce1f630b.tar.gz, made by
// ce1f630b.sh beside it, has a standalone node and a cluster of three with default settings, all
// killed with a write that was only in the log. Each has siblings, values with an expiry, a counter,
// a Redis hash and a value with memcached flags. The cluster is at feature level 7. The standalone
// node has a sorted set in pages, so its only setting is the feature level.
//
//	standalone, n1, n2, n3   data directories
//	NAME-backup              a backup of "standalone" or "cluster"
//	NAME.jsonl               what "kvd scan -o json" printed for the keys of the backup, sorted
//	NAME-last.jsonl          the same with the last write

func TestReleasedStandaloneNodeWithOnlyALevel(t *testing.T) {
	systemTest(t)
	t.Parallel()
	dir := released(t, "ce1f630b")
	recorded := filepath.Join(dir, "standalone")
	n, client := startStandalone(t, dir, "standalone")
	checkReleasedValues(t, recorded+"-last.jsonl", n, client)
	checkReleasedRanking(t, n)

	kvd(t, "backup", "verify", recorded+"-backup")
	kvd(t, "restore", recorded+"-backup", "--data", filepath.Join(dir, "restored"))
	n, client = startStandalone(t, dir, "restored")
	checkReleasedValues(t, recorded+".jsonl", n, client)
	checkReleasedRanking(t, n)
}

func TestReleasedClusterAtLevel7(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	dir := released(t, "ce1f630b")
	n, client := startListedCluster(t, dir, "")
	checkReleasedValues(t, filepath.Join(dir, "cluster-last.jsonl"), n, client)
	converse(t, n.Ready.Redis, "SADD set a", ":1") // level 7 had no sets
}

func TestReleasedBackupOfAClusterAtLevel7(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	dir := released(t, "ce1f630b")
	n, client := restoreCluster(t, dir)
	checkReleasedValues(t, filepath.Join(dir, "cluster.jsonl"), n, client)
	converse(t, n.Ready.Redis, "SADD set a", ":1")
}

func checkReleasedRanking(t *testing.T, n *kvdtest.Node) {
	t.Helper()
	converse(t, n.Ready.Redis,
		"ZRANK ranking a-member-of-a-large-sorted-set-2718", ":1718",
		"ZADD ranking 0 first", ":1",
		"ZCARD ranking", ":3001")
}
