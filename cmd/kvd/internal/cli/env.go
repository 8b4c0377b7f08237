package cli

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

// Env is what every command works with: the standard streams and the settings that all
// commands share. One is made per run; nothing in this package is global.
type Env struct {
	Stdin          io.Reader
	Stdout, Stderr io.Writer

	ConfigFile string
	Origins    map[string]string // setting -> where its value came from
	Output     string            // -o
	Client     ClientSettings

	// CleansUp has signals behind the first do nothing. It is set before there is anything to clean
	// up, for the second may come at once.
	CleansUp atomic.Bool
}

// FlagError is a mistake in the flags of cmd. What was meant for a key or a value may be one.
func FlagError(cmd *cobra.Command, err error) error {
	e := &UsageError{Err: err}
	if strings.Contains(cmd.Use, "KEY") && !strings.HasPrefix(err.Error(), "invalid argument") {
		e.Hint = `if a key or value starts with "-", put "--" before it and after all flags; ` +
			"see: " + cmd.CommandPath() + " --help"
	}
	return e
}

// RequireSubcommand makes cmd one that does nothing without one of its commands.
func RequireSubcommand(cmd *cobra.Command) {
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		var names []string
		for _, c := range cmd.Commands() {
			if c.IsAvailableCommand() {
				names = append(names, c.Name())
			}
		}
		if len(args) > 0 {
			return Usagef("unknown command %q; available commands: %s", args[0],
				strings.Join(names, ", "))
		}
		return Usagef("missing subcommand; available commands: %s", strings.Join(names, ", "))
	}
}

// ErrInterrupted is why a context ends that was interrupted by SIGINT.
var ErrInterrupted = errors.New("interrupted")

// Interruptible returns a context that ends with the first SIGINT, SIGTERM or SIGHUP, for the
// command to clean up. A second SIGINT or SIGTERM ends the process at once. SIGHUP never does,
// because a terminal that closes may send it twice.
func (env *Env) Interruptible() (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.Background())
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	if !signal.Ignored(syscall.SIGHUP) { // as under nohup
		signal.Notify(signals, syscall.SIGHUP)
	}
	go func() {
		if <-signals == os.Interrupt {
			cancel(ErrInterrupted)
		}
		cancel(nil)
		for next := range signals {
			if env.CleansUp.Load() || next == syscall.SIGHUP {
				continue
			}
			if next == os.Interrupt {
				EndInterrupted()
			}
			os.Exit(ExitFailed)
		}
	}()
	return ctx, func() { cancel(nil) }
}

// EndInterrupted has the process die of SIGINT if it was started at a terminal: a shell goes on
// with its loop after a command that merely fails. It returns elsewhere.
func EndInterrupted() {
	if !IsTerminal(os.Stdin) && !IsTerminal(os.Stdout) && !IsTerminal(os.Stderr) {
		return
	}
	signal.Reset(os.Interrupt)
	_ = syscall.Kill(os.Getpid(), syscall.SIGINT)
	time.Sleep(100 * time.Millisecond)
}

// NewEnv returns an environment without standard input and with no settings resolved yet.
func NewEnv(stdout, stderr io.Writer) *Env {
	return &Env{Stdout: stdout, Stderr: stderr, Origins: map[string]string{}}
}
