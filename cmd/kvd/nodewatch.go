package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"kvd/replication"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	lookPause  = time.Second            // between two looks at the moves
	quietPause = 300 * time.Millisecond // before the last one
)

func (p *program) nodeListCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ls",
		Short: "List the members of a cluster and the progress of rebalancing",
		Long: `List each member with its address, zone, weight and state, the number and size
of its partitions, and whether it is a voter. Voters are the members that agree
on topology changes. The output also shows the progress of rebalancing and of
nodes that are catching up (receiving data that they lack, as after a disk loss).`,
		Example: "  kvd node ls --tls tls --cert admin --addr 10.0.0.1:7400",
		Args:    noArgs,
	}
	p.addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx := cmd.Context()
		return p.needCluster(ctx, func(c *replication.ClusterClient) error {
			m, err := c.Members(ctx, nil, false)
			if err != nil {
				return err
			}
			v := p.viewMembers(ctx, &m)
			if p.output == outputJSON {
				m.Topology = nil
				return p.printJSON(nodeListJSON{m, v.catchingUp(), v.stuckMoves()})
			}
			return p.listNodes(v, p.rateOf(ctx, c, &m))
		})
	}
	return cmd
}

// nodeListJSON is what kvd node ls prints as JSON.
type nodeListJSON struct {
	wire.ClusterMembers
	CatchingUp map[ring.NodeID]replication.CatchUp `json:"catching_up,omitempty"`
	Stuck      []replication.StuckMove             `json:"stuck,omitempty"`
}

// statusTimeout bounds how long the list waits for a member that is not known to be down.
const statusTimeout = 2 * time.Second

// viewMembers queries the running members: only a node itself knows how far it has caught up.
func (p *program) viewMembers(ctx context.Context, m *wire.ClusterMembers) *clusterView {
	v := &clusterView{ring: new(replication.Ring), members: m}
	for _, x := range m.Members {
		if x.Alive != "down" && x.State != "lost" {
			v.ring.Members = append(v.ring.Members, wire.RingMember{ID: x.ID, State: x.Alive,
				Addr: cmp.Or(x.ClientAddr, x.Addr), Connected: true})
		}
	}
	ctx, cancel := context.WithTimeout(ctx, min(statusTimeout, p.client.timeout))
	defer cancel()
	closeOthers(p.queryNodes(ctx, v, nil), nil)
	return v
}

func (p *program) listNodes(v *clusterView, r moveRate) error {
	m, catchingUp := v.members, v.catchingUp()
	columns := []string{"NODE", "ADDRESS", "ZONE", "WEIGHT", "STATE", "PARTITIONS", "DATA", "VOTER"}
	if len(catchingUp) > 0 {
		columns = append(columns, "NOTE") // last, so that the other columns keep their positions
	}
	t := p.newTable(columns...)
	for _, x := range m.Members {
		zone, votes := x.Zone, "-"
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
			note = fmt.Sprintf("catching up (%d%%)", catchUpPercent(&progress))
		}
		t.add(x, []string{string(x.ID), addr, zone, fmt.Sprint(x.Weight), memberState(&x),
			fmt.Sprint(x.Partitions), megabytes(x.Bytes), votes, note}[:len(columns)]...)
	}
	if err := t.flush(); err != nil {
		return err
	}
	if err := p.tellMoves(m, r); err != nil || p.output != outputTable {
		return err
	}
	troubles := v.replicaTroubles()
	for _, s := range v.stuckMoves() {
		if s.Cause != replication.StuckNodeDown || awaitedNode(m) == "" { // else it is said above
			troubles = append(troubles, v.stuckTrouble(s))
		}
	}
	for i, t := range troubles {
		gap := ""
		if i == 0 {
			gap = "\n"
		}
		if _, err := fmt.Fprintf(p.stdout, "%s%s: %s\n", gap, t.Severity, t); err != nil {
			return err
		}
	}
	return nil
}

// tellMoves says what is under way, to people.
func (p *program) tellMoves(m *wire.ClusterMembers, r moveRate) (err error) {
	for _, text := range []string{describeMoves(m, r), awaitedNode(m), soleCopies(m)} {
		if text != "" && p.output == outputTable && err == nil {
			_, err = fmt.Fprintf(p.stdout, "\n%s\n", text)
		}
	}
	return err
}

// memberState is what a member is to be, unless that is usual, and what it is.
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

// rateOf looks once more after a moment, if there is something on the move.
func (p *program) rateOf(ctx context.Context, c *replication.ClusterClient,
	m *wire.ClusterMembers) moveRate {
	if m.Progress.Copies == 0 || m.Paused {
		return moveRate{}
	}
	began := time.Now()
	select {
	case <-ctx.Done():
		return moveRate{}
	case <-time.After(lookPause):
	}
	later, err := c.Members(ctx, nil, false)
	if err != nil {
		return moveRate{} // it was only about the rate
	}
	return rateBetween(m.Progress, later.Progress, time.Since(began))
}

func (p *program) nodeWatchCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "watch",
		Short: "Show the progress of rebalancing until it is complete",
		Long: `Show the progress of rebalancing and wait for it to finish. The exit code is 0
when all partitions have moved. It is 1 if rebalancing is paused or the cluster
does not respond.`,
		Args: noArgs,
	}
	p.addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return p.needCluster(cmd.Context(), func(c *replication.ClusterClient) error {
			return p.watch(cmd.Context(), c)
		})
	}
	return cmd
}

// movesJSON is a look at the moves.
type movesJSON struct {
	ring.Progress
	BytesPerSecond int64  `json:"bytes_per_second"`
	SecondsLeft    int64  `json:"seconds_left,omitempty"`
	Waits          string `json:"waits,omitempty"`
	Done           bool   `json:"done"`
}

// rateLooks is how many looks the rate is told from: partitions take seconds each.
const rateLooks = 10

func (p *program) watch(ctx context.Context, c *replication.ClusterClient) error {
	type look struct {
		at   time.Time
		left ring.Progress
	}
	var looks []look
	var told time.Time
	for quiet := 0; ; {
		m, err := c.Members(ctx, nil, false)
		if err != nil {
			return err
		}
		if len(looks) > 0 && looks[len(looks)-1].left.Copies < m.Progress.Copies {
			looks = nil // there is more to do than before
		}
		looks = append(looks, look{time.Now(), m.Progress})
		looks = looks[max(0, len(looks)-rateLooks):]
		r := rateBetween(looks[0].left, m.Progress, time.Since(looks[0].at))
		if quiet++; !isSettled(&m) {
			quiet = 0
		}
		// At the end of some moves there may be others, which are planned a moment later.
		isDone := quiet == 2
		if err := p.showMoves(&m, r, isDone, &told); err != nil || isDone {
			return err
		}
		if m.Paused && quiet == 0 {
			return errors.New("rebalancing is paused; to resume it, run: kvd node resume")
		}
		pause := lookPause
		if quiet > 0 {
			pause = quietPause
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pause):
		}
	}
}

// showMoves tells of a look. On a terminal that takes the place of the one before; elsewhere there
// is a line every few seconds.
func (p *program) showMoves(m *wire.ClusterMembers, r moveRate, isDone bool,
	told *time.Time) error {
	left := m.Progress
	if p.output == outputJSON {
		return p.printJSON(movesJSON{left, int64(r.bytes),
			int64(r.left(left.Copies, left.Bytes).Seconds()), m.Waits, isDone})
	}
	text := describeMoves(m, r)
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
	if isTerminal(p.stdout) {
		const clearLine = "\r\x1b[K"
		if text = clearLine + text; isDone {
			text += "\n"
		}
	} else {
		if !isDone && time.Since(*told) < progressInterval {
			return nil
		}
		*told, text = time.Now(), text+"\n"
	}
	_, err := fmt.Fprint(p.stdout, text)
	return err
}
