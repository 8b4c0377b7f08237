package commands

import (
	"regexp"
	"testing"
)

func TestTxnCommand(t *testing.T) {
	n := startTestNode(t)
	const both = " --get atomic/a --get atomic/b"
	for _, c := range []struct {
		line, stdin string
		code        int
		output      string // a pattern for stdout followed by stderr
	}{
		{"--if-absent atomic/a --put atomic/a=x=1 --put atomic/b= --ttl 1h", "", 0, `^$`},
		{"--if-present atomic/a --if-absent atomic/b --del atomic/a -o raw" + both, "", 4,
			`^atomic/a\t\d+\tx=1\natomic/b\t\d+\t\nkvd txn: condition not met for key "atomic/b"`},
		{"--if-value atomic/b= --if-version atomic/a=0 --del atomic/a -o json", "", 4,
			`^\{"error":".*","failed_check":1,"reads":\[\],"writes":\[\]\}\n`},
		{"--if-value atomic/a=x=1 --del atomic/b --get atomic/a -o json", "", 0,
			`"value":"x=1","expires":".*"writes":\[\{"key":"atomic/b","version":"0"`},
		{both, "", 0, `^KEY +VERSION +VALUE\natomic/a +\d+ +x=1\natomic/b +0 +\(no value\)\n$`},
		{"-", `{"writes":[{"key":"atomic/=","value":"v"}]}`, 0, `^$`},
		{"--get atomic/=", "", 0, ` v\n$`},
		{"-", `{"writes":[{"key":"atomic/a"}]}`, 2, `writes\[0\]`},
		{"", "", 2, "is empty"},
		{"missing.json", "", 2, "missing.json"},
		{"--put atomic/a v", "", 2, "KEY=VALUE"},
		{"--if-revision atomic/a=x", "", 2, "unsigned integer"},
		{"--del atomic/a -", "", 2, "either flags or a file"},
		{"--del atomic/a --ttl 1h", "", 2, "only to --put"},
		{"--del atomic/a --put plain=v", "", 2, "linearizable"},
		{"--if-present atomic/a", "", 0, `^$`},
		{"--if-at-most atomic/n=0 --add atomic/n=5 --ttl 1h --get atomic/n", "", 0,
			`\natomic/n +0 +\(no value\)\natomic/n +\d+ +5\n$`},
		{"--if-at-least atomic/n=5 --add atomic/n=-5 -o json", "", 0, `"key":"atomic/n","value":"0","expires"`},
		{"--if-at-least atomic/n=5 --add atomic/n=-5", "", 4, `^kvd txn: condition not met`},
		{"--add atomic/n=1.5", "", 2, "64-bit integer"},
	} {
		code, stdout, stderr := n.run("txn "+c.line, c.stdin)
		if code != c.code || !regexp.MustCompile(c.output).MatchString(stdout+stderr) {
			t.Errorf("kvd txn %s: exit code %d, output:\n%s%s", c.line, code, stdout, stderr)
		}
	}
}

func TestTxnCommandAcrossPartitions(t *testing.T) {
	n := startTestNode(t, "--id", "n1", "--tls", "tls")
	t.Setenv("KVD_TLS", "tls")
	n.must("txn --put atomic/alice=100 --put atomic/bob=0", "")
	const transfer = "txn --if-at-least atomic/alice=60 --add atomic/alice=-60 --add atomic/bob=60 -o raw"
	sums := regexp.MustCompile(`^atomic/alice\t\d+\t40\natomic/bob\t\d+\t60\n$`)
	for range 2 {
		code, stdout, stderr := n.run(transfer+" --idempotency-key once", "")
		if code != 0 || !sums.MatchString(stdout) {
			t.Errorf("exit code %d, output:\n%s%s", code, stdout, stderr)
		}
	}
	if code, _, stderr := n.run(transfer, ""); code != 4 {
		t.Errorf("beyond the bound: exit code %d: %s", code, stderr)
	}
}
