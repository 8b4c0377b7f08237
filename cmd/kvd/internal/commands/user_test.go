package commands

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/access"
	"kvd/replication/wire"
)

func TestUserCommands(t *testing.T) {
	testform.Slow(t)
	n := startTestNode(t)
	n.must(`user add a b --read-write app/ --read "\xff\x00" --token-out tokens`, "")
	info, err := os.Stat("tokens")
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Fatal(info, err)
	}
	tokens, _ := os.ReadFile("tokens")
	t.Setenv("KVD_TOKEN", strings.Fields(string(tokens))[3])
	if got := n.must("auth status -o json", ""); !strings.Contains(got, `"name":"b","authenticated":true`) {
		t.Errorf("the second token belongs to %s", got)
	}
	t.Setenv("KVD_TOKEN", "")

	before := n.must("user ls -o json", "")
	for _, x := range []struct{ line, stdin, want string }{
		{"user add", "", "at least one user"},
		{"user add c a --token-out refused", "", `"a" already exists`},
		{"user add c c --token-out refused", "", "listed twice"},
		{"user add c/d", "", "invalid user name"},
		{"user add c --token-out tokens", "", "already exists"},
		{"user add c --cert-only --token-out refused", "", "no token is generated"},
		{"user add c --read app/*", "", "not a pattern"},
		{"user add c --read --admin", "", "--read needs a value"},
		{"user add c --read " + strings.Repeat("p", access.MaxPrefixBytes+1), "", "exceeds the limit"},
		{"user add c --from -", "", "cannot be combined"},
		{"user add --from -", `{"name":"c","grants":[{"rights":"read"}]}`, "entry 1: a grant needs"},
		{"user add --from -", `{"name":"c"} {"name":"d","admins":true}`, "entry 2: json: unknown field"},
		{"user grant a", "", "name the rights"},
		{"user revoke a --read app", "", "exactly the prefix"},
		{"user rotate c --token-out refused", "", "does not exist"},
		{"user rotate a --overlap -1s", "", "overlap must be"},
		{"user ls c", "", "does not exist"},
		{"auth reset c", "", "add --yes"},
	} {
		code, stdout, stderr := n.run(x.line, x.stdin)
		if _, err := os.Stat("refused"); code != 2 || stdout != "" || !strings.Contains(stderr, x.want) || err == nil {
			t.Errorf("kvd %.60s: exit code %d, stdout %q, stderr %q, token file: %v", x.line, code, stdout, stderr, err)
		}
	}
	if after, _ := os.ReadFile("tokens"); string(after) != string(tokens) || n.must("user ls -o json", "") != before {
		t.Error("a refused command has changed the users or a token file")
	}

	n.must("user rm a", "")
	n.must("user rm b", "")
	n.must("user add --from -", before)
	if got := n.must("user ls -o json", ""); got != before {
		t.Errorf("the users are %s, want %s", got, before)
	}
}

func TestUserGetsAnExistingToken(t *testing.T) {
	n := startTestNode(t)
	first := access.NewToken()
	for file, text := range map[string]string{"first": first, "second": access.NewToken(), "short": first[:30]} {
		if err := os.WriteFile(file, []byte(text+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	n.must("user add b", "")
	for _, x := range []struct{ verb, user, file string }{{"add", "a", "first"}, {"rotate", "b", "second"}} {
		for range 2 { // a repetition has no effect
			line := fmt.Sprintf("user %s %s --token-in %s", x.verb, x.user, x.file)
			if got := n.must(line, ""); strings.Contains(got, access.TokenPrefix) {
				t.Errorf("kvd %s prints a token: %s", line, got)
			}
		}
		got := n.must("auth status -o json --token-file "+x.file, "")
		if !strings.Contains(got, `"name":"`+x.user+`","authenticated":true`) {
			t.Errorf("the %s token belongs to %s", x.file, got)
		}
	}
	for line, want := range map[string]string{
		"user add c --token-in first":                 `"a" and "c" cannot share`,
		"user rotate a --token-in second":             `"a" and "b" cannot share`,
		"user add c --token-in short":                 "malformed",
		"user add c --token-in missing":               "no such file",
		"user add c --token-in " + first:              "not a token",
		"user add c d --token-in first":               "exactly one user",
		"user add c --cert-only --token-in first":     "certificate-only",
		"user add c --token-in first --token-out new": "cannot be combined",
	} {
		code, _, stderr := n.run(line, "")
		if code != 2 || !strings.Contains(stderr, want) || strings.Contains(stderr, first[:30]) {
			t.Errorf("kvd %s: exit code %d, stderr %q", line, code, stderr)
		}
	}
	if _, err := os.Stat("first"); err != nil {
		t.Errorf("a refused command has removed its input: %v", err)
	}
}

func TestTokenIsKeptIfTheOutcomeIsUnknown(t *testing.T) {
	for _, file := range []string{"", filepath.Join(t.TempDir(), "token")} {
		var stdout, stderr strings.Builder
		env, tokens := cli.NewEnv(&stdout, &stderr), newTokens{file: file}
		env.Output = cli.OutputRaw
		change := access.Change{Do: access.RotateToken, Name: "app", Token: tokens.generate("app"), Overlap: time.Hour}
		if err := tokens.writeFile(); err != nil {
			t.Fatal(err)
		}
		err := tokens.deliver(env, &change, fmt.Errorf("%w: timeout", wire.ErrInDoubt))
		stored, _ := os.ReadFile(file)
		if access.HashToken(strings.TrimSpace(stdout.String()+string(stored))) != change.Token {
			t.Errorf("the token is lost: stdout %q, file %q", stdout.String(), stored)
		}
		if !errors.Is(err, wire.ErrInDoubt) || !strings.Contains(stderr.String(), "Do not repeat") {
			t.Errorf("error %v, stderr %q", err, stderr.String())
		}
	}
}

func TestAddMoreUsersThanFitInAPage(t *testing.T) {
	const count = 1100
	n := startTestNode(t)
	var users strings.Builder
	for i := range count {
		fmt.Fprintf(&users, `{"name":"u%d","grants":[{"prefix":"u%[1]d/","rights":"read-write"}]}`+"\n", i)
	}
	tokens := strings.Fields(n.must("user add --from - -o raw", users.String()))
	if listed := strings.Count(n.must("user ls -o raw", ""), "\n"); len(tokens) != count || listed != count {
		t.Fatalf("%d tokens and %d users", len(tokens), listed)
	}
	n.must("user grant u0 --admin", "")
	n.must("auth enable --token-file data/tls/operator.token", "")
	t.Setenv("KVD_TOKEN", tokens[count-1])
	n.must("put u1099/k v", "")
	if code, _, stderr := n.run("put u1098/k v", ""); code != 6 {
		t.Errorf("exit code %d: %s", code, stderr)
	}
}

// FuzzReadUsers checks that the users of accepted input survive the output format of kvd user ls.
func FuzzReadUsers(f *testing.F) {
	f.Add(`{"name":"a","admin":true,"grants":[{"prefix":"","rights":"read"},{"prefix_b64":"/w==","rights":"write"}]}`)
	f.Add(`{"name":"a","has_token":false} {"name":"b","grants":[{"prefix":null}]}`)
	f.Fuzz(func(t *testing.T, input string) {
		users, _ := readUsers(strings.NewReader(input))
		for _, u := range users {
			line, _ := json.Marshal(makeUserJSON(&u))
			if again, err := readUsers(strings.NewReader(string(line))); !reflect.DeepEqual(again, []access.User{u}) {
				t.Errorf("%+v became %+v: %v", u, again, err)
			}
		}
	})
}
