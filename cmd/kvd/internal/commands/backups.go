package commands

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
)

// This file lists, selects, verifies and prunes the backups at a location. A backup has one part
// for each node, and is identified by its timestamp, the moment. It is complete if no member's part
// is missing. A history is the series of backups of one database, and a location may hold several.

// backupRow is a backup as -o json prints it.
type backupRow struct {
	Moment  time.Time `json:"moment"`
	Nodes   []string  `json:"nodes"`
	Missing []string  `json:"missing,omitempty"`
	Bytes   int64     `json:"bytes"`
	// Complete says that every member of the cluster has a readable part.
	Complete bool `json:"complete"`
	// History numbers the databases that have backups at the location, from 1.
	History int `json:"history"`
	// IsCopy says that a copy of the data has saved the backup beside those of its original.
	IsCopy bool `json:"copy,omitempty"`
}

func backupListCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ls URL",
		Short: "List the backups in an object store or a directory",
		Long: `List each backup with its timestamp, its nodes and its size. A backup that lacks
the data of a member is marked as incomplete. If the location holds the backups
of several databases, each backup is marked with the number of its history. See
"kvd backup --help" for the forms of URL.`,
		Example: "  kvd backup ls s3://backups/kvd",
		Args:    cli.ExactArgs(1, "a URL"),
	}

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		s, err := nodebackup.OpenStore(args[0])
		if err != nil {
			return err
		}
		defer s.Close()

		all, err := backup.List(cmd.Context(), s)
		if err != nil {
			return err
		}

		histories := backup.Histories(all)
		numbers := map[time.Time]int{}
		for i, history := range histories {
			for _, b := range history {
				numbers[b.Moment] = i + 1
			}
		}

		t := env.NewTable("TIMESTAMP", "NODES", "SIZE", "")
		for _, b := range all {
			row := backupRow{Moment: b.Moment, Missing: b.Missing(), Bytes: b.Bytes(),
				History: numbers[b.Moment], IsCopy: b.IsOfCopy()}
			for _, part := range b.Parts {
				if !part.Corrupt {
					row.Nodes = append(row.Nodes, part.Node)
				}
			}

			var notes []string
			if len(histories) > 1 {
				notes = append(notes, fmt.Sprint("history ", row.History))
			}
			if row.IsCopy {
				notes = append(notes, "of a copy")
			}

			row.Complete = len(row.Missing) == 0
			if !row.Complete {
				notes = append(notes, "incomplete: missing "+strings.Join(row.Missing, ", "))
			}
			t.Add(row, row.Moment.Format(time.RFC3339), strings.Join(row.Nodes, ","),
				display.Bytes(row.Bytes), strings.Join(notes, "; "))
		}

		return t.Flush()
	}

	return cmd
}

// addMomentFlag defines --at, which selects a backup.
func addMomentFlag(cmd *cobra.Command, at *string) {
	cmd.Flags().StringVar(at, "at", "", "use the latest complete backup taken at or before this "+
		"time, such as 2026-12-24T06:00:00Z. To select an incomplete backup, give its exact "+
		"timestamp. If all backups up to the given time are incomplete, the command uses the "+
		"latest of them "+
		"(default: the latest complete backup)")
}

// chooseBackup returns the backup that --at selects and, if there is one, a later incomplete
// backup. The parameter at is the value of that flag, and may be empty. See lastBackup.
//
// If the choice is between several histories (see backup.Histories), chooseBackup fails if isStrict
// is set, and otherwise warns. command is the result of commandWithoutMoment, from which the
// message builds a command line for each choice.
func chooseBackup(ctx context.Context, env *cli.Env, s tier.Store, command, at string,
	isStrict bool) (b, newer *backup.Backup, err error) {
	var until time.Time
	if at != "" {
		if until, err = time.Parse(time.RFC3339, at); err != nil {
			return nil, nil, cli.Usagef("at %q: must be a time such as 2026-12-24T06:00:00Z", at)
		}
	}

	all, err := backup.List(ctx, s)
	if err != nil {
		return nil, nil, err
	}

	if err := checkOneHistory(all, until, command); err != nil {
		if isStrict {
			return nil, nil, err
		}
		fmt.Fprintf(env.Stderr, "warning: %v\n", err)
	}

	if at != "" {
		slices.SortFunc(all, func(a, b backup.Backup) int { return a.Moment.Compare(b.Moment) })
	}

	b, newer = lastBackup(all, until)
	switch {
	case len(all) == 0:
		return nil, nil, errors.New("no backups found at this location")
	case b == nil:
		return nil, nil,
			fmt.Errorf("no backup was taken at or before %s; the oldest is from %s", at,
				all[0].Moment.Format(time.RFC3339))
	case newer != nil:
		moment := newer.Moment.Format(time.RFC3339)
		fmt.Fprintf(env.Stderr, "kvd: the backup from %s is missing %s; using the latest complete "+
			"backup, from %s (to use the incomplete backup, add --at %s)\n", moment,
			strings.Join(newer.Missing(), ", "), b.Moment.Format(time.RFC3339), moment)
	}

	return b, newer, nil
}

// checkOneHistory returns an error that lists the histories if several have a backup up to until,
// unless until is the timestamp of a backup. The latest backup would be no safe choice, because it
// may be that of an empty database, such as a cluster that was restarted on empty disks.
func checkOneHistory(all []backup.Backup, until time.Time, command string) error {
	if slices.ContainsFunc(all, func(b backup.Backup) bool { return b.Moment.Equal(until) }) {
		return nil
	}

	var lines []string
	for i, history := range backup.Histories(all) {
		if b, _ := lastBackup(history, until); b != nil {
			var nodes []string
			for _, p := range b.Parts {
				nodes = append(nodes, display.Escape(p.Node))
			}
			at := "--at " + b.Moment.Format(time.RFC3339)
			about := strings.Join(nodes, ", ") + "; " + display.Bytes(b.Bytes())
			if b.IsOfCopy() {
				about += "; of a copy"
			}
			lines = append(lines, fmt.Sprintf("  history %d: %s (%s)\n    %s %s", i+1, at, about,
				command, at))
		}
	}

	if len(lines) < 2 {
		return nil
	}
	return cli.Usagef("the location holds the backups of %d different databases; choose a backup "+
		"by its exact timestamp. The latest ones are:\n%s", len(lines), strings.Join(lines, "\n"))
}

// commandWithoutMoment returns the command line of cmd without --at.
func commandWithoutMoment(cmd *cobra.Command) string {
	line := cmd.CommandPath() + " " + display.ShellQuote(cmd.Flags().Arg(0))
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if f.Name != "at" {
			line += " --" + f.Name + "=" + display.ShellQuote(f.Value.String())
		}
	})
	return line
}

// lastBackup returns the last complete backup up to until, and the latest backup up to then if that
// is newer and incomplete. An incomplete backup is chosen only if its time is exactly until, or if
// none is complete. A zero until sets no bound, so the client's clock does not matter.
func lastBackup(all []backup.Backup, until time.Time) (chosen, newer *backup.Backup) {
	for i := range slices.Backward(all) {
		b := &all[i]
		switch {
		case !until.IsZero() && b.Moment.After(until):
			// The backup is too recent.
		case b.Moment.Equal(until), len(b.Missing()) == 0:
			return b, newer
		case newer == nil:
			newer = b
		}
	}
	return newer, nil
}

func backupVerifyCommand(env *cli.Env) *cobra.Command {
	var at string
	cmd := &cobra.Command{
		Use:   "verify URL",
		Short: "Check a backup for corruption and missing nodes",
		Long: `Read a backup in full and verify its checksums. Each corrupt file is listed with
the range of keys that it affects. The exit code is 1 if the backup is corrupt
or incomplete.

Without --at, the command verifies the latest complete backup. If a newer,
incomplete backup exists, the exit code is 1 even if the verified backup is
intact.`,
		Example: "  kvd backup verify s3://backups/kvd",
		Args:    cli.ExactArgs(1, "a URL"),
	}
	addMomentFlag(cmd, &at)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		s, err := nodebackup.OpenStore(args[0])
		if err != nil {
			return err
		}
		defer s.Close()
		b, newer, err := chooseBackup(cmd.Context(), env, s, commandWithoutMoment(cmd), at,
			false) // false: only warn if there are several histories
		if err != nil {
			return err
		}
		if err := verifyBackup(cmd.Context(), env, s, b); err != nil || newer == nil || at != "" {
			return err
		}
		return fmt.Errorf("the latest backup, from %s, is incomplete or still in progress: it is "+
			"missing %s", newer.Moment.Format(time.RFC3339), strings.Join(newer.Missing(), ", "))
	}
	return cmd
}

// corruptFileJSON is the JSON form of a corrupt file in a backup.
type corruptFileJSON struct {
	Node   string `json:"node"`
	File   string `json:"file"`
	Object string `json:"object"`
	Reason string `json:"damaged"`
	Keys   string `json:"keys"`
}

func verifyBackup(ctx context.Context, env *cli.Env, s tier.Store, b *backup.Backup) error {
	corruptFiles := 0
	advice := ""
	show := new(backup.Progress)
	for _, x := range b.Parts {
		part, err := b.Load(ctx, s, x.Node)
		if err != nil {
			return err
		}

		var found []backup.Damage
		err = withProgress(env, "verify", show, func() error {
			found, err = backup.Verify(ctx, s, &part, show)
			return err
		})
		if err != nil {
			return err
		}

		corruptFiles += len(found)
		for _, d := range found {
			if d.File.Corruption == "" { // the file was intact when it was backed up
				advice = "; the next backup uploads these files again if the nodes still have them"
			}

			row := corruptFileJSON{part.Node, d.File.Name, d.File.Object, d.Reason,
				lostKeys(&part, &d)}
			if env.Output == cli.OutputJSON {
				err = env.PrintJSON(row)
			} else {
				_, err = fmt.Fprintf(env.Stdout, "corrupt: %s of %s: %s (%s)\n  %s\n",
					row.File, row.Node, row.Reason, row.Object, row.Keys)
			}

			if err != nil {
				return err
			}
		}
	}

	if missing := b.Missing(); len(missing) > 0 {
		return fmt.Errorf("the backup from %s is incomplete: it is missing %s",
			b.Moment.Format(time.RFC3339), strings.Join(missing, ", "))
	}
	if corruptFiles > 0 {
		return fmt.Errorf("the backup from %s has %s%s", b.Moment.Format(time.RFC3339),
			display.Plural(corruptFiles, "corrupt file"), advice)
	}
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(map[string]any{"moment": b.Moment, "bytes": b.Bytes(), "damages": 0})
	}

	_, err := fmt.Fprintf(env.Stdout, "ok: backup from %s, %s\n", b.Moment.Format(time.RFC3339),
		display.Bytes(b.Bytes()))
	return err
}

func backupPruneCommand(env *cli.Env) *cobra.Command {
	var keep int
	var history string
	cmd := &cobra.Command{
		Use:   "prune URL --keep N",
		Short: "Remove all but the latest N complete backups",
		Long: `Remove all but the latest N complete backups. It is safe to prune at any time,
even while nodes take a backup.

If the location holds the backups of several databases, only one history is
pruned: that of the latest backup, or the one that --history selects.

Disk space is not freed immediately, because a backup or restore in progress may
still need the files of a removed backup. These files are deleted when you prune
again at least one week later.`,
		Example: "  kvd backup prune s3://backups/kvd --keep 7",
		Args:    cli.ExactArgs(1, "a URL"),
	}
	cmd.Flags().IntVar(&keep, "keep", 0, "number of complete backups to keep: at least 1, or 0 "+
		"to remove all backups of the history that --history selects")
	cmd.Flags().StringVar(&history, "history", "", "prune the history of the backup with this "+
		"exact timestamp (default: the history of the latest backup)")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		moment, err := time.Parse(time.RFC3339, history)
		if history != "" && err != nil {
			return cli.Usagef("history %q: must be the timestamp of a backup, such as "+
				"2026-12-24T06:00:00Z", history)
		}
		removesHistory := history != "" && keep == 0 && cmd.Flags().Changed("keep")
		if keep < 1 && !removesHistory {
			return cli.Usagef("--keep is required: the number of backups to keep, at least 1")
		}

		s, err := nodebackup.OpenStore(args[0])
		if err != nil {
			return err
		}
		defer s.Close()

		r, err := backup.PruneHistory(cmd.Context(), s, moment, keep)
		if err != nil {
			return err
		}

		if env.Output == cli.OutputJSON {
			return env.PrintJSON(map[string]any{"kept": r.Kept, "given_up": r.GivenUp,
				"deleted_bytes": r.Freed, "waiting_bytes": r.Waiting})
		}
		_, err = fmt.Fprintf(env.Stdout, "%s kept, %d removed; %s deleted, %s to be deleted by a "+
			"prune after one week\n",
			display.Plural(r.Kept, "backup"), r.GivenUp, display.Bytes(r.Freed),
			display.Bytes(r.Waiting))
		return err
	}
	return cmd
}
