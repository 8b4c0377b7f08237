package service

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
)

// Manager controls the service through systemd or OpenRC.
type Manager struct{ isOpenRC bool }

// FindManager returns the service manager that runs on this machine.
func FindManager() (Manager, error) {
	if _, err := os.Stat("/run/systemd/system"); err == nil {
		return Manager{}, nil
	}
	if _, err := os.Stat("/run/openrc"); err == nil {
		return Manager{isOpenRC: true}, nil
	}
	return Manager{}, errors.New("neither systemd nor OpenRC is running on this machine")
}

// Start starts the service unless it is running. With systemd, it returns when the node serves
// requests. If ctx ends earlier, the node continues to start.
func (m Manager) Start(ctx context.Context) error { return m.control(ctx, "start") }

// Stop stops the service and waits for the node to exit.
func (m Manager) Stop(ctx context.Context) error { return m.control(ctx, "stop") }

// Restart is like Start, but stops a running node first.
func (m Manager) Restart(ctx context.Context) error { return m.control(ctx, "restart") }

// Enable makes the service start at boot.
func (m Manager) Enable(ctx context.Context) error {
	if m.isOpenRC {
		return run(ctx, "rc-update", "add", "kvd", "default")
	}
	return run(ctx, "systemctl", "enable", "kvd")
}

// WaitsForNode reports whether Start and Restart return only when the node serves requests.
func (m Manager) WaitsForNode() bool { return !m.isOpenRC }

// LogCommand returns the command that shows the end of the node's log.
func (m Manager) LogCommand() string {
	if m.isOpenRC {
		return "sudo tail /var/log/kvd.log"
	}
	return "sudo journalctl -u kvd -n 20"
}

func (m Manager) control(ctx context.Context, action string) error {
	if m.isOpenRC {
		return run(ctx, "rc-service", "kvd", action)
	}
	return run(ctx, "systemctl", action, "kvd")
}

func run(ctx context.Context, command ...string) error {
	out, err := exec.CommandContext(ctx, command[0], command[1:]...).CombinedOutput()
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = ctx.Err()
	} else if line, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n"); line != "" {
		err = errors.New(line)
	}
	return fmt.Errorf("%s: %w", strings.Join(command, " "), err)
}
