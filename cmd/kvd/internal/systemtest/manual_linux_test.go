package systemtest

import (
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
)

// pageScript is set in the process that becomes the shell of a page.
const pageScript = "KVD_TEST_PAGE_SCRIPT"

// TestManual runs the commands of the manual. Each page runs in a copy of the source tree, with its
// own HOME and its own network namespace, in which every port is free.
func TestManual(t *testing.T) {
	if script := os.Getenv(pageScript); script != "" {
		becomeShell(t, script)
	}
	systemTest(t)
	testform.SkipRace(t, "the programs of the manual are not instrumented")
	skipUnlessLong(t, "builds and runs the programs of the manual")
	var pages []*manualPage
	work := t.TempDir()
	source := filepath.Join(work, "kvd") // one path for all pages, so that the build cache applies
	linkSource(t, source)
	for _, name := range kvdtest.ManualPages(t, root) {
		pages = append(pages, readPage(t, name, source))
	}
	// kvd is installed now so that the README's "go install" has nothing to compile while nodes run.
	// With -trimpath, the copy of the binary under test is already up to date.
	bin := filepath.Join(work, "bin")
	if err := os.CopyFS(bin, os.DirFS(binDir)); err != nil {
		t.Fatal(err)
	}
	env := manualEnv(t, bin)
	build := exec.Command("go", "install", "./cmd/kvd", "./cmd/kvbench", "./snippets/...")
	build.Dir, build.Env = source, env
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	t.Parallel()
	for _, p := range pages {
		t.Run(filepath.Base(p.name), func(t *testing.T) { p.run(t, source, env) })
	}
}

// manualEnv returns the environment for the code blocks. It keeps the caches of the go command
// available, and raises the request timeout for busy machines.
func manualEnv(t *testing.T, bin string) []string {
	t.Helper()
	env := append(demo.WithoutSettings(os.Environ()), "GOBIN="+bin, "KVD_TIMEOUT=1m",
		"PATH="+bin+":"+os.Getenv("PATH"))
	for _, name := range []string{"GOCACHE", "GOMODCACHE", "GOENV"} {
		dir, err := exec.Command("go", "env", name).Output()
		if err != nil {
			t.Fatal(err)
		}
		env = append(env, name+"="+strings.TrimSpace(string(dir)))
	}
	return env
}

// linkSource recreates dir with symbolic links to the source tree.
func linkSource(t *testing.T, dir string) {
	t.Helper()
	tree, err := filepath.Abs(root)
	if err := errors.Join(err, os.RemoveAll(dir), os.Mkdir(dir, 0o755)); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"README.md", "bench", "cmd", "compaction", "docs", "go.mod", "go.sum",
		"lsm", "netquic", "replication", "sstable", "wal"} {
		if err := os.Symlink(filepath.Join(tree, name), filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
}

type manualPage struct {
	name   string
	script string // keeps the line numbers of the page
}

// readPage converts the code blocks of a page into a shell script, and writes each Go program or
// fragment to its own package under dir.
func readPage(t *testing.T, name, dir string) *manualPage {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	if err != nil {
		t.Fatal(err)
	}
	var script, block []string
	fence, began := "", 0
	for i, line := range strings.Split(string(text), "\n") {
		mark, isFence := strings.CutPrefix(line, "```")
		run := ""
		switch {
		case isFence && fence == "":
			fence, began, block = "```"+mark, i+1, nil
		case isFence:
			if fence == "```go" {
				run = writeSnippet(t, dir, fmt.Sprintf("%s-%d", filepath.Base(name), began), block)
			}
			fence = ""
		case fence == "```sh":
			run = line
		case fence != "":
			block = append(block, line)
		}
		script = append(script, run)
	}
	return &manualPage{name: name, script: strings.Join(script, "\n")}
}

// writeSnippet writes a Go block to a package. It returns the command that runs the block, or ""
// for a fragment.
func writeSnippet(t *testing.T, dir, name string, lines []string) string {
	t.Helper()
	source, run := strings.Join(lines, "\n"), name
	if !strings.HasPrefix(source, "package main\n") {
		source, run = wrapFragment(t, name, source), ""
	}
	file := filepath.Join(dir, "snippets", name, "main.go")
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, []byte(source), 0o644); err != nil {
		t.Fatal(err)
	}
	return run
}

// wrapFragment wraps lines in a function whose parameters are the variables that the manual
// assumes: a context, a database, a cluster client, and an iterator over the store being migrated
// from. It adds a use of every variable that the lines declare.
func wrapFragment(t *testing.T, name, lines string) string {
	t.Helper()
	const around = `package snippet

import (
%s)

type iterator interface {
	First() bool
	Valid() bool
	Error() error
	Next() bool
	Key() []byte
	Value() []byte
}

func _(ctx context.Context, db *lsm.DB, c *client.ClusterClient, old iterator) (err error) {
	{
		%s
		%s
	}
	return err
}
`
	imports := ""
	for _, path := range []string{"bytes", "context", "errors", "fmt", "log", "net/http", "os", "testing",
		"time", "github.com/prometheus/client_golang/prometheus", "kvd/lsm", "kvd/lsm/vfs",
		"kvd/netquic", "kvd/replication/client", "kvd/replication/connect", "kvd/replication/server"} {
		if regexp.MustCompile(`\b` + filepath.Base(path) + `\.`).MatchString(lines + " context. lsm. client.") {
			imports += fmt.Sprintf("\t%q\n", path)
		}
	}
	file, err := parser.ParseFile(token.NewFileSet(), name, fmt.Sprintf(around, imports, lines, ""), 0)
	if err != nil {
		t.Fatalf("%v\n%s", err, lines)
	}
	uses := ""
	body := file.Decls[len(file.Decls)-1].(*ast.FuncDecl).Body.List[0].(*ast.BlockStmt)
	for _, statement := range body.List {
		if s, ok := statement.(*ast.AssignStmt); ok && s.Tok == token.DEFINE {
			for _, declared := range s.Lhs {
				if name := declared.(*ast.Ident).Name; name != "_" {
					uses += "_ = " + name + "\n"
				}
			}
		}
	}
	return fmt.Sprintf(around, imports, lines, uses)
}

// run executes the script of the page in a shell, and then kills the processes that it left
// running.
func (p *manualPage) run(t *testing.T, dir string, env []string) {
	if strings.TrimSpace(p.script) == "" {
		return
	}
	for _, tool := range []string{"curl", "jq"} {
		if _, err := exec.LookPath(tool); err != nil && strings.Contains(p.script, tool+" ") {
			t.Skip(err)
		}
	}
	linkSource(t, dir)
	home := t.TempDir()
	script := filepath.Join(home, filepath.Base(p.name))
	if err := os.WriteFile(script, []byte(p.script), 0o644); err != nil {
		t.Fatal(err)
	}
	output, err := os.Create(filepath.Join(home, "output"))
	if err != nil {
		t.Fatal(err)
	}
	defer output.Close()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	start := func(attributes *syscall.SysProcAttr) (*exec.Cmd, error) {
		cmd := exec.Command(self, "-test.run=^TestManual$")
		cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = dir, output, output, attributes
		cmd.Env = append(slices.Clone(env), "HOME="+home, pageScript+"="+script)
		return cmd, cmd.Start()
	}
	cmd, err := start(&syscall.SysProcAttr{
		Setpgid:     true,
		Cloneflags:  syscall.CLONE_NEWNET | syscall.CLONE_NEWPID | syscall.CLONE_NEWUSER,
		UidMappings: []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}},
		GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}},
	})
	if err != nil {
		p.skipIfPortsInUse(t, err)
		cmd, err = start(&syscall.SysProcAttr{Setpgid: true})
	}
	if err != nil {
		t.Fatal(err)
	}
	tooLong := time.AfterFunc(3*time.Minute, func() { _ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) })
	defer tooLong.Stop()
	err = cmd.Wait()
	// Wait until the process group is gone, because the next page may need its ports.
	for range 1000 {
		if syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) != nil {
			break
		}
		time.Sleep(10 * time.Millisecond)
	}
	out, _ := os.ReadFile(output.Name())
	if err != nil {
		t.Errorf("%v\n%s", err, out)
	} else {
		t.Logf("%s", out)
	}
}

// skipIfPortsInUse skips the page if its ports are in use. It is the fallback when no network
// namespace is available.
func (p *manualPage) skipIfPortsInUse(t *testing.T, reason error) {
	t.Helper()
	addrs := regexp.MustCompile(`127\.0\.0\.1:\d+`).FindAllString(p.script, -1)
	for _, addr := range append(addrs, "127.0.0.1:7400", "127.0.0.1:7401") {
		packets, err := net.ListenPacket("udp", addr)
		if err == nil {
			err = packets.Close()
		}
		stream, err2 := net.Listen("tcp", addr)
		if err2 == nil {
			err2 = stream.Close()
		}
		if err = errors.Join(err, err2); err != nil {
			t.Skipf("%v, and no network namespace is available: %v", err, reason)
		}
	}
}

// becomeShell replaces the test process with a shell that runs script.
func becomeShell(t *testing.T, script string) {
	if err := loopbackUp(); err != nil {
		t.Fatal(err)
	}
	shell, err := exec.LookPath("bash")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Unsetenv(pageScript); err != nil {
		t.Fatal(err)
	}
	env := append(os.Environ(), "PS4=+ "+filepath.Base(script)+":${LINENO}: ")
	t.Fatal(syscall.Exec(shell, []string{"bash", "-exo", "pipefail", script}, env))
}

// loopbackUp brings up the loopback interface, which is down in a new network namespace.
func loopbackUp() error {
	if lo, err := net.InterfaceByName("lo"); err != nil || lo.Flags&net.FlagUp != 0 {
		return err
	}
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	if err != nil {
		return err
	}
	defer unix.Close(socket)
	lo, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	lo.SetUint16(unix.IFF_UP)
	return unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, lo)
}
