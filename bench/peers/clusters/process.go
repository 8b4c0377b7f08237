package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// group owns the temporary directory, the processes and the connections of one store.
type group struct {
	dir       string
	core      string // if not empty, the only core on which the servers run
	processes []*process
	cleanups  []func()
	ctx       context.Context // canceled, with the reason, if a process exits by itself
	cancel    context.CancelCauseFunc
}

type process struct {
	*os.Process
	name     string
	args     []string      // with the path of the program
	expected chan struct{} // closed before the process is killed, so that its exit is no failure
	exited   chan struct{}
}

func newGroup(ctx context.Context) (*group, error) {
	dir, err := os.MkdirTemp("", "clusters")
	if err != nil {
		return nil, err
	}
	g := &group{dir: dir}
	g.ctx, g.cancel = context.WithCancelCause(ctx)
	return g, nil
}

// command returns a command that ignores the user's kvd settings and does not outlive this process.
func (g *group) command(name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(g.ctx, name, args...)
	cmd.Dir = g.dir
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, "KVD_")
	})
	cmd.Env = append(cmd.Env, "XDG_CONFIG_HOME="+filepath.Join(g.dir, "config"))
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// start starts a server, with its output in the file NAME.log. If the group has a core, the process
// is pinned to it, unless it is the driver, the only process that is not a server. Pinning builds a
// new command, which keeps only the arguments of cmd.
func (g *group) start(name string, cmd *exec.Cmd) (*process, error) {
	if g.core != "" && name != driverName {
		cmd = g.command("taskset", append([]string{"--cpu-list", g.core}, cmd.Args...)...)
	}
	p := &process{name: name, args: cmd.Args}
	if err := g.launch(p, cmd); err != nil {
		return nil, err
	}
	g.processes = append(g.processes, p)
	return p, nil
}

// restart stops a server with SIGTERM, and starts it again.
func (g *group) restart(p *process) error {
	close(p.expected)
	if err := p.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	<-p.exited
	return g.launch(p, g.command(p.args[0], p.args[1:]...))
}

func (g *group) launch(p *process, cmd *exec.Cmd) error {
	log, err := os.Create(filepath.Join(g.dir, p.name+".log"))
	if err != nil {
		return err
	}
	defer log.Close()

	cmd.Stderr = log
	if cmd.Stdout == nil {
		cmd.Stdout = log
	}
	if err := cmd.Start(); err != nil {
		return err
	}

	p.Process = cmd.Process
	p.expected = make(chan struct{})
	p.exited = make(chan struct{})
	go func() {
		defer close(p.exited)
		err := cmd.Wait()
		if !isClosed(p.expected) {
			text, _ := os.ReadFile(log.Name())
			g.cancel(fmt.Errorf("%s exited (%v); its log ends with:\n%s", p.name, err,
				text[max(0, len(text)-4000):]))
		}
	}()
	return nil
}

func isClosed(c chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

func (p *process) kill() {
	if !isClosed(p.expected) {
		close(p.expected)
	}
	_ = p.Kill() // it may have exited
	<-p.exited
}

func (g *group) close() {
	for _, cleanup := range g.cleanups {
		cleanup()
	}
	g.cancel(nil)
	for _, p := range g.processes {
		p.kill()
	}
	_ = os.RemoveAll(g.dir)
}

// cpu returns the CPU time of the running processes and of this one, which acts as the client when
// another store than kvd (a peer) is measured.
func (g *group) cpu() time.Duration {
	total := cpuTime(os.Getpid())
	for _, p := range g.processes {
		if !isClosed(p.exited) {
			total += cpuTime(p.Pid)
		}
	}
	return total
}

// serverCPU returns the CPU time of the running servers, without any client.
func (g *group) serverCPU() (total time.Duration) {
	for _, p := range g.processes {
		if p.name != driverName && !isClosed(p.exited) {
			total += cpuTime(p.Pid)
		}
	}
	return total
}

// cpuTime reads the clock that clock_getcpuclockid(3) returns. It counts nanoseconds, whereas /proc
// counts ticks of 10 ms.
func cpuTime(pid int) time.Duration {
	var t unix.Timespec
	// Linux encodes the ID of that clock as the complement of the PID, followed by three bits for
	// the type. Type 2 is CPUCLOCK_SCHED.
	_ = unix.ClockGettime(int32(^pid<<3|2), &t) // fails only after an exit, which launch reports
	return time.Duration(t.Nano())
}
