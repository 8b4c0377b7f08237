package main

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"kvd/bench"
	"kvd/cmd/kvprove/testaddr"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/server"
)

// results runs a command line that must succeed.
func results(t *testing.T, format string, args ...any) []*bench.Result {
	t.Helper()
	line := fmt.Sprintf(format, args...)
	code, stdout, stderr := kvbench(t, strings.Fields(line+" --json -")...)
	var report bench.Report
	if err := json.Unmarshal([]byte(stdout), &report); code != exitDone || err != nil {
		t.Fatalf("kvbench %s: exit %d, %v: %s", line, code, err, stderr)
	}
	return report.Results
}

func warningsOf(r *bench.Result) string { return strings.Join(r.Warnings, "\n") }

func TestReadsHaveTheRequestedValueSize(t *testing.T) {
	for _, size := range []int{100, 0} {
		dir := t.TempDir()
		r := results(t, "readrandom --target embedded:%s --keys 20 --ops 10 --value-size %d", dir, size)[0]
		if got := r.Operations[0].Bytes; r.ValueBytes != size || got != uint64(10*(16+size)) {
			t.Errorf("--value-size %d: reported %d, and read %d bytes", size, r.ValueBytes, got)
		}
	}
}

func TestReadsDoNotOverwriteValuesOfAnotherSize(t *testing.T) {
	dir := t.TempDir()
	results(t, "fillrandom --target embedded:%s --keys 20 --workers 1 --value-size 1000", dir)
	r := results(t, "readrandom --target embedded:%s --keys 20 --workers 1 --ops 10 --verify", dir)[0]
	if got := r.Operations[0].Bytes; got != 10*1016 || !strings.Contains(warningsOf(r), "1,016 B per pair") {
		t.Errorf("read %d bytes, warnings %q", got, r.Warnings)
	}
}

func TestWorkloadsDoNotRepeatEachOthersKeys(t *testing.T) {
	r := results(t, "readrandom readrandom --target embedded:%s --keys 20 --ops 10 --workers 1", t.TempDir())
	if r[0].Hash == r[1].Hash {
		t.Error("both workloads read the same keys")
	}
}

func TestIgnoredFlagsAreReported(t *testing.T) {
	flags := "--r=ONE --w=ALL --zone=a --lanes=2 --connections=2 --timeout=1s --read-ratio=1 " +
		"--scan-keys=5 --warmup=1s --ops=11 --verify=true"
	r := results(t, "fillseq --target embedded:%s --keys 10 --workers 1 --cache 1 %s", t.TempDir(), flags)[0]
	for flag := range strings.FieldsSeq(flags + " --cache=1") {
		name, _, _ := strings.Cut(flag, "=")
		if strings.Contains(warningsOf(r), name+" ") == (name == "--cache") {
			t.Errorf("%s: warnings %q", name, r.Warnings)
		}
	}
}

// Sixteen workers contend for three accounts. The scan shows that the accounts are apart from the loaded keys.
func TestEmbeddedTransfersKeepTheTotal(t *testing.T) {
	r := results(t, "transfer fullscan --target embedded:%s --keys 3 --ops 200 --durability nosync", t.TempDir())
	if total := (bench.Stat{Name: "total", Value: "3000000000, unchanged"}); r[0].Ops() != 200 ||
		!slices.Contains(r[0].TargetStats, total) || r[0].Durability != "nosync" {
		t.Errorf("%d transfers with %s: %v", r[0].Ops(), r[0].Durability, r[0].TargetStats)
	}
	if got := r[1].Operations[0].Entries; got != 200*3 {
		t.Errorf("200 scans of 3 keys read %d pairs", got)
	}
}

// forger is a store whose transfers empty the first account.
type forger struct{ store }

func (f forger) Transfer(from, _ []byte, _ int64) error {
	return f.SetBalances([][]byte{from}, []byte("0"))
}

func TestWrongTotalFailsTheSession(t *testing.T) {
	st, err := openEmbedded(t.Context(), t.TempDir(), lsm.NoSync, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	m := &session{settings: &settings{keys: 2, ops: 1, workers: 1}, store: forger{st}, stderr: io.Discard,
		progress: newProgress(io.Discard)}
	const want = "the balances add up to 1000000000 instead of 2000000000"
	if err := m.workload(t.Context(), "transfer"); err == nil || m.report.Results[0].Offence != want {
		t.Errorf("%v: %+v", err, m.report.Results)
	}
}

// A cluster of one member has partitions, and its counters include every request.
func TestClusterAgreesWithItsCounters(t *testing.T) {
	tls, addr := t.TempDir(), testaddr.Free()
	if _, err := netquic.CreateAuthority(tls); err != nil {
		t.Fatal(err)
	}
	s := serve(t, server.Config{ID: "n1", TLSDir: tls, Cluster: "n1=" + addr, Buckets: "atomic=linearizable"})
	on := func(scheme, args string) []*bench.Result {
		t.Helper()
		return results(t, "%s --target %s://%s --tls %s --keys 50 --timeout 1m", args, scheme, addr, tls)
	}

	r := on("cluster", "scan fullscan ycsb-e --ops 8 --workers 1 --verify")
	if got := r[1].Operations[0].Entries; got != 8*50 {
		t.Errorf("8 full scans of 50 keys read %d pairs", got)
	}

	before := s.Status().Requests["ping"]
	r = on("cluster", "ping --ops 200 --zone nowhere")
	if got := s.Status().Requests["ping"] - before; got != 200 {
		t.Errorf("%d of 200 pings reached the node", got)
	}
	if !strings.Contains(warningsOf(r[0]), "--zone") {
		t.Errorf("unknown zone: warnings %q", r[0].Warnings)
	}

	r = on("cluster", "cas --ops 2 --durability nosync --verify")
	if r[0].Durability != "sync" || r[0].Verified || !strings.Contains(warningsOf(r[0]), "--durability") {
		t.Errorf("cas: durability %s, verified %v, warnings %q", r[0].Durability, r[0].Verified, r[0].Warnings)
	}

	r = on("quic", "ping --ops 1 --cache 1")
	if text := warningsOf(r[0]); !strings.Contains(text, "member of a cluster") || !strings.Contains(text, "--cache") {
		t.Errorf("one member: warnings %q", text)
	}
}
