package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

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
	onDemand       bool // leave the tables to the node
}

func (p *program) restoreCommand() *cobra.Command {
	var o restoreOptions
	cmd := &cobra.Command{
		Use:   "restore URL --data DIR | --running",
		Short: "Bring a backup back, as a data directory or into a running node or cluster",
		Long: `With --data restore writes the data directory that a node had when the backup was
made. DIR must be new or empty; a restore that broke off is continued by the same command. Every
byte is compared with what was saved before DIR becomes a data directory.

With --on-demand it ends within seconds, however large the backup is: the node that is started on
DIR serves at once and fetches the data meanwhile, first what somebody asks for. Until kvd status
shows that all are there the node needs the backup, and the access keys to it.

With --running it writes all pairs of the backup, of all its nodes, into the node or the cluster at
--addr, however many nodes that has. What keys have there is replaced, unless --prefix puts the
restored ones beside them. Values that did not see each other, and the time when values end, stay as
they were. The bucket rules of the backup are restored first; if one cannot be, no key is written.

` + storeHelp,
		Example: "  kvd restore s3://backups/kvd --data kvd-data && kvd --data kvd-data\n" +
			"  kvd restore s3://backups/kvd --data kvd-data --on-demand && kvd --data kvd-data\n" +
			"  kvd restore s3://backups/kvd --running --prefix yesterday/",
		Args: exactly(1, "a URL"),
	}
	p.addClientFlags(cmd)
	f := cmd.Flags()
	f.StringVar(&o.data, "data", "", "data directory to make")
	f.StringVar(&o.node, "node", "", "of a cluster: whose data it is to be; with --running "+
		"whose are read, with commas between (default: all)")
	f.BoolVar(&o.running, "running", false, "write into the node or the cluster at --addr")
	f.StringVar(&o.prefix, "prefix", "", "with --running: put this before every key")
	f.BoolVar(&o.resume, "resume", false, "with --running: leave alone what is there already")
	f.BoolVar(&o.keepRules, "keep-rules", false, "with --running: do not restore the bucket rules")
	f.BoolVar(&o.onDemand, "on-demand", false, "with --data: leave the data to the node that is "+
		"started there, which fetches them while it serves")
	addMomentFlag(cmd, &o.at)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if (o.data == "") != o.running {
			return usagef("give one of --data, the directory to make, and --running, to write " +
				"into the node or the cluster at --addr")
		}
		if !o.running && (o.prefix != "" || o.resume || o.keepRules) {
			return usagef("--prefix, --resume and --keep-rules are for --running")
		}
		if o.running && o.onDemand {
			return usagef("--on-demand is for --data")
		}
		s, err := openBackups(args[0])
		if err != nil {
			return err
		}
		defer s.Close()
		b, _, err := p.chooseBackup(cmd.Context(), s, o.at)
		if err != nil {
			return err
		}
		if o.running {
			return p.restoreRunning(cmd.Context(), s, b, o)
		}
		if o.url, err = storeURL(args[0]); err != nil {
			return err
		}
		return p.restore(cmd.Context(), s, b, o)
	}
	return cmd
}

// choosePart returns the part of a node, which may be left open if there is only one.
func choosePart(ctx context.Context, s tier.Store, b *backup.Backup, node string) (
	part backup.Part, err error) {
	var names []string
	for _, x := range b.Parts {
		names = append(names, x.Node)
	}
	if node == "" && len(names) > 1 {
		return part, usagef("the backup has several nodes: say which one with --node: %s",
			strings.Join(names, ", "))
	}
	if node == "" {
		node = names[0]
	}
	return b.Load(ctx, s, node)
}

func (p *program) restore(ctx context.Context, s tier.Store, b *backup.Backup,
	o restoreOptions) error {
	part, err := choosePart(ctx, s, b, o.node)
	if err != nil {
		return err
	}
	if missing := b.Missing(); len(missing) > 0 {
		fmt.Fprintf(p.stderr, "kvd restore: the backup of %s lacks %s, and writes that only that "+
			"had\n", b.Moment.Format(time.RFC3339), strings.Join(missing, ", "))
	}
	show := new(backup.Progress)
	err = p.showing("restore", show, func() error {
		if o.onDemand {
			return backup.Prepare(ctx, s, o.url, &part, o.data, show)
		}
		return backup.Restore(ctx, s, &part, o.data, show)
	})
	if err != nil {
		return err
	}
	if !o.onDemand {
		if _, err := lsm.InspectLayout(vfs.OS, o.data); err != nil {
			return err
		}
	}
	damaged := 0
	for _, f := range part.Files {
		if f.Damaged != "" {
			damaged++
			fmt.Fprintf(p.stderr, "kvd restore: damaged when it was saved: %s, with %s: %s\n",
				f.Name, keysOf(&part, &f), harmless(f.Damaged))
		}
	}
	if damaged > 0 {
		return fmt.Errorf("%s is restored but for %s; an earlier backup may have it whole: "+
			"--at TIME", o.data, plural(damaged, "damaged table"))
	}
	if p.output == outputJSON {
		return p.printJSON(map[string]any{"data": o.data, "moment": part.Moment, "node": part.Node,
			"bytes": part.Bytes})
	}
	moment := part.Moment.Format("2006-01-02T15:04:05Z07:00")
	if o.onDemand {
		_, err = fmt.Fprintf(p.stdout, "%s is ready: a node that is started there serves what %s "+
			"had at %s, and fetches its %s meanwhile\n", o.data, part.Node, moment,
			megabytes(part.Bytes))
		return err
	}
	_, err = fmt.Fprintf(p.stdout, "%s has what %s had at %s: %s\n", o.data, part.Node, moment,
		megabytes(part.Bytes))
	return err
}
