package bulk

import (
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/server"
)

// protectedNode is a node with authentication enabled. The user "app" may read and write app/, and
// the user "writer" may only write it.
type protectedNode struct {
	*server.Server
	dir string // has a token file for each user
}

func startProtected(t *testing.T, isMember bool) protectedNode {
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	c := server.Config{Dir: t.TempDir(), Listen: "127.0.0.1:0", Logger: slog.New(slog.DiscardHandler)}
	if isMember {
		c.ID, c.TLSDir = "n1", t.TempDir()
		check(netquic.CreateAuthority(c.TLSDir))
	}
	s, err := server.Open(t.Context(), c)
	check(nil, err)
	t.Cleanup(func() { check(nil, s.Close()) })
	go func() { _ = s.Run(t.Context()) }() // the requests below fail if it does
	s.Client().Timeout = time.Minute
	n, users := protectedNode{s, t.TempDir()}, s.Client().Users()
	for _, u := range []access.NewUser{{Name: "root", Admin: true},
		{Name: "app", Grants: []access.Grant{{Prefix: []byte("app/"), Rights: access.Read | access.Write}}},
		{Name: "writer", Grants: []access.Grant{{Prefix: []byte("app/"), Rights: access.Write}}}} {
		token, err := users.Add(t.Context(), u)
		check(nil, err)
		check(nil, os.WriteFile(filepath.Join(n.dir, u.Name), []byte(token), 0o600))
	}
	check(s.Client().Put(t.Context(), []byte("app0"), []byte("secret"), client.WriteOptions{}))
	check(users.Change(t.Context(), access.Change{Do: access.Enable}))
	return n
}

// run runs a command as a user.
func (n protectedNode) run(t *testing.T, user string, command func(*cli.Env) *cobra.Command, stdin string,
	args ...string) (code int, stdout, stderr string) {
	var out, errOut strings.Builder
	env := cli.NewEnv(&out, &errOut)
	env.Stdin = strings.NewReader(stdin)
	cmd := command(env)
	cmd.SetOut(io.Discard)
	cmd.SetErr(io.Discard)
	cmd.SetArgs(append(args, "--addr", n.Addr(), "--known-nodes", filepath.Join(n.dir, "known"),
		"--token-file", filepath.Join(n.dir, user), "--timeout", "1m"))
	code = env.ReportError(cmd, cmd.ExecuteContext(t.Context()))
	return code, out.String(), errOut.String()
}

func jsonLines(prefix string) (lines []string) {
	for i := range 20 {
		lines = append(lines, fmt.Sprintf(`{"key":"%s%02d","value":"v"}`, prefix, i))
	}
	return lines
}

func TestImportAndExportByRestrictedUser(t *testing.T) {
	for name, isMember := range map[string]bool{"standalone": false, "cluster": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, own := startProtected(t, isMember), jsonLines("app/")
			load := func(user string, lines []string, wantCode int, want string, args ...string) {
				t.Helper()
				code, stdout, stderr := n.run(t, user, ImportCommand, strings.Join(lines, "\n"),
					append(args, "--jsonl", "-")...)
				if code != wantCode || !strings.Contains(stdout+stderr, want) {
					t.Errorf("import %v as %s: exit code %d, %s%s", args, user, code, stdout, stderr)
				}
			}
			load("app", own, 0, "20 verified")
			load("app", own, 0, "20 already present", "--resume")
			code, stdout, stderr := n.run(t, "app", ExportCommand, "", "--jsonl", "-", "--prefix", "app/")
			if code != 0 || !slices.Equal(slices.Sorted(strings.FieldsSeq(stdout)), own) {
				t.Errorf("export of the prefix: exit code %d, %s%s", code, stdout, stderr)
			}
			for user, prefix := range map[string]string{"app": "app", "writer": "app/"} {
				code, stdout, stderr := n.run(t, user, ExportCommand, "", "--jsonl", "-", "--prefix", prefix)
				if code != 6 || stdout != jsonform.IncompleteLine {
					t.Errorf("export of %s as %s: exit code %d, %s%s", prefix, user, code, stdout, stderr)
				}
			}

			// Exit code 6 promises that nothing was changed, which is not true of these imports.
			load("writer", jsonLines("app/w"), cli.ExitFailed, "--verify=false")
			load("app", append(jsonLines("app/x"), jsonLines("other/")...), cli.ExitFailed, "no write access")

			load("writer", own, 6, "no read access", "--resume")
			load("writer", jsonLines("app/w"), 0, "imported 20 pairs", "--verify=false")
			code, stdout, stderr = n.run(t, "root", ExportCommand, "", "--jsonl", "-", "--prefix", "other/")
			if code != 0 || stdout != "" {
				t.Errorf("keys outside the prefix: exit code %d, %s%s", code, stdout, stderr)
			}
		})
	}
}
