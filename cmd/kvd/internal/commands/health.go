package commands

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
)

func healthCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "health",
		Short: "Check the health of a node or cluster and suggest fixes",
		Long: `Check the node at --addr and, in a cluster, every other member. The command
prints one line for each health issue, with the recommended action. It does not
write any data. Advice is printed as a notice, which does not affect the exit
code. Administrators also get a notice for each listener that is not protected.
For a cluster, one line says to which versions its feature level and storage
formats allow a downgrade.

Exit codes:
  0  Healthy. Every node has all of its data, and no partition is moving. With a
     replication factor of 3, it is safe to stop or replace one node.
  5  Warning. An issue needs attention, or an operation is still in progress.
  1  Critical. Some data cannot be read or written, or no node responds.`,
		Args: cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		n, err := env.Connect(ctx)
		if err != nil {
			return err
		}
		h, err := status.CheckHealth(ctx, env, n)
		if err = errors.Join(err, n.Conn.Close()); err != nil {
			return err
		}
		return printHealth(env, h)
	}
	return cmd
}

func printHealth(env *cli.Env, h *status.Report) (err error) {
	if env.Output == cli.OutputJSON {
		err = env.PrintJSON(h)
	} else {
		for _, t := range h.Issues {
			if _, err = fmt.Fprintf(env.Stdout, "%s: %s\n", t.Severity, t); err != nil {
				return err
			}
		}
		for _, n := range h.Notices {
			_, err = fmt.Fprintln(env.Stdout, "notice:", display.Escape(n.String()))
			if err != nil {
				return err
			}
		}
		if h.Tombstones.Count > 0 {
			_, err = fmt.Fprintln(env.Stdout, status.DescribeTombstones(&h.Tombstones))
			if err != nil {
				return err
			}
		}
		if h.FeatureLevel != nil {
			if _, err = fmt.Fprintln(env.Stdout, h.FeatureLevel); err != nil {
				return err
			}
		}
		switch {
		case h.Health != status.Healthy:
		case h.Verified:
			_, err = fmt.Fprintf(env.Stdout, "all is well with %s\n",
				display.Plural(h.Nodes, "node"))
		case h.IsProbeDenied:
			_, err = fmt.Fprintln(env.Stdout, "no problem was found, but reads were not tested, "+
				"because your user may not read the key", status.ProbeKey)
		case h.Responded == h.Nodes:
			_, err = fmt.Fprintln(env.Stdout, "no problem was found, but the nodes run an older "+
				"version of kvd, which does not report whether their data is complete")
		default:
			_, err = fmt.Fprintf(env.Stdout, "no problem was found, but only %d of %s could be "+
				"queried; use --tls to query all nodes\n", h.Responded,
				display.Plural(h.Nodes, "node"))
		}
	}
	if err != nil || h.Health == status.Healthy {
		return err
	}
	return &status.HealthError{Report: h}
}
