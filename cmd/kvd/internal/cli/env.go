package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/platform"
)

// Env holds the standard streams and the settings that all commands share. Each run has its own, so
// tests can run commands concurrently in one process.
type Env struct {
	Stdin          io.Reader
	Stdout, Stderr io.Writer

	ConfigFile string
	Origins    map[string]string // the source of each setting's value, by name
	Output     string            // -o
	Client     ClientSettings

	// CleansUp disables the immediate exit on a second signal. A command must set it before it
	// creates anything that needs cleanup, because the second signal can follow the first
	// immediately.
	CleansUp atomic.Bool

	invalidSettingsCode int               // see AddInvalidSettingsFlag
	fileSettings        map[string]string // the values in the configuration file; see settingsOf

	pinWarning  sync.Once // see checkClient
	connectHint string    // what to do if the node cannot be reached; see applyConnectionDefaults
	loginHint   string    // what to do if the client lacks credentials or cannot verify the node
}

// FlagError wraps a flag parsing error. For commands that take a key, it adds a hint, because a key
// or value that starts with "-" is parsed as a flag.
func FlagError(cmd *cobra.Command, err error) error {
	// The text after an unknown letter may be a password, as in -pSECRET.
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if ok && unknown.GetSpecifiedShortnames() != "" {
		letter, _ := utf8.DecodeRuneInString(unknown.GetSpecifiedShortnames())
		err = fmt.Errorf("unknown shorthand flag: %q", letter)
	}

	e := &UsageError{Err: settingsError{err}}
	if strings.Contains(cmd.Use, "KEY") && !strings.HasPrefix(err.Error(), "invalid argument") {
		e.Hint = `if a key or value starts with "-", put "--" before it and after all flags; ` +
			"see: " + cmd.CommandPath() + " --help"
	}
	return e
}

// RequireSubcommand makes cmd fail with a usage error unless one of its subcommands is given.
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

// ErrInterrupted is the cause of a context that SIGINT canceled.
var ErrInterrupted = errors.New("interrupted")

// Interruptible returns a context that the first SIGINT, SIGTERM or SIGHUP cancels, so that the
// command can clean up. A second SIGINT or SIGTERM exits immediately. SIGHUP never does, because a
// closing terminal may send it twice.
func (env *Env) Interruptible() (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.Background())
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	if !signal.Ignored(syscall.SIGHUP) { // nohup ignores it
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

// EndInterrupted kills the process with SIGINT if it runs at a terminal, because a shell continues
// a loop after a command that merely fails. Without a terminal it returns.
func EndInterrupted() {
	if !IsTerminal(os.Stdin) && !IsTerminal(os.Stdout) && !IsTerminal(os.Stderr) {
		return
	}
	signal.Reset(os.Interrupt)
	platform.RaiseInterrupt()
	time.Sleep(100 * time.Millisecond)
}

// NewEnv returns an environment without standard input and with no settings resolved yet.
func NewEnv(stdout, stderr io.Writer) *Env {
	return &Env{Stdout: guardTerminal(stdout), Stderr: guardTerminal(stderr),
		Origins: map[string]string{}}
}
