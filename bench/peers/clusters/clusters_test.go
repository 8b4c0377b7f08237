package main

import (
	"bytes"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestSmoke runs measurements of the working tree at tiny sizes, and checks only that they produce
// their figures.
func TestSmoke(t *testing.T) {
	if os.Getenv("KVD_TEST_LONG") == "" {
		t.Skip("builds kvd; set KVD_TEST_LONG=1 to run it")
	}
	t.Setenv("CGO_ENABLED", "0") // as in cmd/kvd/package/build, to share its compiled packages
	common := []string{"-cache", t.TempDir(), "-rounds=1", "-for=100ms", "-keys=100", "-callers=4"}
	if err := run(t.Context(), append([]string{"build"}, common...), io.Discard, t.Output()); err != nil {
		t.Fatal(err)
	}
	for command, want := range map[string]string{
		"requests -requests=put,cas,ycsb-f":       `YCSB F, nodes: 3, callers: 4 \| µs of CPU per request`,
		"latency -conditions=slow-disk -loads=50": `one disk 10ms slower, peak with 4 callers \| kops/s`,
		"transfers":                      `transfer, read first, callers: 4 \| kops/s`,
		"frontend":                       `SET, callers: 4, pipeline: 16 \| peer messages per command`,
		"http":                           `GET R=2, nodes: 3, callers: 4 \| kops/s`,
		"standalone -against=../../..":   `GET, cached, callers: 4 \| kops/s`,
		"watch -pause=100ms -watchers=2": `one watcher, 1000 writes/s \| kops/s`,
		"failover -rate=100":             `rolling restart \| ms longest wait`,
		"join -mb=1":                     `join at rest, 1 MB \| MB streamed`,
	} {
		args := slices.Concat(strings.Fields(command), common)
		t.Run(args[0], func(t *testing.T) {
			t.Parallel()
			var table bytes.Buffer
			if err := run(t.Context(), args, &table, t.Output()); err != nil {
				t.Fatal(err)
			}
			if !regexp.MustCompile(want + ` \| [0-9.]*[1-9]`).Match(table.Bytes()) {
				t.Errorf("no positive figure for %s in:\n%s", want, &table)
			}
		})
	}
}

func TestBadArgumentsAreRejected(t *testing.T) {
	for args, want := range map[string]string{
		"":                       "must be a measurement",
		"requests -callers=1,0":  "not a positive integer",
		"requests -requests=del": "not one of",
		"requests -for=0s":       "not a positive duration",
		"requests -control":      "requires -against",
		"requests put":           "unexpected argument",
		"standalone -peers=etcd": "only with redis",
		"standalone -peers=nats": "only with redis",
		"frontend -peers=nats":   "only with redis",
		"join -peers=redis":      "no other store",
	} {
		err := run(t.Context(), strings.Fields(args), io.Discard, io.Discard)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", args, err, want)
		}
	}
}

func TestTableHasMediansAndRatios(t *testing.T) {
	results := table{columns: []string{"old", "redis", "new"}, warnings: []string{"old: slow"}}
	for column, values := range map[string][]float64{"old": {900, 2, 4}, "new": {12, 8}} {
		for _, v := range values {
			results.add(row{"PUT", "kops/s"}, column, v)
		}
	}
	var got strings.Builder
	results.print(&got)
	const want = `| measurement | figure | old | redis | new | new / old | new / redis |
|---|---|---:|---:|---:|---:|---:|
| PUT | kops/s | 4.00 |  | 10.0 | 2.50 |  |

Warning: old: slow
`
	if got.String() != want {
		t.Errorf("got:\n%swant:\n%s", &got, want)
	}
}

func TestLineSumIgnoresOnlyOrderAndChunks(t *testing.T) {
	sum := func(chunks ...string) uint64 {
		var s lineSum
		for _, chunk := range chunks {
			_, _ = s.Write([]byte(chunk))
		}
		return s.sum
	}
	want := sum("ab\ncd\n")
	if sum("c", "d\na", "b", "\n") != want {
		t.Error("the same lines have different sums")
	}
	if sum("ab\nce\n") == want || sum("ab\nab\n") == want || sum("a\nbcd\n") == want {
		t.Error("different lines have the same sum")
	}
}

func TestParseRedisBenchmark(t *testing.T) {
	const header = `"test","rps","avg_latency_ms","p50_latency_ms","p95_latency_ms","p99_latency_ms"` + "\n"
	const good = header + `"SET","43478.26","0.060","0.047","0.071","0.135"`
	o, err := parseRedisBenchmark(good)
	if err != nil || o.OpsPerSecond != 43478.26 || o.P50Micros != 47 || o.P99Micros != 135 {
		t.Errorf("got %+v, %v", o, err)
	}
	for name, bad := range map[string]string{
		"no output":      "",
		"no header":      `"SET","43478.26"`,
		"short row":      header + `"SET","43478.26"`,
		"not a number":   strings.Replace(good, "0.135", "fast", 1),
		"missing column": strings.Replace(good, "p99", "p98", 1),
	} {
		if o, err := parseRedisBenchmark(bad); err == nil {
			t.Errorf("%s: got %+v, want an error", name, o)
		}
	}
}

func TestParseUDPSends(t *testing.T) {
	const names = "Udp: InDatagrams OutDatagrams\n"
	const lite = "UdpLite: InDatagrams OutDatagrams\nUdpLite: 1 2\n"
	if n, err := parseUDPSends(lite + names + "Udp: 3 4\n"); n != 4 || err != nil {
		t.Errorf("got %v, %v, want 4", n, err)
	}
	for _, bad := range []string{"", names + lite, names + "Udp: 3\n", names + "Udp: 3 x\n"} {
		if n, err := parseUDPSends(bad); err == nil {
			t.Errorf("%q: got %v, want an error", bad, n)
		}
	}
}
