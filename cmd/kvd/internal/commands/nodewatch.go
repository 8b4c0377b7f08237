package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

const (
	PollInterval = time.Second            // interval between polls of the progress
	quietPause   = 300 * time.Millisecond // before the poll that confirms a settled cluster
)

func nodeListCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ls",
		Short: "List the members of a cluster and the progress of rebalancing",
		Long: `List each member with its address, zone, weight and state, the number and size
of its partitions, and whether it is a voter. Voters are the members that agree
on topology changes. The output also shows the progress of rebalancing and of
nodes that are catching up (receiving data that they lack, as after a disk loss).

A standalone node lists itself, with one partition that holds all keys.`,
		Example: "  kvd node ls --tls tls --cert admin --addr 10.0.0.1:7400",
		Args:    cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx := cmd.Context()
		return env.WithAnyNode(ctx, nil, func(c cli.Client) error {
			m, err := c.Members(ctx, nil, false)
			if err != nil {
				return err
			}
			v := viewMembers(ctx, env, &m)
			m.Waits = explainWait(v)
			if env.Output == cli.OutputJSON {
				m.Topology = nil
				return env.PrintJSON(nodeListJSON{m, v.CatchingUp(), v.StuckMoves()})
			}
			return listNodes(env, v, rateOf(ctx, env, c.ClusterClient, &m))
		})
	}
	return cmd
}

// nodeListJSON is what kvd node ls prints as JSON.
type nodeListJSON struct {
	wire.ClusterMembers
	CatchingUp map[ring.NodeID]stats.CatchUp `json:"catching_up,omitempty"`
	Stuck      []stats.StuckMove             `json:"stuck,omitempty"`
}

// statusTimeout bounds how long the list waits for a member that is not known to be down.
const statusTimeout = 2 * time.Second

// viewMembers queries the running members: only a node itself knows how far it has caught up. The
// result has a ring that is built from m, with only the fields that status.QueryNodes needs.
func viewMembers(ctx context.Context, env *cli.Env, m *wire.ClusterMembers) *status.Cluster {
	v := &status.Cluster{Ring: new(wire.Ring), Members: m}
	for _, x := range m.Members {
		if x.Alive != "down" && x.State != "lost" {
			v.Ring.Members = append(v.Ring.Members, wire.RingMember{ID: x.ID, State: x.Alive,
				Addr: cmp.Or(x.ClientAddr, x.Addr), Connected: true})
		}
	}
	ctx, cancel := context.WithTimeout(ctx, min(statusTimeout, env.Client.Timeout))
	defer cancel()
	status.CloseConnections(status.QueryNodes(ctx, env, v, nil), nil)
	return v
}

// explainWait says what the rebalance is waiting for. The coordinator, which is the member that
// drives the rebalance, reports only the current step. The nodes that receive partitions add why
// these have not arrived.
func explainWait(v *status.Cluster) string {
	var causes []string
	if v.Members.Waits != "" {
		causes = append(causes, v.Members.Waits)
	}
	for _, x := range v.Members.Members {
		if h := v.Health(x.ID); h != nil && h.StreamStatus != "" {
			causes = append(causes, h.StreamStatus)
		}
	}
	return strings.Join(causes, "; ")
}

// listNodes prints the table of members, followed by the progress of rebalancing and any issues.
func listNodes(env *cli.Env, v *status.Cluster, r status.MoveRate) error {
	m := v.Members
	catchingUp := v.CatchingUp()
	columns := []string{"NODE", "ADDRESS", "ZONE", "WEIGHT", "STATE", "PARTITIONS", "DATA", "VOTER"}
	if len(catchingUp) > 0 {
		columns = append(columns, "NOTE") // last, so that the other columns keep their positions
	}

	t := env.NewTable(columns...)
	for _, x := range m.Members {
		zone := x.Zone
		votes := "-"
		if zone == "" {
			zone = "-"
		}
		if x.Voter {
			votes = "yes"
		}

		addr := x.Addr
		if x.ClientAddr != "" {
			addr += " (clients: " + x.ClientAddr + ")"
		}

		note := "-"
		if progress, is := catchingUp[x.ID]; is {
			note = fmt.Sprintf("catching up (%d%%)", status.CatchUpPercent(&progress))
		}
		t.Add(x, []string{string(x.ID), addr, zone, fmt.Sprint(x.Weight), memberState(&x),
			fmt.Sprint(x.Partitions), display.Bytes(x.Bytes), votes, note}[:len(columns)]...)
	}

	if err := t.Flush(); err != nil {
		return err
	}
	if err := printMoves(env, m, r); err != nil || env.Output != cli.OutputTable {
		return err
	}

	issues := v.ReplicaIssues()
	for _, s := range v.StuckMoves() {
		// If moves wait for a node that is down, printMoves has already reported that.
		if s.Cause != stats.StuckNodeDown || status.AwaitedNode(m) == "" {
			issues = append(issues, v.StuckIssue(s))
		}
	}

	for i, issue := range issues {
		gap := ""
		if i == 0 {
			gap = "\n"
		}
		if _, err := fmt.Fprintf(env.Stdout, "%s%s: %s\n", gap, issue.Severity, issue); err != nil {
			return err
		}
	}
	return nil
}

// printMoves prints the state of the rebalance as text.
func printMoves(env *cli.Env, m *wire.ClusterMembers, r status.MoveRate) (err error) {
	moves := status.DescribeMoves(m, r)
	if moves == "" && m.Waits != "" && !status.IsSettled(m) { // a member joins or leaves
		moves = "waiting: " + m.Waits
	}
	for _, text := range []string{moves, status.AwaitedNode(m), status.StandbyNotice(m)} {
		if text != "" && env.Output == cli.OutputTable && err == nil {
			_, err = fmt.Fprintf(env.Stdout, "\n%s\n", text)
		}
	}
	return err
}

// memberState formats a member's liveness, and its membership state unless that is "full".
func memberState(x *wire.MemberState) string {
	switch {
	case x.State == "full":
		return x.Alive
	case x.State == "lost":
		return "declared dead"
	case x.Alive == "alive":
		return x.State
	}
	return x.State + ", " + x.Alive
}

// rateOf measures the streaming rate with a second poll, if partitions are moving.
func rateOf(ctx context.Context, env *cli.Env, c *client.ClusterClient,
	m *wire.ClusterMembers) status.MoveRate {
	if m.Progress.Copies == 0 || m.Paused {
		return status.MoveRate{}
	}
	began := time.Now()
	select {
	case <-ctx.Done():
		return status.MoveRate{}
	case <-time.After(PollInterval):
	}
	later, err := c.Members(ctx, nil, false)
	if err != nil {
		return status.MoveRate{} // the rate is optional
	}
	return status.RateBetween(m.Progress, later.Progress, time.Since(began))
}

func nodeWatchCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "watch",
		Short: "Show the progress of rebalancing until it is complete",
		Long: `Show the progress of rebalancing and wait for it to finish. The exit code is 0
when all partitions have moved. It is 1 if rebalancing is paused or the cluster
does not respond.`,
		Args: cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return env.WithCluster(cmd.Context(), func(c *client.ClusterClient) error {
			return watchRebalance(cmd.Context(), env, c)
		})
	}
	return cmd
}

// movesJSON is one line of JSON output of "kvd node watch".
type movesJSON struct {
	ring.Progress
	BytesPerSecond int64  `json:"bytes_per_second"`
	SecondsLeft    int64  `json:"seconds_left,omitempty"`
	Waits          string `json:"waits,omitempty"`
	Done           bool   `json:"done"`
}

// rateSamples is the number of polls over which the rate is averaged, since a partition takes
// seconds to move.
const rateSamples = 10

// watchRebalance polls the cluster and shows the progress of rebalancing until it is complete or
// paused.
func watchRebalance(ctx context.Context, env *cli.Env, c *client.ClusterClient) error {
	type sample struct {
		at   time.Time
		left ring.Progress
	}
	var samples []sample
	var printedAt time.Time
	settledPolls := 0 // consecutive polls that found no membership change and no rebalance

	for {
		m, err := c.Members(ctx, nil, false)
		if err != nil {
			return err
		}

		if len(samples) > 0 && samples[len(samples)-1].left.Copies < m.Progress.Copies {
			samples = nil // more moves were planned
		}
		samples = append(samples, sample{time.Now(), m.Progress})
		samples = samples[max(0, len(samples)-rateSamples):]
		r := status.RateBetween(samples[0].left, m.Progress, time.Since(samples[0].at))

		// Completed moves may be followed by others that are planned a moment later, so a second
		// poll must confirm that the cluster has settled.
		settledPolls++
		if !status.IsSettled(&m) {
			settledPolls = 0
		}
		isDone := settledPolls == 2

		if err := showMoves(env, &m, r, isDone, &printedAt); err != nil || isDone {
			return err
		}
		if m.Paused && settledPolls == 0 {
			return errors.New("rebalancing is paused; to resume it, run: kvd node resume")
		}

		pause := PollInterval
		if settledPolls > 0 {
			pause = quietPause
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pause):
		}
	}
}

// showMoves prints the progress. On a terminal it overwrites the previous line; elsewhere it prints
// a line every few seconds.
func showMoves(env *cli.Env, m *wire.ClusterMembers, r status.MoveRate, isDone bool,
	printedAt *time.Time) error {
	left := m.Progress
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(movesJSON{left, int64(r.Bytes),
			int64(r.Left(left.Copies, left.Bytes).Seconds()), m.Waits, isDone})
	}

	text := status.DescribeMoves(m, r)
	switch {
	case isDone:
		text = "rebalancing is complete"
	case text == "":
		for _, x := range m.Members {
			if x.State == "joining" || x.State == "leaving" {
				text = fmt.Sprintf("%s is %s", x.ID, memberState(&x))
			}
		}
		if text == "" {
			return nil
		}
	}

	if cli.IsTerminal(env.Stdout) {
		const clearLine = "\r\x1b[K"
		if _, err := fmt.Fprint(cli.RawTerminal(env.Stdout), clearLine); err != nil {
			return err
		}
		if isDone {
			text += "\n"
		}
	} else {
		if !isDone && time.Since(*printedAt) < cli.ProgressInterval {
			return nil
		}
		*printedAt = time.Now()
		text += "\n"
	}
	_, err := fmt.Fprint(env.Stdout, text)
	return err
}
