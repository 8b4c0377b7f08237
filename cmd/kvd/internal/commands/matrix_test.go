package commands

import (
	"bufio"
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvprove/testform"
)

var withAllCallers = flag.Bool("all-callers", false, "run each command as every caller, not only as the "+
	"strongest one that it refuses and the weakest one that it serves, and also against a standalone node")

// The callers that a command serves. The rights of the users are on the prefix atomic/. allCallers
// is ordered from the weakest to the strongest, and each other list has the last callers of it.
var (
	administrators = []string{"administrator"}
	writers        = []string{"administrator", "read-write"}
	readers        = []string{"administrator", "read-write", "read-only"}
	allUsers       = []string{"administrator", "read-write", "read-only", "other-prefix"}
	allCallers     = []string{"anonymous", "revoked", "other-prefix", "read-only", "read-write", "administrator"}
)

// nodeCommands has a command line for each command that contacts a node, in the order in which they
// run. code is the exit code for a caller that is served: a cluster of one node rejects some changes,
// but only after it has authorized the caller. NEW is a path that does not exist.
var nodeCommands = []struct {
	line   string
	served []string
	code   int
}{
	{"put atomic/k 1", writers, 0},
	{"get atomic/k", readers, 0},
	{"incr atomic/k", writers, 0},
	{"txn --get atomic/k", readers, 0},
	{"txn --if-present atomic/k --put atomic/k=2", writers, 0},
	{"expire atomic/k --ttl 1h", writers, 0},
	{"scan --prefix atomic/", readers, 0},
	{"scan", administrators, 0},
	{"explain atomic/k", readers, 0},
	{"export --prefix atomic/ --jsonl NEW", readers, 0},
	{"import pairs.jsonl", writers, 0},
	{"del atomic/gone", writers, 0},
	{"del --prefix atomic/i --yes", writers, 0},

	{"status", allUsers, 0},
	{"health", allUsers, 0},
	{"ring", allUsers, 0},
	{"node ls", allUsers, 0},
	{"node watch", allUsers, 0},
	{"bucket ls", allUsers, 0},
	{"auth status", allUsers, 0},

	{"bucket set logs lww", administrators, 0},
	{"bucket feed atomic", administrators, 0},
	{"bucket cache atomic --off", administrators, 0},
	{"watch atomic/ --until-current", readers, 0},
	{"node buckets atomic=linearizable,logs=lww,more=lww --yes", administrators, 0},
	{"node settings backup=off", administrators, 0},
	{"node set n1 --weight 2 --yes", administrators, 0},
	{"node replicas 2 --yes", administrators, 2},
	{"node accept-loss --yes", administrators, 0},
	{"node pause", administrators, 0},
	{"node keep --yes", administrators, 0},
	{"node resume", administrators, 0},
	{"node abort --yes", administrators, 2},
	{"node drain n1 --yes", administrators, 2},
	{"node remove n1 --yes", administrators, 2},
	{"node decommission n1 --yes", administrators, 2},
	{"node replace n1 n9 --yes", administrators, 2},
	{"node recover --dead n9 --yes", administrators, 0},

	{"compact", administrators, 0},
	{"scrub", administrators, 0},
	{"checkpoint NEW", administrators, 0},
	{"backup BACKUP", administrators, 0},
	{"restore BACKUP --running --keep-rules --prefix restored/", administrators, 0},

	{"user add extra", administrators, 0},
	{"user ls", administrators, 0},
	{"user grant extra --read x", administrators, 0},
	{"user revoke extra --read x", administrators, 0},
	{"user rotate extra", administrators, 0},
	{"user rm extra", administrators, 0},
	{"auth enable", administrators, 0},
	{"auth disable", administrators, 0},          // the test enables it again
	{"auth reset last --yes", administrators, 0}, // removes the callers
}

// localCommands need files, such as a data directory or the key of the CA, instead of a user.
var localCommands = []string{"serve", "demo", "config", "version", "trust", "adopt",
	"backup ls", "backup verify", "backup prune", "cert init", "cert node", "cert client", "cert ls",
	"debug wal", "debug sst", "debug manifest", "debug find", "debug verify", "debug salvage",
	"completion bash", "completion zsh", "completion fish", "completion powershell",
	"node invite", "setup init", "setup invite", "setup join", "setup client",
	"mirror run", "mirror status", "mirror wait", "mirror promote"} // these take their users from URLs

func TestEveryCommandIsClassified(t *testing.T) {
	root := RootCommand(cli.NewEnv(nil, nil))
	isClassified := map[*cobra.Command]bool{}
	lines := slices.Clone(localCommands)
	for _, c := range nodeCommands {
		lines = append(lines, c.line)
	}
	for i, line := range lines {
		cmd, _, err := root.Find(strings.Fields(line))
		if err != nil || cmd == root || i < len(localCommands) && cmd.CommandPath() != "kvd "+line {
			t.Fatalf("%q is not a command: %v", line, err)
		}
		isClassified[cmd] = true
		hasAddr := cmd.Flags().Lookup("addr") != nil
		if i < len(localCommands) && hasAddr && line != "node invite" { // it uses the key of the CA
			t.Errorf("%q has --addr, so it belongs in nodeCommands", line)
		}
	}
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		if !isClassified[cmd] && (!cmd.HasSubCommands() || cmd.Flags().Lookup("addr") != nil) {
			t.Errorf("add %q to nodeCommands or localCommands", cmd.CommandPath())
		}
		for _, sub := range cmd.Commands() {
			visit(sub)
		}
	}
	visit(root)
}

// testNode is "kvd serve" in this process. Commands run in its directory.
type testNode struct {
	t    *testing.T
	addr string
}

func startTestNode(t *testing.T, flags ...string) *testNode {
	t.Chdir(t.TempDir())
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "KVD_") {
			t.Setenv(name, "")
		}
	}
	t.Setenv("KVD_KNOWN_NODES", "known_nodes")
	t.Setenv("KVD_TIMEOUT", "1m") // allows for a busy machine
	stdin, stop := io.Pipe()
	ready, stdout := io.Pipe()
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer stdout.Close()
		Run(append(strings.Fields("serve -o json --with-stdin --data data --listen 127.0.0.1:0 --admin off "+
			"--http off --memtable 1MiB"), flags...), stdin, stdout, io.Discard)
	}()
	t.Cleanup(func() { stop.Close(); <-done })
	var line cli.ReadyLine
	if err := json.NewDecoder(bufio.NewReader(ready)).Decode(&line); err != nil {
		t.Fatalf("the node did not start: %v", err)
	}
	return &testNode{t, line.Listen}
}

func (n *testNode) run(line, stdin string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	args := strings.Fields(line)
	if args[0] != "cert" {
		args = append(args, "--addr", n.addr)
	}
	return Run(args, strings.NewReader(stdin), &out, &errs), out.String(), errs.String()
}

func (n *testNode) must(line, stdin string) string {
	n.t.Helper()
	code, stdout, stderr := n.run(line, stdin)
	if code != 0 {
		n.t.Fatalf("kvd %s: exit code %d: %s", line, code, stderr)
	}
	return stdout
}

func TestCommandAuthorizationMatrix(t *testing.T) {
	testform.Slow(t)
	t.Run("cluster", func(t *testing.T) {
		checkMatrix(t, startTestNode(t, "--id=n1", "--tls=tls", "--replicas=1", "--buckets=atomic=linearizable"), nil)
	})
	if *withAllCallers {
		t.Run("standalone", func(t *testing.T) { // a secure node refuses to disable authentication
			checkMatrix(t, startTestNode(t, "--secure", "--tls=tls"), regexp.MustCompile("^node [^l]|^auth disable"))
		})
	}
}

// checkMatrix runs nodeCommands, except for the lines that skip matches. skip may be nil.
func checkMatrix(t *testing.T, n *testNode, skip *regexp.Regexp) {
	t.Setenv("KVD_TLS", "tls")
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		if code, _, _ := n.run("health --cert n1", ""); code == 0 {
			break
		}
	}
	// The revoked caller has a certificate, because the node delays each refusal of a token.
	credentials := map[string]string{"revoked": " --cert revoked"}
	for user, rights := range map[string]string{"administrator": "--admin", "read-only": "--read atomic/",
		"read-write": "--read-write atomic/", "other-prefix": "--read-write other/"} {
		n.must(fmt.Sprintf("user add %s %s --token-out %[1]s --cert n1", user, rights), "")
		credentials[user] = " --token-file " + user
	}
	n.must("cert client revoked", "")
	n.must("user add revoked --admin --cert-only --cert n1", "")
	n.must("auth enable --cert n1", "")
	n.must("user rm revoked --cert revoked", "")
	if err := os.WriteFile("pairs.jsonl", []byte(`{"key":"atomic/i","value":"v"}`+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	dir, isDenial := t.TempDir(), regexp.MustCompile("authentication required|permission denied")
	for i, c := range nodeCommands {
		if skip != nil && skip.MatchString(c.line) {
			continue
		}
		callers := allCallers
		if first := len(allCallers) - len(c.served); !*withAllCallers {
			callers = allCallers[first-1 : first+1]
		}
		for _, caller := range callers {
			created := filepath.Join(dir, fmt.Sprint(i, caller))
			line := strings.NewReplacer("NEW", created, "BACKUP", filepath.Join(dir, "backup")).Replace(c.line)
			code, stdout, stderr := n.run(line+credentials[caller], "")
			want, isServed := 6, slices.Contains(c.served, caller)
			if isServed {
				want = c.code
			} else if strings.Contains(stderr, "import incomplete") {
				want = 1 // other batches may have been written
			}
			if code != want || isDenial.MatchString(stderr) == isServed {
				t.Errorf("kvd %s as %s: exit code %d, want %d: %s%s", c.line, caller, code, want, stdout, stderr)
			}
			if _, err := os.Stat(created); err == nil && !isServed {
				t.Errorf("kvd %s as %s has created its output", c.line, caller)
			}
			if !slices.Contains(readers, caller) && strings.Contains(stdout, "atomic/k") {
				t.Errorf("kvd %s reveals a key to %s: %s", c.line, caller, stdout)
			}
		}
		if c.line == "auth disable" {
			n.must("auth enable --token-file administrator", "")
		}
	}
}
