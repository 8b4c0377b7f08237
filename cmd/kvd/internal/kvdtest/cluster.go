package kvdtest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvprove/testaddr"
	"kvd/netquic"
	"kvd/replication/client"
)

// Cluster is a set of kvd processes that share a directory and a certificate authority. When the
// test ends, it kills them and checks their logs.
type Cluster struct {
	Dir       string
	Authority *netquic.Authority // nil for a standalone node
	// Flags are passed to every member.
	Flags []string
	// Forbidden lists what no log may contain.
	Forbidden []string
	// StartTimeout and CommandTimeout detect a hang. 0 means no limit.
	StartTimeout, CommandTimeout time.Duration

	t       testing.TB
	members []*Member
}

// Member is a node of a Cluster. It keeps its address, its data and its log across restarts.
type Member struct {
	ID, Addr, Data, Log string
	Binary              string
	// Launcher, if set, is a command that prepares the process and then executes its arguments.
	Launcher []string

	// These describe the latest run.
	Ready  cli.ReadyLine
	PID    int
	Exited chan struct{}
	Exit   error // valid once Exited is closed

	process *os.Process // nil after Wait
}

// RevertWarning is in the log of a node that takes its disk for a reverted one.
const RevertWarning = "was reverted to an older image"

// NewCluster returns a cluster without members.
func NewCluster(t testing.TB) *Cluster {
	t.Helper()
	c := NewStandalone(t)
	var err error
	c.Authority, err = netquic.CreateAuthority(c.TLS())
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// NewStandalone returns a Cluster whose member runs as a standalone node.
func NewStandalone(t testing.TB) *Cluster {
	c := &Cluster{t: t, Dir: t.TempDir(),
		Forbidden: []string{"panic: ", "DATA RACE", "fatal error: ", RevertWarning}}
	t.Cleanup(func() {
		for _, m := range c.members {
			m.Kill()
			c.checkLog(m)
		}
		for _, m := range c.members {
			if t.Failed() {
				t.Logf("the log of %s ends with:\n%s", m.ID, m.LogTail(60))
			}
		}
	})
	return c
}

func (c *Cluster) checkLog(m *Member) {
	log, _ := os.ReadFile(m.Log) // a member that was never started has none
	for _, bad := range c.Forbidden {
		if at := strings.Index(string(log), bad); at >= 0 {
			c.t.Errorf("%s logged: %.4000s", m.ID, log[max(0, at-200):])
		}
	}
}

// Path returns the path of a file in the directory of the cluster.
func (c *Cluster) Path(name string) string { return filepath.Join(c.Dir, name) }

// TLS returns the certificate directory.
func (c *Cluster) TLS() string { return c.Path("tls") }

// Add creates a member without starting it.
func (c *Cluster) Add(id string) *Member {
	m := &Member{ID: id, Addr: testaddr.Free(), Data: c.Path(id), Log: c.Path(id + ".log"),
		Binary: "kvd"}
	c.members = append(c.members, m)
	return m
}

// Start starts m and waits until it serves. A hang also fails the test, so that it cannot pass for
// a refusal to start.
func (c *Cluster) Start(m *Member, flags ...string) error {
	args := []string{"serve", "-o", "json", "--listen", m.Addr, "--data", m.Data,
		"--admin", "127.0.0.1:0"}
	if c.Authority != nil {
		args = append(args, "--id", m.ID, "--tls", c.TLS())
	}

	program := append(slices.Clone(m.Launcher), m.Binary)
	n, err := startNode(program, slices.Concat(args, c.Flags, flags), m.Log, c.StartTimeout)
	if errors.Is(err, errHung) {
		c.t.Errorf("%s has not started after %v", m.ID, c.StartTimeout)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", m.ID, err)
	}

	exited := make(chan struct{})
	m.Ready = n.Ready
	m.PID = n.Cmd.Process.Pid
	m.Exited = exited
	m.process = n.Cmd.Process
	go func() {
		m.Exit = n.Cmd.Wait()
		close(exited)
	}()
	return nil
}

// Wipe kills m and deletes its data directory.
func (c *Cluster) Wipe(m *Member) {
	c.t.Helper()
	m.Kill()
	if err := os.RemoveAll(m.Data); err != nil {
		c.t.Fatal(err)
	}
}

// Command returns a command of a kvd binary that connects to the comma-separated addrs.
func (c *Cluster) Command(ctx context.Context, binary, addrs string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, binary, slices.Concat(args, []string{"--addr", addrs})...)
	if c.Authority != nil {
		cmd.Args = append(cmd.Args, "--tls", c.TLS())
	}
	cmd.Env = append(demo.WithoutSettings(os.Environ()), "XDG_CONFIG_HOME="+c.Dir,
		"KVD_KNOWN_NODES="+c.Path("known"))
	return cmd
}

// Run runs a command of the kvd under test. The error contains its output.
func (c *Cluster) Run(addrs string, args ...string) error {
	ctx := context.Background()
	if c.CommandTimeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.CommandTimeout)
		defer cancel()
	}
	if out, err := c.Command(ctx, "kvd", addrs, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("kvd %s: %w: %s", strings.Join(args, " "), err, out)
	}
	return nil
}

// Client returns a client of the cluster. Unless it is nil, route maps the address of a member to
// the address that the client dials instead.
func (c *Cluster) Client(route func(addr string) string, seeds ...string) *client.ClusterClient {
	return client.NewClusterClient(seeds, func(addr string) (client.Caller, error) {
		if route != nil {
			addr = route(addr)
		}
		return netquic.NewClient(addr, netquic.Options{Authority: c.Authority})
	}, netquic.ErrInDoubt)
}

// IsStarted reports whether m has a process that the test has not yet waited for or killed.
func (m *Member) IsStarted() bool { return m.process != nil }

// HasExited reports whether the latest run has ended.
func (m *Member) HasExited() bool {
	select {
	case <-m.Exited:
		return true
	default:
		return false
	}
}

// Signal sends a signal to a started member. It is no error if the process has exited by itself.
func (m *Member) Signal(s os.Signal) error {
	if err := m.process.Signal(s); !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	return nil
}

// Wait waits for the process of a started member to exit, and returns its result.
func (m *Member) Wait() error {
	<-m.Exited
	m.process = nil
	return m.Exit
}

// Kill ends the process of m, if it has one.
func (m *Member) Kill() {
	if m.IsStarted() {
		_ = m.process.Kill() // it may have exited
		_ = m.Wait()
	}
}

// LogTail returns the last lines of the log.
func (m *Member) LogTail(limit int) string {
	log, err := os.ReadFile(m.Log)
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(log)), "\n")
	return strings.Join(lines[max(0, len(lines)-limit):], "\n")
}

// Retry calls try until it succeeds or the time is up, and returns its last error.
func Retry(limit time.Duration, try func() error) error {
	for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		if err := try(); err == nil || time.Since(began) > limit {
			return err
		}
	}
}
