package kvdtest

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"kvd/cmd/kvprove/testaddr"
	"kvd/cmd/kvprove/testform"
)

// A script test is a .txtar file that package testscript runs: a list of commands and assertions,
// followed by the files that they need. $WORK is the temporary directory of a script. The functions
// named script... implement the additional commands of kvd's scripts. Their parameter neg is set if
// the command is negated with "!".

// RunScripts runs each .txtar file in dir as a parallel subtest.
func RunScripts(t *testing.T, dir string) {
	testscript.Run(t, testscript.Params{
		Dir: dir,
		Setup: func(e *testscript.Env) error {
			if err := makeReadable(e.WorkDir); err != nil {
				return err
			}

			e.Setenv("KVD_KNOWN_NODES", e.WorkDir+"/known_nodes")
			e.Setenv("GORACE", "atexit_sleep_ms=0")
			e.Setenv("KVD_TIMEOUT", "1m") // allows for a busy machine
			e.Setenv("TMPDIR", e.WorkDir)
			e.Setenv("GOROOT", "")
			if !hasSecondFileSystem() {
				return nil
			}

			dir, err := os.MkdirTemp(sharedMemory, "kvd-test-")
			e.Defer(func() { _ = os.RemoveAll(dir) })
			e.Setenv("ELSEWHERE", dir)
			return err
		},
		Condition: func(cond string) (bool, error) {
			switch cond {
			case "root":
				return os.Geteuid() == 0, nil
			case "elsewhere":
				return hasSecondFileSystem(), nil
			case "race":
				return testform.Race, nil
			case "slow":
				return testform.RunsSlowTests(), nil
			case "long":
				return testform.IsLong(), nil
			}
			return false, fmt.Errorf("unknown condition %q", cond)
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"node":     scriptNode,
			"stopnode": scriptStopNode,
			"member":   scriptMember,
			"ended":    scriptEnded,
			"status":   scriptStatus,
			"await":    scriptAwait,
			"repeat":   scriptRepeat,
			"httpget":  scriptHTTPGet,
			"curl":     scriptCurl,
			"flip":     scriptFlip,
			"glob":     scriptGlob,
			"mkfifo":   scriptFIFO,
			"address":  scriptAddress,
			"context":  scriptContext,
		},
	})
}

const sharedMemory = "/dev/shm"

// hasSecondFileSystem reports whether sharedMemory is on a different file system than the scripts.
// If so, $ELSEWHERE is a directory on it.
func hasSecondFileSystem() bool {
	var here, there syscall.Stat_t
	return syscall.Stat(os.TempDir(), &here) == nil && syscall.Stat(sharedMemory, &there) == nil &&
		here.Dev != there.Dev
}

// nodes maps the work directory of a script to its node, and WORK/NAME to the cluster member NAME.
// Scripts run in parallel.
var nodes = newNodeTable()

// scriptNode is "node [flags]": it starts a node on $WORK/data unless --data says otherwise, waits
// until it serves, and sets KVD_ADDR, ADMIN and HTTP.
func scriptNode(ts *testscript.TestScript, neg bool, args []string) {
	if neg {
		ts.Fatalf("use exec to see a node fail")
	}
	full := []string{"serve", "-o", "json", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0",
		"--data", ts.Getenv("WORK") + "/data"}
	n, err := StartNode(append(full, args...), ts.Getenv("WORK")+"/node.log")
	ts.Check(err)
	nodes.set(ts.Getenv("WORK"), n)
	ts.Defer(func() {
		_ = n.Cmd.Process.Kill()
		_ = n.Cmd.Wait()
	})
	ts.Setenv("KVD_ADDR", n.Ready.Listen)
	ts.Setenv("ADMIN", n.Ready.Admin)
	ts.Setenv("HTTP", n.Ready.HTTP)
}

// scriptMember is "member NAME [flags]": it starts a cluster member on $WORK/NAME, logging to
// $WORK/NAME.log, and waits until it serves. It sets $NAME to its address and $NAME_http to its
// HTTP URL. With a comma-separated list of names, it starts them together, each with its --id.
func scriptMember(ts *testscript.TestScript, neg bool, args []string) {
	names := strings.Split(args[0], ",")
	work := ts.Getenv("WORK")
	started := make([]*Node, len(names))
	err := testform.Together(len(names), func(i int) (err error) {
		dir := work + "/" + names[i]
		full := []string{"serve", "-o", "json", "--admin", "off", "--data", dir}
		if len(names) > 1 {
			full = append(full, "--id", names[i])
		}
		started[i], err = StartNode(append(full, args[1:]...), dir+".log")
		return err
	})

	for i, n := range started {
		if n == nil {
			continue
		}
		nodes.set(work+"/"+names[i], n)
		ts.Defer(func() {
			_ = n.Cmd.Process.Kill()
			_ = n.Cmd.Wait()
		})
		ts.Setenv(names[i], n.Ready.Listen)
		ts.Setenv(names[i]+"_http", n.Ready.HTTP)
	}
	ts.Check(err)
}

// scriptEnded is "ended NAME": it waits for the member to exit, with code 0 unless negated.
func scriptEnded(ts *testscript.TestScript, neg bool, args []string) {
	err := nodes.get(ts.Getenv("WORK") + "/" + args[0]).Cmd.Wait()
	if (err != nil) != neg {
		ts.Fatalf("%s exited: %v", args[0], err)
	}
}

// scriptStopNode is "stopnode [NAME] [KILL|INT]": it signals the node, or the member NAME. Except
// after KILL, the exit code must be 0.
func scriptStopNode(ts *testscript.TestScript, neg bool, args []string) {
	n := nodes.get(ts.Getenv("WORK"))
	if len(args) > 0 {
		if m := nodes.get(ts.Getenv("WORK") + "/" + args[0]); m != nil {
			n = m
			args = args[1:]
		}
	}

	signal := syscall.SIGTERM
	if len(args) == 1 && args[0] == "KILL" {
		signal = syscall.SIGKILL
	}
	if len(args) == 1 && args[0] == "INT" {
		signal = syscall.SIGINT
	}

	ts.Check(n.Cmd.Process.Signal(signal))
	err := n.Cmd.Wait()
	if signal != syscall.SIGKILL {
		ts.Check(err)
	}
}

// scriptStatus is "status N command...": the command must exit with N.
func scriptStatus(ts *testscript.TestScript, neg bool, args []string) {
	want, err := strconv.Atoi(args[0])
	ts.Check(err)
	got := 0
	err = ts.Exec(args[1], args[2:]...)
	if e, ok := errors.AsType[*exec.ExitError](err); ok {
		got = e.ExitCode()
	} else if err != nil {
		ts.Fatalf("%v", err)
	}
	if (got == want) == neg {
		ts.Fatalf("exit code %d, want %d; stderr: %s", got, want, ts.ReadFile("stderr"))
	}
}

// scriptAwait is "await PATTERN command...": it repeats the command until its output matches. It
// is for states that a node reaches in the background, such as having caught up.
func scriptAwait(ts *testscript.TestScript, neg bool, args []string) {
	pattern, err := regexp.Compile("(?m)" + args[0])
	ts.Check(err)
	for began := time.Now(); ; time.Sleep(200 * time.Millisecond) {
		err := ts.Exec(args[1], args[2:]...)
		if err == nil && pattern.MatchString(ts.ReadFile("stdout")) {
			return
		}
		if time.Since(began) > StartTimeout {
			ts.Fatalf("no match for %#q after %v: %v", args[0], StartTimeout, err)
		}
	}
}

// scriptRepeat is "repeat VAR TEXT N": it sets VAR to TEXT repeated N times. With @FILE in place of
// VAR, it writes a file.
func scriptRepeat(ts *testscript.TestScript, neg bool, args []string) {
	n, err := strconv.Atoi(args[2])
	ts.Check(err)
	text := strings.Repeat(args[1], n)
	if name, ok := strings.CutPrefix(args[0], "@"); ok {
		ts.Check(os.WriteFile(ts.MkAbs(name), []byte(text), 0o644))
		return
	}
	ts.Setenv(args[0], text)
}

// scriptHTTPGet is "httpget PATH CODE FILE": it writes the response of the admin endpoint to FILE.
func scriptHTTPGet(ts *testscript.TestScript, neg bool, args []string) {
	r, err := http.Get("http://" + ts.Getenv("ADMIN") + args[0])
	ts.Check(err)
	defer r.Body.Close()
	body, err := io.ReadAll(r.Body)
	ts.Check(err)
	if strconv.Itoa(r.StatusCode) != args[1] {
		ts.Fatalf("%s returned %s, want %s: %s", args[0], r.Status, args[1], body)
	}
	ts.Check(os.WriteFile(ts.MkAbs(args[2]), body, 0o644))
}

// scriptCurl is "curl CODE args...": it runs curl, writes the response to the files head and body,
// and sets ETAG.
func scriptCurl(ts *testscript.TestScript, neg bool, args []string) {
	body := ts.MkAbs("body")
	ts.Check(os.WriteFile(body, nil, 0o644)) // curl creates no file for an empty body
	ts.Check(ts.Exec("curl", append([]string{"-sS", "--noproxy", "*", "-o", body, "-D",
		ts.MkAbs("head"), "-w", "%{http_code}"}, args[1:]...)...))
	if code := ts.ReadFile("stdout"); code != args[0] {
		ts.Fatalf("status %s, want %s: %s", code, args[0], ts.ReadFile("body"))
	}
	_, tag, _ := strings.Cut(ts.ReadFile("head"), "\nEtag: ")
	tag, _, _ = strings.Cut(tag, "\r\n")
	ts.Setenv("ETAG", tag)
}

// scriptFlip is "flip FILE OFFSET": it corrupts one byte.
func scriptFlip(ts *testscript.TestScript, neg bool, args []string) {
	off, err := strconv.Atoi(args[1])
	ts.Check(err)
	name := ts.MkAbs(args[0])
	b, err := os.ReadFile(name)
	ts.Check(err)
	b[off] ^= 0x40
	ts.Check(os.WriteFile(name, b, 0o644))
}

// scriptFIFO is "mkfifo NAME": a named pipe, which an import must not hang on.
func scriptFIFO(ts *testscript.TestScript, neg bool, args []string) {
	ts.Check(syscall.Mkfifo(ts.MkAbs(args[0]), 0o644))
}

// scriptAddress is "address VAR": it sets VAR to a free address, for use in a member list.
func scriptAddress(ts *testscript.TestScript, neg bool, args []string) {
	ts.Setenv(args[0], testaddr.Free())
}

// scriptContext is "context VAR": it sets VAR to the causal context in the JSON on stdout.
func scriptContext(ts *testscript.TestScript, neg bool, args []string) {
	var got struct{ Context string }
	ts.Check(json.Unmarshal([]byte(ts.ReadFile("stdout")), &got))
	ts.Setenv(args[0], got.Context)
}

// scriptGlob is "glob VAR PATTERN": it sets VAR to the last file that matches.
func scriptGlob(ts *testscript.TestScript, neg bool, args []string) {
	names, err := filepath.Glob(ts.MkAbs(args[1]))
	ts.Check(err)
	if len(names) == 0 {
		ts.Fatalf("nothing matches %s", args[1])
	}
	ts.Setenv(args[0], names[len(names)-1])
}

type nodeTable struct {
	mu sync.Mutex
	m  map[string]*Node
}

func newNodeTable() *nodeTable { return &nodeTable{m: map[string]*Node{}} }

func (t *nodeTable) set(work string, n *Node) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.m[work] = n
}

func (t *nodeTable) get(work string) *Node {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.m[work]
}

// makeReadable gives the files of a script the same mode with every umask. Scripts rely on it to
// check that kvd refuses a secret that other users can read.
func makeReadable(dir string) error {
	return filepath.WalkDir(dir, func(name string, entry os.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		return os.Chmod(name, 0o644)
	})
}
