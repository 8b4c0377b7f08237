package commands

import (
	"errors"
	"io/fs"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/lsm"
	"kvd/lsm/tier"
)

// exportCommand adds the choice of a backup to the export command of package bulk.
func exportCommand(env *cli.Env) *cobra.Command {
	var node, at string
	var store tier.Store
	open := func(cmd *cobra.Command, url string) (dbs []*lsm.DB, moment time.Time, err error) {
		s, err := nodebackup.OpenStore(url)
		if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) {
			err = cli.Usagef("there is no backup at %s; the argument is the backup to read, and "+
				"--jsonl or --dir names the output", url)
		}
		if err != nil {
			return nil, moment, err
		}
		store = s
		// The argument true makes it fail if the backups are of several databases.
		b, _, err := chooseBackup(cmd.Context(), env, s, commandWithoutMoment(cmd), at, true)
		if err != nil {
			return nil, moment, err
		}
		dbs, err = openParts(cmd.Context(), s, b, node)
		return dbs, b.Moment, err
	}

	cmd := bulk.NewExportCommand(env, open)
	cmd.Long += "\n\n" + storeHelp
	cmd.Flags().StringVar(&node, "node", "",
		"with URL, read only the data of these members, separated by commas (default: all)")
	addMomentFlag(cmd, &at)

	export := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 && (cmd.Flags().Changed("node") || cmd.Flags().Changed("at")) {
			return cli.Usagef("--at and --node require the URL of a backup")
		}
		err := export(cmd, args)
		if store != nil {
			_ = store.Close() // it was only read
		}
		return err
	}
	return cmd
}
