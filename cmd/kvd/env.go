package main

import (
	"context"
	"errors"
	"io"
	"os"
	"os/signal"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"
)

// program is what every command works with: the standard streams and the settings that all
// commands share. One is made per run; nothing in this package is global.
type program struct {
	stdin          io.Reader
	stdout, stderr io.Writer

	configFile string
	origins    map[string]string // setting -> where its value came from
	output     string            // -o
	client     clientSettings

	// cleansUp has signals behind the first do nothing. It is set before there is anything to clean
	// up, for the second may come at once.
	cleansUp atomic.Bool
}

// flagError is a mistake in the flags of cmd. What was meant for a key or a value may be one.
func flagError(cmd *cobra.Command, err error) error {
	e := &usageError{Err: err}
	if strings.Contains(cmd.Use, "KEY") && !strings.HasPrefix(err.Error(), "invalid argument") {
		e.Hint = `if a key or value starts with "-", put "--" before it and after all flags; ` +
			"see: " + cmd.CommandPath() + " --help"
	}
	return e
}

// onlyCommands makes cmd one that does nothing without one of its commands.
func onlyCommands(cmd *cobra.Command) {
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		var names []string
		for _, c := range cmd.Commands() {
			if c.IsAvailableCommand() {
				names = append(names, c.Name())
			}
		}
		if len(args) > 0 {
			return usagef("unknown command %q; available commands: %s", args[0],
				strings.Join(names, ", "))
		}
		return usagef("missing subcommand; available commands: %s", strings.Join(names, ", "))
	}
}

// errInterrupted is why a context ends that was interrupted by SIGINT.
var errInterrupted = errors.New("interrupted")

// interruptible returns a context that ends with the first SIGINT, SIGTERM or SIGHUP, for the
// command to clean up. A second SIGINT or SIGTERM ends the process at once. SIGHUP never does,
// because a terminal that closes may send it twice.
func (p *program) interruptible() (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.Background())
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	if !signal.Ignored(syscall.SIGHUP) { // as under nohup
		signal.Notify(signals, syscall.SIGHUP)
	}
	go func() {
		if <-signals == os.Interrupt {
			cancel(errInterrupted)
		}
		cancel(nil)
		for next := range signals {
			if p.cleansUp.Load() || next == syscall.SIGHUP {
				continue
			}
			if next == os.Interrupt {
				endInterrupted()
			}
			os.Exit(exitFailed)
		}
	}()
	return ctx, func() { cancel(nil) }
}

// endInterrupted has the process die of SIGINT if it was started at a terminal: a shell goes on
// with its loop after a command that merely fails. It returns elsewhere.
func endInterrupted() {
	if !isTerminal(os.Stdin) && !isTerminal(os.Stdout) && !isTerminal(os.Stderr) {
		return
	}
	signal.Reset(os.Interrupt)
	_ = syscall.Kill(os.Getpid(), syscall.SIGINT)
	time.Sleep(100 * time.Millisecond)
}

// newEnv returns an environment without standard input and with no settings resolved yet.
func newEnv(stdout, stderr io.Writer) *program {
	return &program{stdout: stdout, stderr: stderr, origins: map[string]string{}}
}
