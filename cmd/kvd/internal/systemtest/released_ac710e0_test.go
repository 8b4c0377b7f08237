package systemtest

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testaddr"
	"kvd/cmd/kvprove/testform"
	"kvd/netquic"
)

// The data that commit ac710e0 has written opens whole. testdata/released/ac710e0.tar.gz, made by
// ac710e0.sh beside it, has a standalone node and a cluster of three, all killed with a write that
// was only in the log. Each has tiered tables, values with an expiry, a counter, a Redis hash and a
// value with memcached flags:
//
//	standalone, n1, n2, n3   data directories
//	NAME-tier                the object store of "standalone" or "cluster"
//	NAME-backup              a backup
//	NAME.jsonl               what "kvd scan -o json" printed, sorted

func TestReleasedStandaloneNodeWithTier(t *testing.T) {
	systemTest(t)
	t.Parallel()
	dir := released(t, "ac710e0")
	n, client := startStandalone(t, dir, "standalone", "--tier", filepath.Join(dir, "standalone-tier"))
	checkReleasedValues(t, filepath.Join(dir, "standalone.jsonl"), n, client)
}

func TestReleasedBackupOfAStandaloneNode(t *testing.T) {
	systemTest(t)
	t.Parallel()
	dir := released(t, "ac710e0")
	backup := filepath.Join(dir, "standalone-backup")
	kvd(t, "backup", "verify", backup)
	kvd(t, "restore", backup, "--data", filepath.Join(dir, "restored"))
	n, client := startStandalone(t, dir, "restored")
	checkReleasedValues(t, filepath.Join(dir, "standalone.jsonl"), n, client)

	// The next backup shares tables with the old one, which is then pruned.
	kvd(t, append([]string{"backup", backup, "--take-over"}, client...)...)
	kvd(t, "backup", "prune", backup, "--keep", "1")
	weeksAgo := time.Now().AddDate(0, 0, -14)
	err := filepath.WalkDir(backup, func(name string, _ fs.DirEntry, err error) error {
		return errors.Join(err, os.Chtimes(name, weeksAgo, weeksAgo))
	})
	if err != nil {
		t.Fatal(err)
	}
	kvd(t, "backup", "prune", backup, "--keep", "1")
	if parts, _ := filepath.Glob(filepath.Join(backup, "backups/*/*.json")); len(parts) != 1 {
		t.Errorf("after the grace period there are the backups %q", parts)
	}
	kvd(t, "backup", "verify", backup)
}

func TestReleasedClusterWithTier(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	dir := released(t, "ac710e0")
	n, client := startListedCluster(t, dir, "", "--tier", filepath.Join(dir, "cluster-tier"))
	checkReleasedValues(t, filepath.Join(dir, "cluster.jsonl"), n, client)
}

func TestReleasedBackupOfACluster(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	dir := released(t, "ac710e0")
	n, client := restoreCluster(t, dir)
	checkReleasedValues(t, filepath.Join(dir, "cluster.jsonl"), n, client)
}

// restoreCluster restores and starts n1 to n3 from cluster-backup. It returns one of them, and the
// flags with which a client reaches it, which end with login.
func restoreCluster(t *testing.T, dir string, login ...string) (*kvdtest.Node, []string) {
	t.Helper()
	backup := filepath.Join(dir, "cluster-backup")
	kvd(t, "backup", "verify", backup)
	for _, id := range []string{"n1", "n2", "n3"} {
		kvd(t, "restore", backup, "--node", id, "--data", filepath.Join(dir, "restored-"+id))
	}
	n, client := startListedCluster(t, dir, "restored-")
	client = append(client, login...)
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(100 * time.Millisecond) {
		out, err := kvdCommand(append([]string{"node", "recover", "--yes"}, client...)...).CombinedOutput()
		if err == nil {
			return n, client
		}
		if time.Now().After(deadline) { // it is refused until the nodes have connected
			t.Fatalf("kvd node recover: %v\n%s", err, out)
		}
	}
}

// startFrontEnds starts a node with the Redis and memcached front ends, until the test ends.
func startFrontEnds(t *testing.T, data string, args ...string) *kvdtest.Node {
	t.Helper()
	n, err := kvdtest.StartNode(append([]string{"serve", "-o", "json", "--data", data, "--admin", "off",
		"--http", "off", "--redis", "127.0.0.1:0", "--memcached", "127.0.0.1:0"}, args...), data+".log")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { end(t, n) })
	return n
}

// startStandalone also returns the flags with which a client reaches the node.
func startStandalone(t *testing.T, dir, name string, args ...string) (*kvdtest.Node, []string) {
	t.Helper()
	n := startFrontEnds(t, filepath.Join(dir, name), append(args, "--listen", "127.0.0.1:0")...)
	pin, err := netquic.ReadPin(filepath.Join(dir, name, "tls", netquic.CertFile))
	if err != nil {
		t.Fatal(err)
	}
	return n, []string{"--addr", n.Ready.Listen, "--pin", pin.String(), "--timeout", "2m"}
}

// startListedCluster starts n1 to n3 on the directories prefix+ID. It returns one of them, and the
// flags with which a client reaches it.
func startListedCluster(t *testing.T, dir, prefix string, args ...string) (n *kvdtest.Node, client []string) {
	t.Helper()
	tls := filepath.Join(dir, "tls")
	kvd(t, "cert", "init", "--tls", tls)
	list := fmt.Sprintf("n1=%s,n2=%s,n3=%s", testaddr.Free(), testaddr.Free(), testaddr.Free())
	for _, id := range []string{"n1", "n2", "n3"} {
		n = startFrontEnds(t, filepath.Join(dir, prefix+id), append(args, "--id", id, "--cluster", list,
			"--tls", tls, "--buckets", "atomic=linearizable,session=lww")...)
	}
	return n, []string{"--addr", n.Ready.Listen, "--tls", tls, "--timeout", "2m"}
}

// checkReleasedValues compares all pairs with a recorded scan, then reads and changes the values of
// the front ends through their own protocols.
func checkReleasedValues(t *testing.T, scan string, n *kvdtest.Node, client []string) {
	t.Helper()
	got := strings.Split(strings.TrimSpace(kvd(t, append([]string{"scan", "-o", "json"}, client...)...)), "\n")
	slices.Sort(got)
	same(t, got, lines(t, scan))
	if sum := kvd(t, append([]string{"incr", "atomic/counter"}, client...)...); sum != "42\n" {
		t.Errorf("the counter is at %q", sum)
	}
	converse(t, n.Ready.Redis,
		"HMGET hash name city", "*2\r\n$3\r\nAda\r\n$6\r\nLondon",
		"HSET hash born 1815", ":1",
		"HLEN hash", ":3",
		"PEXPIRETIME hash", ":3786912000000",
		"SET lock thief NX", "$-1",
		"INCR counter", ":43")
	converse(t, n.Ready.Memcached, "get flagged", "VALUE flagged 42 5\r\nhello\r\nEND")
}

// converse sends commands over TCP; each is followed by the response that it must get.
func converse(t *testing.T, addr string, script ...string) {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(2 * time.Minute)); err != nil {
		t.Fatal(err)
	}
	responses := bufio.NewReader(conn)
	for i := 0; i < len(script); i += 2 {
		if _, err := io.WriteString(conn, script[i]+"\r\n"); err != nil {
			t.Fatal(err)
		}
		for want := range strings.SplitSeq(script[i+1], "\r\n") {
			if got, err := responses.ReadString('\n'); got != want+"\r\n" {
				t.Fatalf("%s: %q, %v; want %q", script[i], got, err, want)
			}
		}
	}
}
