package systemtest

import (
	"encoding/json"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The data that commit 4d3ed20f has written opens whole. testdata/released/4d3ed20f.tar.gz, made by
// 4d3ed20f.sh beside it, has the same kinds of files as the archive of 06f193e9. The standalone node
// and the cluster are at feature level 10. Each has hidden expiry times, a sorted set in pages and a
// flushed Redis database. The journal of the standalone node has a jump. The cluster is a promoted
// mirror, and has floors and the marker of a repeated write.
//
// After the backup, n3 was shut down cleanly. It then missed a flush and some linearizable writes,
// for which the others have hints.
//
//	cluster-last.jsonl   the keys of the cluster after those writes
//	promoted             a standalone node that is a promoted mirror
//	loss-n1 to loss-n3   a cluster without redundancy that has lost a disk
//
// The same script has made the archive of e98ea9ba, whose backups also record the ID of the cluster.
// That of 265d8651 also has the records that "kvd restore --running" has left:
//
//	rebuilt-n1 to rebuilt-n3   a new cluster that was filled from the backup
//	rebuilt-backup             that backup, and a later one of the new cluster
//
// A default TTL is at most ten years, so the archives must be generated again before December 2036.

func TestReleasedStandaloneCache(t *testing.T) {
	systemTest(t)
	t.Parallel()
	forReleasesSince(t, "4d3ed20f", func(t *testing.T, dir string) {
		recorded := filepath.Join(dir, "standalone")
		n, client := startStandalone(t, dir, "standalone")
		checkReleasedCache(t, recorded, n, client)
		checkReleasedCursor(t, recorded, client)

		kvd(t, "backup", "verify", recorded+"-backup")
		kvd(t, "restore", recorded+"-backup", "--data", filepath.Join(dir, "restored"))
		n, client = startStandalone(t, dir, "restored")
		checkReleasedCache(t, recorded, n, client)
	})
}

func TestReleasedClusterWithFloors(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	forReleasesSince(t, "4d3ed20f", func(t *testing.T, dir string) {
		n, client := startListedCluster(t, dir, "")
		checkReleasedCache(t, filepath.Join(dir, "cluster-last"), n, client)
		converse(t, n.Ready.Redis, "SELECT 1", "+OK", "GET {flushed}1-1", "$-1", "GET {flushed}hinted", "$1\r\nv")
		checkReleasedCursor(t, filepath.Join(dir, "cluster"), client)
		checkPromotedVersions(t, client)
	})
}

func TestReleasedBackupOfAClusterWithFloors(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	forReleasesSince(t, "4d3ed20f", func(t *testing.T, dir string) {
		n, client := restoreCluster(t, dir)
		checkReleasedCache(t, filepath.Join(dir, "cluster"), n, client)
	})
}

func TestReleasedRebuiltCluster(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	forReleasesSince(t, "265d8651", func(t *testing.T, dir string) {
		_, client := startListedCluster(t, dir, "rebuilt-")
		same(t, sortedScan(t, client), lines(t, filepath.Join(dir, "rebuilt.jsonl")))
		kvd(t, "backup", "verify", filepath.Join(dir, "rebuilt-backup"))
	})
}

func TestReleasedPromotedNode(t *testing.T) {
	systemTest(t)
	t.Parallel()
	forReleasesSince(t, "4d3ed20f", func(t *testing.T, dir string) {
		_, client := startStandalone(t, dir, "promoted")
		checkPromotedVersions(t, client)
	})
}

func TestReleasedClusterRemembersItsLoss(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	forReleasesSince(t, "4d3ed20f", func(t *testing.T, dir string) {
		_, client := startListedCluster(t, dir, "loss-", "--replicas", "1")
		out := kvd(t, append([]string{"node", "ls", "-o", "json"}, client...)...)
		if !strings.Contains(out, ring.LastLoss) {
			t.Errorf("the topology records no loss: %s", out)
		}
	})
}

// No request shows a marker, so this test decodes the stored object.
func TestReleasedMarkerOfARepeatedWrite(t *testing.T) {
	systemTest(t)
	forReleasesSince(t, "4d3ed20f", func(t *testing.T, dir string) {
		db, err := lsm.Open(filepath.Join(dir, "n3"), lsm.Options{ReadOnly: true})
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		key := []byte("repeated")
		part := ring.PartitionOf(key)
		stored, err := db.Get(slices.Concat([]byte{'d', byte(part >> 8), byte(part)}, key))
		if err != nil {
			t.Fatal(err)
		}
		if o, err := version.DecodeObject(stored); err != nil || len(o.Clock.Markers()) != 1 {
			t.Errorf("got %+v, %v; want one marker", o, err)
		}
	})
}

// checkReleasedCache compares a node with the file recorded.jsonl, which has the expiry times too.
func checkReleasedCache(t *testing.T, recorded string, n *kvdtest.Node, client []string) {
	t.Helper()
	same(t, sortedScan(t, client), lines(t, recorded+".jsonl"))
	converse(t, n.Ready.Redis,
		"TTL hidden", ":-1",
		"TTL {tag}a", ":-1",
		"ZRANK ranking a-member-of-a-large-sorted-set-2718", ":1718",
		"ZREM ranking a-member-of-a-large-sorted-set-1000 absent", ":1",
		"ZCOUNT ranking 0 3999", ":2999",
		"SELECT 2", "+OK",
		"GET {flushed}later", "$1\r\nv",
		"SETNX {flushed}1-1 again", ":1")
}

// checkPromotedVersions checks that a new key has a version above those of the mirror's source.
func checkPromotedVersions(t *testing.T, client []string) {
	t.Helper()
	kvd(t, append([]string{"put", "cfg/new", "v"}, client...)...)
	out := kvd(t, append([]string{"get", "cfg/new", "-o", "json"}, client...)...)
	var got struct{ Version uint64 }
	if err := json.Unmarshal([]byte(out), &got); err != nil || got.Version < 1<<40 {
		t.Errorf("got %s, %v; want a version above 2^40", out, err)
	}
}
