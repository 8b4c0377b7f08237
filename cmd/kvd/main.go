package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"kvd/lsm/procs"
	"kvd/netquic"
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

func main() {
	netquic.NoBufferWarning()
	if serves(os.Args[1:]) {
		go procs.Follow(context.Background())
	}
	os.Exit(run(os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}

// serves reports whether these arguments may run a node: the other commands end too soon to gain
// by a second start.
func serves(args []string) bool {
	return len(args) == 0 || args[0] == "serve" || strings.HasPrefix(args[0], "-")
}

// run is main as a function: it returns the exit code.
func run(args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	p := &program{stdout: stdout, stderr: stderr, origins: map[string]string{}}
	ctx, stop := p.interruptible()
	defer stop()
	p.stdin = &input{ctx: ctx, from: stdin}
	root := p.rootCommand()
	root.SetArgs(args)
	root.SetIn(stdin)
	root.SetOut(stdout)
	root.SetErr(stderr)
	cmd, err := root.ExecuteContextC(ctx)
	code := p.report(cmd, err)
	if err != nil && errors.Is(context.Cause(ctx), errInterrupted) {
		endInterrupted()
	}
	return code
}

const rootHelp = `kvd is a distributed key-value store in the style of Amazon's Dynamo.
It runs as a standalone node, or as a cluster that partitions and replicates the data with tunable
consistency. Applications connect with the Go client, HTTP, or a Redis or memcached client.

This binary is both the server and the command-line client. Without a command, kvd runs a node,
exactly as "kvd serve" does. The flags below, except for the global flags, configure that node.`

const rootExample = `  kvd                         # run a standalone node on ./kvd-data
  kvd put greeting hello      # in another terminal: write a key
  kvd get greeting            # read it back
  kvd demo                    # watch a temporary cluster survive failures`

const completionHelp = `Completion prints a script that makes a shell complete kvd's commands, flags
and flag values. The subcommands are bash, zsh, fish and powershell. The help of each one, such as
"kvd completion bash --help", explains how to install the script.`

// rootCommand builds the tree of all commands.
func (p *program) rootCommand() *cobra.Command {
	root := p.serveCommand()
	root.Use = "kvd"
	root.Short = "A distributed key-value store: server and command-line client"
	root.Long = rootHelp
	root.Example = rootExample
	root.Version = version()
	root.SilenceErrors = true
	root.SilenceUsage = true
	root.SuggestionsMinimumDistance = 2
	root.PersistentPreRunE = p.configure
	root.SetFlagErrorFunc(flagError)
	root.SetUsageFunc(printUsage)

	shared := root.PersistentFlags()
	shared.StringVar(&p.configFile, "config", "", "TOML file to read settings from")
	p.addOutputFlag(root)

	addCommandGroup(root, "Server", p.serveCommand(), p.demoCommand())
	addCommandGroup(root, "Data", p.putCommand(), p.getCommand(), p.delCommand(), p.incrCommand(),
		p.expireCommand(), p.scanCommand(), p.importCommand(), p.exportCommand())
	addCommandGroup(root, "Monitoring", p.statusCommand(), p.healthCommand(), p.ringCommand(),
		p.explainCommand())
	addCommandGroup(root, "Cluster management", p.nodeCommand(), p.bucketCommand())
	addCommandGroup(root, "Security", p.certCommand(), p.trustCommand())
	addCommandGroup(root, "Backup", p.backupCommand(), p.restoreCommand(), p.checkpointCommand())
	addCommandGroup(root, "Storage maintenance", p.compactCommand(), p.scrubCommand(),
		p.debugCommand(), p.adoptCommand())
	const other = "Other"
	addCommandGroup(root, other, p.configCommand(), p.versionCommand())
	root.SetHelpCommandGroupID(other)
	root.SetCompletionCommandGroupID(other)
	root.InitDefaultCompletionCmd()
	if c, _, err := root.Find([]string{"completion"}); err == nil {
		c.Short = "Print a completion script for bash, zsh, fish or PowerShell"
		c.Long = completionHelp
		onlyCommands(c)
	}
	completeValues(root)
	return root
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

func (p *program) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version of kvd",
		Args:  noArgs,
		RunE: func(*cobra.Command, []string) error {
			_, err := fmt.Fprintln(p.stdout, "kvd version", version())
			return err
		},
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
