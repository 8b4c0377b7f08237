package main

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"
)

// run is main as a function: it returns the exit code.
func run(args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	p := newEnv(stdout, stderr)
	ctx, stop := p.interruptible()
	defer stop()
	p.stdin = newInput(ctx, stdin)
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
