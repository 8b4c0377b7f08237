package commands

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/release"
	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/daemon"
	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvd/internal/mirror"
	"kvd/cmd/kvd/internal/setup"
)

// Run executes one command line and returns its exit code.
func Run(args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	env := cli.NewEnv(stdout, stderr)
	ctx, stop := env.Interruptible()
	defer stop()

	env.Stdin = cli.NewInput(ctx, stdin)
	root := RootCommand(env)
	root.SetArgs(args)
	root.SetIn(stdin)
	root.SetOut(stdout)
	root.SetErr(stderr)
	if cmd, rest, err := root.Find(args); err == nil {
		if err := cli.CheckFlagValues(cmd, rest); err != nil {
			return env.ReportError(cmd, err)
		}
	}

	cmd, err := root.ExecuteContextC(ctx)
	code := env.ReportError(cmd, err)
	if err != nil && errors.Is(context.Cause(ctx), cli.ErrInterrupted) {
		cli.EndInterrupted()
	}
	return code
}

const rootHelp = `kvd is a distributed key-value store in the style of Amazon's Dynamo.
It runs as a standalone node, or as a cluster that partitions and replicates the data with tunable
consistency. Applications connect with the Go client, HTTP, or a Redis or memcached client.

This binary is both the server and the command-line client. Without a command, kvd runs a node,
exactly as "kvd serve" does. The flags below, except for the global flags, configure that node.

Help and errors cite pages of the manual, such as docs/backup.md. They are in the source tree, and
packages install them in /usr/share/doc/kvd.`

const rootExample = `  kvd                         # run a standalone node on ./kvd-data
  kvd put greeting hello      # in another terminal: write a key
  kvd get greeting            # read it back
  kvd demo                    # watch a temporary cluster survive failures`

const completionHelp = `Completion prints a script that makes a shell complete kvd's commands, flags
and flag values. The subcommands are bash, zsh, fish and powershell. The help of each one, such as
"kvd completion bash --help", explains how to install the script.`

// RootCommand builds the tree of all commands.
func RootCommand(env *cli.Env) *cobra.Command {
	// The root is a second instance of "kvd serve", so that kvd without a command runs a node.
	root := daemon.Command(env)
	root.Use = "kvd"
	root.Short = "A distributed key-value store: server and command-line client"
	root.Long = rootHelp
	root.Example = rootExample
	root.Version = release.Version()
	root.SilenceErrors = true
	root.SilenceUsage = true
	root.SuggestionsMinimumDistance = 2
	root.PersistentPreRunE = env.Configure
	root.SetFlagErrorFunc(cli.FlagError)
	root.SetUsageFunc(cli.PrintUsage)

	shared := root.PersistentFlags()
	shared.StringVar(&env.ConfigFile, "config", "", "TOML file to read settings from")
	env.AddOutputFlag(root)

	cli.AddCommandGroup(root, "Server", daemon.Command(env), setup.Command(env), demo.Command(env))
	cli.AddCommandGroup(root, "Data", putCommand(env), getCommand(env), delCommand(env),
		incrCommand(env), txnCommand(env),
		expireCommand(env), scanCommand(env), watchCommand(env),
		bulk.ImportCommand(env), exportCommand(env))
	cli.AddCommandGroup(root, "Monitoring", statusCommand(env), healthCommand(env),
		ringCommand(env), explainCommand(env))
	cli.AddCommandGroup(root, "Cluster management", nodeCommand(env), bucketCommand(env),
		mirror.Command(env))
	cli.AddCommandGroup(root, "Security", userCommand(env), authCommand(env), certCommand(env),
		trustCommand(env))
	cli.AddCommandGroup(root, "Backup", backupCommand(env), restoreCommand(env),
		checkpointCommand(env))
	cli.AddCommandGroup(root, "Storage maintenance", compactCommand(env), scrubCommand(env),
		debugCommand(env), adoptCommand(env))

	const other = "Other"
	cli.AddCommandGroup(root, other, configCommand(env), versionCommand(env))
	root.SetHelpCommandGroupID(other)
	root.SetCompletionCommandGroupID(other)
	root.InitDefaultCompletionCmd()
	if c, _, err := root.Find([]string{"completion"}); err == nil {
		c.Short = "Print a completion script for bash, zsh, fish or PowerShell"
		c.Long = completionHelp
		cli.RequireSubcommand(c)
	}

	// These commands change keys, members, users or files (watch writes its --cursor-file), so
	// cli.CheckFlagValues rejects a command line such as "--from --to x", in which a flag would
	// become the value of another. The server is exempt, because a node must start with the same
	// command line after an upgrade.
	cli.MarkWriting(root, "put", "del", "incr", "expire", "txn", "import", "export", "watch",
		"node", "bucket", "mirror", "user", "auth", "cert", "trust", "setup", "backup", "restore",
		"checkpoint", "compact", "scrub", "debug", "adopt")

	completeValues(root)
	return root
}

func versionCommand(env *cli.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version of kvd",
		Args:  cli.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			_, err := fmt.Fprintln(env.Stdout, "kvd version", release.Version())
			return err
		},
	}
}
