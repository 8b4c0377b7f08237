package main

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"
)

func (p *program) healthCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "health",
		Short: "Check the health of a node or cluster and suggest fixes",
		Long: `Check the node at --addr and, in a cluster, every other member. The command
prints one line for each health issue, with the recommended action. It does not
write any data.

Exit codes:
  0  Healthy. Every node has all of its data, and no partition is moving. With a
     replication factor of 3, it is safe to stop or replace one node.
  5  Warning. An issue needs attention, or an operation is still in progress.
  1  Critical. Some data cannot be read or written, or no node responds.`,
		Args: noArgs,
	}
	p.addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx, cancel := p.whole(cmd.Context())
		defer cancel()
		n, err := p.reach(ctx)
		if err != nil {
			return err
		}
		h, err := p.healthOf(ctx, n)
		if err = errors.Join(err, n.conn.Close()); err != nil {
			return err
		}
		return p.tellHealth(h)
	}
	return cmd
}

func (p *program) tellHealth(h *healthReport) (err error) {
	if p.output == outputJSON {
		err = p.printJSON(h)
	} else {
		for _, t := range h.Troubles {
			if _, err = fmt.Fprintf(p.stdout, "%s: %s\n", t.Severity, t); err != nil {
				return err
			}
		}
		switch {
		case h.Health != well:
		case h.Verified:
			_, err = fmt.Fprintf(p.stdout, "all is well with %s\n", plural(h.Nodes, "node"))
		case h.Answered == h.Nodes:
			_, err = fmt.Fprintln(p.stdout, "no problem was found, but the nodes run an older "+
				"version of kvd, which does not report whether their data is complete")
		default:
			_, err = fmt.Fprintf(p.stdout, "no problem was found, but only %d of %s could be "+
				"queried; use --tls to query all nodes\n", h.Answered, plural(h.Nodes, "node"))
		}
	}
	if err != nil || h.Health == well {
		return err
	}
	return &healthError{h}
}
