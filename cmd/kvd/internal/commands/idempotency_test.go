package commands

import (
	"strings"
	"testing"
)

// The user has rights only on the keys that it writes.
func TestWritesWithAnIdempotencyKey(t *testing.T) {
	n := startTestNode(t)
	n.must("user add admin --admin --token-out admin", "")
	n.must("user add app --read-write atomic/n --read-write plain --token-out app", "")
	n.must("auth enable --token-file admin", "")
	for _, step := range []struct {
		line   string
		code   int
		stdout string
	}{
		{"put atomic/n 5 --idempotency-key a", 0, ""},
		{"del atomic/n --idempotency-key b", 0, ""},
		{"txn --put atomic/n=7 --idempotency-key c", 0, ""},
		{"del atomic/n --if-value 8 --idempotency-key d", 4, ""},
		{"incr atomic/n --idempotency-key e", 0, "8"},

		{"put atomic/n 5 --idempotency-key a", 0, ""},
		{"del atomic/n --idempotency-key b", 0, ""},
		{"txn --put atomic/n=7 --idempotency-key c", 0, ""},
		{"del atomic/n --if-value 8 --idempotency-key d", 4, ""},
		{"incr atomic/n --idempotency-key e", 0, "8"},

		{"incr atomic/n 2 --idempotency-key e", 2, ""},
		{"incr atomic/n --idempotency-key=", 2, ""},
		{"put plain v --idempotency-key f", 2, ""},
		{"del --prefix atomic/n --yes --idempotency-key g", 2, ""},
		{"scan --prefix atomic/n --keys-only", 0, "atomic/n"},
		{"export --prefix atomic/n --jsonl -", 0, `{"key":"atomic/n","value":"8"}`},
	} {
		code, stdout, stderr := n.run(step.line+" --token-file app", "")
		if code != step.code || strings.TrimSpace(stdout) != step.stdout {
			t.Errorf("kvd %s: exit code %d, %q: %s", step.line, code, stdout, stderr)
		}
	}
}
