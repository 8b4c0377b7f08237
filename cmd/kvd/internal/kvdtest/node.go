package kvdtest

import (
	"bufio"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvprove/testform"
)

// StartTimeout is the time after which a starting node counts as hung. A start with little data
// takes milliseconds, but a busy disk can stall every process for most of a minute.
const StartTimeout = 3 * time.Minute

// Configure prepares a test binary for tests with processes. TestMain must call it before the flags
// are parsed, so that an explicit -parallel takes precedence.
func Configure() {
	// A race-enabled process otherwise sleeps a second before it exits, and there are hundreds.
	if err := os.Setenv("GORACE", "atexit_sleep_ms=0"); err != nil {
		panic(err)
	}

	// Once the processors are saturated, more parallel tests only make requests miss deadlines.
	parallel := runtime.GOMAXPROCS(0)
	switch {
	case testform.Race: // even an idle cluster keeps a processor busy
	case os.Getenv("KVD_TEST_SYSTEM") != "": // clusters under load rarely wait
		parallel++
	default: // single nodes and commands wait for each other most of the time
		parallel += 4
	}

	if err := flag.Set("test.parallel", strconv.Itoa(parallel)); err != nil {
		panic(err)
	}
}

// Node is the process of a started node.
type Node struct {
	Cmd   *exec.Cmd
	Ready cli.ReadyLine
}

// StartNode starts a node with the kvd in PATH and waits until it serves.
func StartNode(args []string, logName string) (*Node, error) {
	return StartNodeOf("kvd", args, logName)
}

// StartNodeOf starts a node with the given kvd binary and waits until it serves.
func StartNodeOf(binary string, args []string, logName string) (*Node, error) {
	return startNode([]string{binary}, args, logName, 0)
}

var errHung = errors.New("timed out")

// startNode runs program with args. Unless timeout is 0, it kills a node that does not serve in
// time, and returns errHung.
func startNode(program, args []string, logName string, timeout time.Duration) (*Node, error) {
	known := filepath.Join(filepath.Dir(logName), "known_nodes")
	args = slices.Insert(slices.Clone(args), 1, "--known-nodes", known, "--with-stdin")
	n := &Node{Cmd: exec.Command(program[0], slices.Concat(program[1:], args)...)}
	// The pipe is never written to. It closes when this process exits, which stops the node.
	if _, err := n.Cmd.StdinPipe(); err != nil {
		return nil, err
	}

	n.Cmd.Env = demo.WithoutSettings(os.Environ())
	log, err := os.OpenFile(logName, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, err
	}
	defer log.Close()

	n.Cmd.Stderr = log
	stdout, err := n.Cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := n.Cmd.Start(); err != nil {
		return nil, err
	}

	var watchdog *time.Timer
	if timeout > 0 {
		watchdog = time.AfterFunc(timeout, func() { _ = n.Cmd.Process.Kill() })
	}

	line, err := bufio.NewReader(stdout).ReadBytes('\n')
	if watchdog != nil && !watchdog.Stop() {
		err = errHung
	}
	if err == nil {
		err = json.Unmarshal(line, &n.Ready)
	}

	if err != nil {
		_ = n.Cmd.Process.Kill()
		exit := n.Cmd.Wait()
		output, _ := os.ReadFile(logName)
		return nil, fmt.Errorf("node did not start: %w (%v): %s", err, exit, output)
	}
	return n, nil
}
