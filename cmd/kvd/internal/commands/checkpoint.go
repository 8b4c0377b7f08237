package commands

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/client"
)

// This file defines "kvd checkpoint" and "kvd compact", which both act on the engine of one node.

// checkpointCommand defines "kvd checkpoint". The restriction on object stores in its help has this
// reason: a node keeps a small local file for each object, and does not delete the object while a
// checkpoint has a hard link to that file. The node cannot detect a copy in the same way.
func checkpointCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "checkpoint DIR",
		Short: "Create a consistent local copy of a node's database",
		Long: `Create a consistent copy of a running node's database in the new directory DIR,
on the node's machine. The checkpoint shares SSTables with the database through
hard links. It is therefore fast and initially takes almost no space. If DIR is
on another file system or bind mount, or hard links are not supported or not
permitted, the node copies them. If the node runs with --backup-allow, DIR must
be in one of the directories that it lists.

A checkpoint is a data directory: you can start a node on it, or pass it to a
command with --data. However, "kvd import" and "kvd export" cannot open the
checkpoint of a cluster member. A checkpoint does not contain the node's private
key (the tls directory). To roll a cluster back to checkpoints, you must roll
back all members together. Transactions that run while the members take their
checkpoints may be restored in part; "kvd backup" prevents that. See
docs/backup.md.

To protect against a disk failure, create the checkpoint on another disk. A node
that has SSTables in an object store refuses to copy, because only hard links
keep it from deleting those objects. Use "kvd backup" for such a node.

If the node knows of corrupt SSTables, the checkpoint contains them too. The
command then lists them and exits with code 1.`,
		Example: "  kvd checkpoint /backup/today",
		Args:    cli.ExactArgs(1, "a directory"),
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		dir, err := filepath.Abs(args[0])
		if err != nil {
			return err
		}
		return env.WithClient(cmd.Context(), func(c *client.Client) error {
			ctx, cancel := context.WithTimeout(cmd.Context(), cli.CompactTimeout)
			defer cancel()
			if err := c.Checkpoint(ctx, dir); err != nil {
				return err
			}
			var err error
			if env.Output == cli.OutputJSON {
				err = env.PrintJSON(map[string]string{"checkpoint": dir})
			} else {
				_, err = fmt.Fprintln(env.Stdout, dir)
			}
			return errors.Join(err, checkCheckpointCorruption(ctx, c, dir))
		})
	}
	return cmd
}

// corruptCheckpointError reports a checkpoint that was created, but contains corrupt SSTables.
type corruptCheckpointError struct{ error }

func (corruptCheckpointError) Hint() string {
	return "the rest of the checkpoint is valid; to make a copy without the corrupt blocks, run: " +
		"kvd debug salvage"
}

// checkCheckpointCorruption fails if the node knows of corrupt SSTables, which the checkpoint
// shares.
func checkCheckpointCorruption(ctx context.Context, c *client.Client, dir string) error {
	s, err := status.Fetch(ctx, c)
	if err != nil || s.Engine.Damaged == 0 {
		return err
	}
	var names []string
	for _, name := range s.Engine.DamagedFiles {
		names = append(names, filepath.Base(name))
	}
	if s.Engine.Damaged > len(names) {
		names = append(names, "...")
	}
	// The note "wire value" marks a text that other programs may compare, so it must not be
	// reworded.
	tables := display.Plural(s.Engine.Damaged, "damaged table") // wire value
	return corruptCheckpointError{fmt.Errorf("checkpoint %s was created, but it contains %s: %s",
		dir, tables, strings.Join(names, " "))}
}

func compactCommand(env *cli.Env) *cobra.Command {
	var keys cli.KeyRange
	cmd := &cobra.Command{
		Use:   "compact",
		Short: "Run a manual compaction on a node",
		Long: `Compact all keys, or a range of keys, into the bottom level of the LSM tree.
This discards overwritten values and tombstones.

Nodes compact automatically, so normal operation never requires this command. It
is useful before a benchmark, or to reclaim disk space sooner.`,
		Args: cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	keys.AddFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		lower, upper, err := keys.Bounds()
		if err != nil {
			return err
		}
		return env.WithClient(cmd.Context(), func(c *client.Client) error {
			ctx, cancel := context.WithTimeout(cmd.Context(), cli.CompactTimeout)
			defer cancel()
			return c.Compact(ctx, lower, upper)
		})
	}
	return cmd
}
