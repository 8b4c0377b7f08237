package commands

import (
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/hashpages"
)

func TestDeleteOfARange(t *testing.T) {
	n := startTestNode(t)
	part := "a/\x00kvd\x00{7}h" + strings.Repeat("0f", 16) + "p3"
	if !hashpages.IsPart([]byte(part)) {
		t.Fatal("the keys of large hashes have changed")
	}
	for _, key := range []string{"a/1", "a/2", "a/3", "b/1", part} {
		n.must("put "+key+" v", "")
	}
	for _, line := range []string{"del", "del --prefix a/", "del a/1 --dry-run", "del a/1 --prefix b/ --yes",
		"del --all --prefix a/ --yes", "del --all=false --yes", "del --prefix a/ --to= --yes",
		"del --prefix a/ --if-value v --yes"} {
		if code, _, stderr := n.run(line, ""); code != 2 {
			t.Errorf("kvd %s: exit code %d: %s", line, code, stderr)
		}
	}
	for _, step := range [][2]string{
		{"del --all --dry-run", "would delete 4 keys in a/, b/"},
		{"scan --prefix a/ --reverse --limit 2 --keys-only", "a/3\na/2"},
		{"del --prefix a/ --to a/3 --yes -o json", `{"deleted":2}`},
		{"del --all --yes", "deleted 2 keys"},
		{"get " + part, "v"},
	} {
		if got := strings.TrimSpace(n.must(step[0], "")); got != step[1] {
			t.Errorf("kvd %s: %q, want %q", step[0], got, step[1])
		}
	}
}

func TestDelWithOneBoundSparesOtherBuckets(t *testing.T) {
	n := startTestNode(t)
	for _, key := range []string{"cart/7", "logs/2030", "logs/2031", "user/1"} {
		n.must("put "+key+" v", "")
	}
	for _, line := range []string{"del --to logs/2031 --yes", "del --from logs/2031 --yes"} {
		if code, _, stderr := n.run(line, ""); code != 2 || !strings.Contains(stderr, "other buckets") {
			t.Errorf("kvd %s: exit code %d: %s", line, code, stderr)
		}
	}
	n.must("del --all --from logs/2031 --yes", "")
	if got := n.must("scan --keys-only", ""); got != "cart/7\nlogs/2030\n" {
		t.Errorf("the remaining keys are %q", got)
	}
}

func TestRangeDeleteNeedsWriteAccessToTheWholeRange(t *testing.T) {
	n := startTestNode(t)
	n.must("put a/1 v", "")
	n.must("user add admin --admin --token-out admin", "")
	n.must("user add app --read a --read-write a/ --token-out app", "")
	n.must("auth enable --token-file admin", "")
	if code, _, stderr := n.run("del --prefix a --yes --token-file app", ""); code != 6 {
		t.Errorf("exit code %d: %s", code, stderr)
	}
	n.must("get a/1 --token-file app", "")
}

// Each line is what a shell makes of a command with an unset variable.
func TestFlagIsNotTakenForAValue(t *testing.T) {
	n := startTestNode(t)
	n.must("put a/1 v", "")
	for _, line := range []string{
		"del --yes --from --to",
		"del --yes --from --to=a",
		"del --yes --from --dry-run",
		"del --yes --from -ojson",
		"del --yes --from -w1",
		"del --yes --from -wALL",
		"del --yes --from --",
		"del --yes --from -h",
		"del --yes --prefix -- --to --dry-run",
		"del --yes --from --output=json",
		"del atomic/k --idempotency-key --if-value=v",
		"put atomic/k v --idempotency-key --if-absent",
		"put atomic/k v --if-value --ttl=1h",
		"incr atomic/n --idempotency-key -ojson",
		"export --prefix --to=a",
		"cert init --config --help",
		"node set n1 --yes --zone --dry-run",
		"mirror run dr --accept-source --dry-run",
		"restore backup --data --running",
		"backup prune backup --config --help",
	} {
		if code, _, stderr := n.run(line, ""); code != 2 || !strings.Contains(stderr, "needs a value") {
			t.Errorf("kvd %s: exit code %d: %s", line, code, stderr)
		}
	}
	for _, bound := range []string{"--from=--to", "--from -1", "--from -old", "--from -west",
		"--from --other", "--to b"} {
		if out := n.must("del --dry-run "+bound, ""); !strings.HasPrefix(out, "would delete 1 key") {
			t.Errorf("%s: %s", bound, out)
		}
	}
	n.must("scan --prefix --to", "")
	n.must("del --dry-run --prefix --", "")
	n.must("txn --put atomic/k=--", "")
	n.must("del atomic/k --if-value --", "")
	n.must("txn --put atomic/k=--ttl", "")
	n.must("put atomic/k v --if-value=--ttl", "")
	n.must("incr atomic/n --idempotency-key -5", "")
	// The arguments after "--" are not flags.
	var out strings.Builder
	if Run([]string{"del", "--addr", n.addr, "--", "--from"}, nil, &out, &out) != 0 {
		t.Errorf("deleting the key --from: %s", &out)
	}
	n.must("user add dashes --read=--admin", "")
}

func TestRangeDeleteNamesItsBuckets(t *testing.T) {
	n := startTestNode(t)
	expect := func(want string) {
		t.Helper()
		if _, _, stderr := n.run("del --all --from logs/", ""); !strings.Contains(stderr, want) {
			t.Errorf("the confirmation lacks %q: %s", want, stderr)
		}
	}
	for _, key := range []string{"accounts/1", "logs/1", "logs/2", "plain", "users/1"} {
		n.must("put "+key+" v", "")
	}
	expect("This will delete 4 keys in the unnamed bucket, logs/, users/.")
	for c := 'a'; c <= 'r'; c++ {
		n.must("put x"+string(c)+"/1 v", "")
	}
	expect("xq/ and further buckets.")
}
