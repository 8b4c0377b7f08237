package commands

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// nodeRecoverCommand is for a cluster that has lost most of its voters.
func nodeRecoverCommand(env *cli.Env) *cobra.Command {
	var dead, voters []string
	var agreed, onlyPlan, acceptLoss bool
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Recover a cluster that has permanently lost a majority of its voters",
		Long: `The voters are the members that agree on topology changes; "kvd node ls" shows
them. Without a majority of the voters, the cluster still serves reads and
writes, but no node can join, leave or be replaced.

List the permanently lost nodes in --dead. The command declares them dead and
appoints new voters. All other members must be running. A node that was declared
dead can rejoin only with an empty data directory. If the command is
interrupted, run it again.

The command also accepts the loss of any disks that members have replaced, as
"kvd node accept-loss" does. List an emptied voter in --dead only if it still
waits to join.

Also run this command, without --dead, after restoring all nodes of a cluster
from checkpoints or from a backup. See docs/operations.md.`,
		Example: "  kvd node recover --dead n1,n2 --dry-run\n  kvd node recover --dead n1,n2",
		Args:    cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	f := cmd.Flags()
	f.StringSliceVar(&dead, "dead", nil, "comma-separated list of the permanently lost nodes")
	f.StringSliceVar(&voters, "voters", nil,
		"comma-separated list of the new voters (default: chosen automatically)")
	f.BoolVar(&acceptLoss, "accept-loss", false,
		"proceed even if writes that exist only on dead nodes are lost")
	f.BoolVar(&agreed, "yes", false, "do not ask for confirmation")
	f.BoolVar(&onlyPlan, "dry-run", false, "print the plan without applying it")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		c := ring.Change{Do: ring.Recover, Lost: nodeIDs(dead), Voters: nodeIDs(voters),
			AcceptLoss: acceptLoss}
		return env.WithCluster(cmd.Context(), func(client *client.ClusterClient) error {
			return recoverCluster(cmd.Context(), env, client, c, agreed, onlyPlan)
		})
	}
	return cmd
}

func nodeIDs(names []string) (ids []ring.NodeID) {
	for _, name := range names {
		ids = append(ids, ring.NodeID(strings.TrimSpace(name)))
	}
	return ids
}

// recoverCluster requests the plan of the recovery c, has the user confirm it, and applies it. A
// cluster that needs no recovery returns no plan.
func recoverCluster(ctx context.Context, env *cli.Env, client *client.ClusterClient,
	c ring.Change, agreed, onlyPlan bool) error {
	m, err := client.Members(ctx, &c, true) // true: only compute the plan
	if err != nil {
		return err
	}

	isNeeded := m.Plan != nil
	if isNeeded && env.Output != cli.OutputJSON {
		fmt.Fprintf(env.Stdout, "Voters after recovery: %s.\n", voterNames(&m))
		if err := showPlan(env, &c, &m, status.MoveRate{}); err != nil {
			return err
		}
	}

	if isNeeded && !onlyPlan {
		if !agreed {
			if err := env.Confirm(); err != nil {
				return err
			}
		}
		// The basis identifies the state that the plan was made for, so the cluster rejects the
		// change if that state has changed meanwhile.
		c.Basis = m.Plan.Basis
		if m, err = client.Members(ctx, &c, false); err != nil {
			return err
		}
	}

	switch {
	case env.Output == cli.OutputJSON:
		m.Topology = nil
		return env.PrintJSON(m)
	case onlyPlan && isNeeded:
		return nil
	case isNeeded:
		_, err = fmt.Fprintln(env.Stdout, "the cluster is recovered; to follow rebalancing, run: "+
			"kvd node watch")
	default:
		_, err = fmt.Fprintf(env.Stdout, "no recovery is needed; voters: %s\n", voterNames(&m))
	}

	return err
}

// voterNames returns the names of the voters.
func voterNames(m *wire.ClusterMembers) string {
	var names []string
	for _, x := range m.Members {
		if x.Voter {
			names = append(names, string(x.ID))
		}
	}
	return strings.Join(names, ", ")
}

// areMostVotersUp reports whether the responding node considers a majority of the voters to be up.
func areMostVotersUp(m *wire.ClusterMembers) bool {
	voters, up := 0, 0
	for _, x := range m.Members {
		if x.Voter {
			voters++
		}
		if x.Voter && x.Alive != "down" {
			up++
		}
	}
	return 2*up > voters
}
