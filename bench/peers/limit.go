package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// memoryGroup is a memory cgroup for one child. The child's page cache counts toward the limit like
// its allocations, so an engine cannot use the page cache to exceed its memory budget.
type memoryGroup struct {
	Dir  string
	Knob string // name of the control file that sets the limit
}

// newMemoryGroup creates a cgroup that is limited to the given number of bytes. It uses cgroup v1
// or v2, whichever provides the memory controller.
func newMemoryGroup(bytes int64) (*memoryGroup, error) {
	root, swap := "/sys/fs/cgroup/memory", "memory.swappiness"
	g := &memoryGroup{Knob: "memory.limit_in_bytes"}
	if _, err := os.Stat(root); errors.Is(err, fs.ErrNotExist) {
		root, swap = filepath.Dir(root), "memory.swap.max"
		g.Knob = "memory.max"
	}

	dir, err := os.MkdirTemp(root, "peers")
	if err != nil {
		return nil, fmt.Errorf("peers: a memory limit needs a writable memory cgroup: %w", err)
	}

	g.Dir = dir
	if err := g.write(g.Knob, bytes); err != nil {
		return nil, errors.Join(fmt.Errorf("limiting memory: %w", err), g.remove())
	}
	_ = g.write(swap, 0) // disable swap; the file is absent if there is none
	return g, nil
}

func (g *memoryGroup) write(name string, v int64) error {
	return os.WriteFile(filepath.Join(g.Dir, name), []byte(strconv.FormatInt(v, 10)), 0o644)
}

// command returns a command that joins the cgroup and then executes program.
func (g *memoryGroup) command(ctx context.Context, program string) *exec.Cmd {
	const enter = `echo $$ >"$1" && exec "$0"`
	return exec.CommandContext(ctx, "/bin/sh", "-c", enter, program,
		filepath.Join(g.Dir, "cgroup.procs"))
}

// explain annotates a child's error if the OOM killer ended a process in the cgroup.
func (g *memoryGroup) explain(err error) error {
	for _, name := range []string{"memory.oom_control", "memory.events"} {
		for line := range strings.Lines(contents(filepath.Join(g.Dir, name))) {
			if n, ok := strings.CutPrefix(line, "oom_kill "); ok && strings.TrimSpace(n) != "0" {
				return fmt.Errorf("out of memory under the limit: %w", err)
			}
		}
	}
	return err
}

// remove deletes the cgroup. It retries because the cgroup stays busy briefly after its last
// process has exited.
func (g *memoryGroup) remove() error {
	err := syscall.Rmdir(g.Dir)
	for try := 0; err == syscall.EBUSY && try < 50; try++ {
		time.Sleep(20 * time.Millisecond)
		err = syscall.Rmdir(g.Dir)
	}
	if err != nil {
		return fmt.Errorf("peers: removing %s: %w", g.Dir, err)
	}
	return nil
}

// killable makes cancellation of cmd's context kill its whole process group.
func killable(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
}
