package commands

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// restoreOptions are the flags of restore.
type restoreOptions struct {
	url            string
	data, node, at string
	running        bool // write into the node or cluster at --addr
	prefix         string
	resume         bool
	keepRules      bool
	onDemand       bool // the node downloads the SSTables while it serves
}

const restoreHelp = `With --data, recreate the data directory of one node as it was at the time of
the backup. DIR must be new or empty. For the backup of a cluster, choose the
node with --node. All files are verified before DIR becomes usable. If the
restore is interrupted, run the same command again to resume it.

With --data and --on-demand, the command only prepares DIR, which takes seconds
regardless of the size of the backup. A node started on DIR serves immediately
and downloads the data in the background, requested keys first. The node needs
access to the backup until "kvd status" no longer shows the restore.

With --running, write all keys of the backup into the node or cluster at --addr.
The target does not need the same number of nodes as the backup. A restored key
overwrites an existing key with the same name. To restore the keys under new
names instead, add --prefix. Siblings (concurrent values) and expiry times are
preserved. Unless you pass --keep-rules, the bucket rules of the backup are
applied first. If a rule cannot be applied, no key is written. Caches, change feeds
and sloppy buckets are restored too, and those that remain different are reported.

If the location holds the backups of several databases, the command lists them
and exits with code 2. Choose a backup by passing its exact timestamp to --at.

See docs/backup.md for the procedures.`

func restoreCommand(env *cli.Env) *cobra.Command {
	var o restoreOptions
	cmd := &cobra.Command{
		Use:   "restore URL --data DIR | --running",
		Short: "Restore a backup to a data directory, or into a running node or cluster",
		Long:  restoreHelp + "\n\n" + storeHelp,
		Example: "  kvd restore s3://backups/kvd --data kvd-data && kvd --data kvd-data\n" +
			"  kvd restore s3://backups/kvd --data kvd-data --on-demand && kvd --data kvd-data\n" +
			"  kvd restore s3://backups/kvd --running --prefix yesterday/",
		Args: cli.ExactArgs(1, "a URL"),
	}

	env.AddClientFlags(cmd)
	f := cmd.Flags()
	f.StringVar(&o.data, "data", "", "data directory to create")
	f.StringVar(&o.node, "node", "", "member whose data to restore from a cluster backup; "+
		"with --running, this flag accepts a comma-separated list and defaults to all members")
	f.BoolVar(&o.running, "running", false, "restore into the running node or cluster at --addr")
	f.StringVar(&o.prefix, "prefix", "", "with --running, prepend this prefix to every key")
	f.BoolVar(&o.resume, "resume", false,
		"with --running, skip keys that already have the value from the backup")
	f.BoolVar(&o.keepRules, "keep-rules", false,
		"with --running, do not restore the rules and settings of buckets")
	f.BoolVar(&o.onDemand, "on-demand", false,
		"with --data, let the node download the data while it serves")
	addMomentFlag(cmd, &o.at)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if (o.data == "") != o.running { // both or neither
			return cli.Usagef("specify either --data, to create a data directory, or --running, " +
				"to restore into the node or cluster at --addr")
		}
		needsRunning := o.prefix != "" || o.resume || o.keepRules
		if needsRunning && !o.running {
			return cli.Usagef("--prefix, --resume and --keep-rules require --running")
		}
		if o.running && o.onDemand {
			return cli.Usagef("--on-demand requires --data")
		}

		s, err := nodebackup.OpenStore(args[0])
		if err != nil {
			return err
		}
		defer s.Close()

		// The argument true makes it fail, and not just warn, if the backups are of several
		// databases.
		b, _, err := chooseBackup(cmd.Context(), env, s, commandWithoutMoment(cmd), o.at, true)
		if err != nil {
			return err
		}
		if o.running {
			return restoreRunning(cmd.Context(), env, s, b, o)
		}

		o.url, err = nodebackup.StoreURL(args[0])
		if err != nil {
			return err
		}
		return restore(cmd.Context(), env, s, b, o)
	}

	return cmd
}

// choosePart returns the part of the named node. node may be empty if the backup has only one part.
// A part is the data that one node has saved in a backup.
func choosePart(ctx context.Context, s tier.Store, b *backup.Backup, node string) (
	part backup.Part, err error) {
	var names []string
	for _, x := range b.Parts {
		names = append(names, x.Node)
	}
	if node == "" && len(names) > 1 {
		return part, cli.Usagef("the backup contains several nodes; choose one with --node: %s",
			strings.Join(names, ", "))
	}
	if node == "" {
		node = names[0]
	}
	return b.Load(ctx, s, node)
}

// restore creates the data directory o.data from one node's part of a backup.
func restore(ctx context.Context, env *cli.Env, s tier.Store, b *backup.Backup,
	o restoreOptions) error {
	part, err := choosePart(ctx, s, b, o.node)
	if err != nil {
		return err
	}

	if missing := b.Missing(); len(missing) > 0 {
		fmt.Fprintf(env.Stderr, "kvd restore: the backup from %s is missing %s; writes that were "+
			"stored only there cannot be restored\n", b.Moment.Format(time.RFC3339),
			strings.Join(missing, ", "))
	}

	show := new(backup.Progress)
	err = withProgress(env, "restore", show, func() error {
		if o.onDemand {
			return backup.Prepare(ctx, s, o.url, &part, o.data, show)
		}
		return backup.Restore(ctx, s, &part, o.data, show)
	})
	if err != nil {
		return err
	}

	// Check that the restored directory can be read as a database. After an on-demand restore, its
	// SSTables are not there yet.
	if !o.onDemand {
		if _, err := lsm.InspectLayout(vfs.OS, o.data); err != nil {
			return err
		}
	}

	corruptTables := 0
	for _, f := range part.Files {
		if f.Corruption != "" {
			corruptTables++
			fmt.Fprintf(env.Stderr,
				"kvd restore: %s (%s) was already corrupt when it was backed up: %s\n", f.Name,
				keysOf(&part, &f), display.Escape(f.Corruption))
		}
	}

	if corruptTables > 0 {
		return fmt.Errorf("%s was restored, but it contains %s; an earlier backup may be intact "+
			"(select it with --at TIME)", o.data, display.Plural(corruptTables, "corrupt SSTable"))
	}
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(map[string]any{"data": o.data, "moment": part.Moment,
			"node": part.Node, "bytes": part.Bytes})
	}

	moment := part.Moment.Format("2006-01-02T15:04:05Z07:00")
	if o.onDemand {
		_, err = fmt.Fprintf(env.Stdout, "prepared %s from the backup of %s at %s; a node started "+
			"on it serves immediately and downloads %s in the background\n", o.data, part.Node,
			moment, display.Bytes(part.Bytes))
		return err
	}

	_, err = fmt.Fprintf(env.Stdout, "restored %s from the backup of %s at %s (%s)\n", o.data,
		part.Node, moment, display.Bytes(part.Bytes))
	return err
}
