package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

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

// healthReport is what kvd health prints.
type healthReport struct {
	Health   severity  `json:"health"` // the worst of the troubles, "well" without any
	Nodes    int       `json:"nodes"`
	Answered int       `json:"answered"` // of these
	Troubles []trouble `json:"troubles"` // the worst first
	// Verified says that there is evidence that all keys can be read and written.
	Verified bool `json:"verified"`
}

const well severity = "well"

func makeHealthReport(nodes, answered int, troubles []trouble) *healthReport {
	slices.SortStableFunc(troubles, func(a, b trouble) int {
		switch {
		case a.Severity == b.Severity:
			return 0
		case a.Severity == critical:
			return -1
		}
		return 1
	})
	h := &healthReport{Health: well, Nodes: nodes, Answered: answered, Troubles: troubles}
	if len(troubles) > 0 {
		h.Health = troubles[0].Severity
	} else {
		h.Troubles = []trouble{}
	}
	return h
}

func (p *program) healthOf(ctx context.Context, n *reachedNode) (*healthReport, error) {
	if !n.inCluster {
		s, err := statusOf(ctx, n.client())
		if err != nil {
			return nil, err
		}
		h := makeHealthReport(1, 1, nodeTroubles(aloneTitle, &s, time.Now()))
		h.Verified = h.Health != critical
		return h, nil
	}
	c := p.clusterClient(n)
	defer c.Close() // nothing was written through it
	for began := time.Now(); ; {
		v, err := p.viewCluster(ctx, n, c)
		if err != nil {
			return nil, err
		}
		h := v.report()
		isPassing := h.Health == warning && len(v.lastingTroubles()) == 0
		if !isPassing || time.Since(began) > min(healthGrace, p.client.timeout/4) ||
			!sleep(ctx, healthRecheck) {
			return h, nil
		}
	}
}

func (v *clusterView) report() *healthReport {
	h := makeHealthReport(len(v.ring.Members), len(v.nodes), v.troubles())
	h.Verified = h.Health != critical && v.isServingVerified()
	return h
}

// A trouble that is usually over in a moment is reported only if it outlasts healthGrace.
const (
	healthGrace   = 2 * time.Second
	healthRecheck = 200 * time.Millisecond
)

// healthError ends kvd health when something is wrong, which was printed.
type healthError struct{ h *healthReport }

func (e *healthError) Error() string {
	if e.h.Health == critical {
		return "critical issues found; some data cannot be read or written"
	}
	if !e.h.Verified {
		return "warnings found; some reads or writes may fail"
	}
	return "warnings found; reads and writes work"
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
