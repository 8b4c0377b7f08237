package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testaddr"
	"kvd/cmd/kvprove/testform"
	"kvd/netquic"
	"kvd/replication/connect"
	"kvd/replication/server"
)

// serve runs a node until the test ends.
func serve(t *testing.T, configs ...server.Config) *server.Server {
	t.Helper()
	t.Setenv("KVD_KNOWN_NODES", filepath.Join(t.TempDir(), "known_nodes"))
	nodes := make([]*server.Server, len(configs))
	err := testform.Together(len(configs), func(i int) error {
		configs[i].Dir = t.TempDir()
		s, err := server.Open(t.Context(), configs[i])
		if err != nil {
			return err
		}
		stopped := make(chan error)
		go func() { stopped <- s.Run(t.Context()) }()
		t.Cleanup(func() { <-stopped; _ = s.Close() })
		nodes[i] = s
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return nodes[0]
}

func TestClientURLOfStandaloneNode(t *testing.T) {
	testform.Slow(t)
	addr := serve(t, server.Config{Listen: testaddr.Free()}).Addr()
	for _, target := range []string{addr, "kvd://" + addr + "/?timeout=1m", "quic://" + addr} {
		r := results(t, "scan --keys 20 --ops 5 --verify --w ALL --target %s", target)[0]
		if text := warningsOf(r); !strings.Contains(text, "--w has no effect") || strings.Contains(text, "key order") {
			t.Errorf("%s: warnings %q", target, text)
		}
	}
	for args, want := range map[string]int{
		"ping --target kvd://ADDR?timeout=1ns --timeout 1m":               exitDone,
		"ping --target kvd://ADDR?pin=sha256:" + strings.Repeat("12", 32): exitFailed,
		"ping --target cluster://ADDR":                                    exitFailed,
		"ping --timeout 1s --target ADDR," + testaddr.Free():              exitFailed,
		"ping cas --target kvd://ADDR":                                    exitUsage,
		"ping --target quic://ADDR," + testaddr.Free():                    exitUsage,
	} {
		args = strings.ReplaceAll(args, "ADDR", addr) + " --ops 1"
		if code, _, stderr := kvbench(t, strings.Fields(args)...); code != want {
			t.Errorf("%s: exit %d, want %d: %s", args, code, want, stderr)
		}
	}
}

func TestClusterReportNamesNodesAndQuorums(t *testing.T) {
	testform.Slow(t)
	tls, a, b := t.TempDir(), testaddr.Free(), testaddr.Free()
	if _, err := netquic.CreateAuthority(tls); err != nil {
		t.Fatal(err)
	}
	cfg := server.Config{ID: "n1", TLSDir: tls, Cluster: "n1=" + a + ",n2=" + b, Buckets: "atomic=linearizable"}
	second := cfg
	second.ID = "n2"
	serve(t, cfg, second)
	list, page := testaddr.Free()+","+a, filepath.Join(t.TempDir(), "r.html") // the first address is down
	t.Setenv("KVD_TARGET", "")
	t.Setenv("KVD_ADDR", list)
	for args, want := range map[string]string{
		"ping --target kvd://" + list + "?tls=" + tls:      "R=1 W=2",
		"ping --w ONE --tls " + tls:                        "R=1 W=1",
		"cas --target cluster://" + list + " --tls " + tls: "R=2 W=2",
	} {
		want = "2 nodes (n1, n2), N=2 " + want
		_, stdout, stderr := kvbench(t, strings.Fields(args+" --ops 1 --r ONE --timeout 1m --html "+page)...)
		html, _ := os.ReadFile(page)
		if !strings.Contains(stdout, want) || !strings.Contains(string(html), want) || strings.Contains(stdout, tls) {
			t.Errorf("%s: want %q and no options of the URL:\n%s%s", args, want, stdout, stderr)
		}
	}
}

func TestTargetHasTheSyntaxOfTheGoClient(t *testing.T) {
	t.Setenv("KVD_KNOWN_NODES", filepath.Join(t.TempDir(), "known_nodes"))
	t.Chdir(t.TempDir())
	// Neither side connects, because the certificate directory does not exist.
	for _, url := range []string{"a?", "KVD://a:1/?", " a, b:2?", "[::1],[::1]:2?", "a?cert=app&zone=z&timeout=1s&",
		"?", "a,?", "a:x1?", "a:?", "::1?", "a/b?", "redis://a?", "u@a?", "a?zone=&", "a?zone=a&zone=b&",
		"a?keys=1&", "a?timeout=0&", "a?timeout=x&", "a?zone=%&", "a?zone=z#&"} {
		url += "tls=missing"
		_, err := connect.Dial(context.Background(), url)
		code, _, stderr := kvbench(t, "ping", "--target", url)
		if (code == exitUsage) != strings.Contains(err.Error(), "invalid kvd URL") {
			t.Errorf("%q: exit %d, %q, but the client reports: %v", url, code, stderr, err)
		}
	}
}

func TestPasswordInTargetIsNotPrinted(t *testing.T) {
	for _, target := range []string{"kvd://u:hunter2@a", "quic://hunter2@a:1", "redis://:hunter2@a:1",
		"kvd://a?password=hunter2", "kvd://u:1?hunter2@a", "host=a password=hunter2"} {
		t.Setenv("KVD_TARGET", target)
		for _, arg := range []string{"ping", "--help"} {
			// The missing directory prevents a connection if the target is accepted.
			code, stdout, stderr := kvbench(t, arg, "--tls", filepath.Join(t.TempDir(), "missing"))
			if code == exitFailed || strings.Contains(stdout+stderr, "hunter2") {
				t.Errorf("%s, %s: exit %d, %q", target, arg, code, stderr)
			}
		}
	}
}

func TestValueSizeAcceptsUnits(t *testing.T) {
	testform.Slow(t)
	for text, want := range map[string]int{"1k": 1000, "1.5kB": 1500, "4KiB": 4096,
		"0x400": 1024, "010": 8, "1_000": 1000} {
		r := results(t, "fillseq --target embedded:%s --keys 1 --value-size %s", t.TempDir(), text)[0]
		if r.ValueBytes != want {
			t.Errorf("--value-size %s is %d bytes, want %d", text, r.ValueBytes, want)
		}
	}
	for _, text := range []string{"1,5k", "1.5", "-1", "k", "", "4GiB", "15EiB"} {
		if code, _, _ := kvbench(t, "fillseq", "--target", "embedded:"+t.TempDir(), "--keys", "1",
			"--value-size", text); code != exitUsage {
			t.Errorf("--value-size %q: exit %d", text, code)
		}
	}
}
