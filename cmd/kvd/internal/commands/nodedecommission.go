package commands

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func nodeDecommissionCommand(env *cli.Env) *cobra.Command {
	var agreed bool
	cmd := &cobra.Command{
		Use:   "decommission NODE...",
		Short: "Remove nodes and wait until they have left the cluster",
		Long: `Remove each NODE as "kvd node remove" does, and wait until rebalancing is
complete. The exit code is 0 only if none of the nodes is a member any longer.
Their machines and disks are then no longer needed.

A NODE that is not a member is skipped, so an interrupted command can be
repeated. The nodes must be running. For a node that is permanently lost, use
"kvd node remove --dead".`,
		Example: "  kvd node decommission n4 n5 --yes",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cli.Usagef("specify at least one node")
			}
			return nil
		},
	}
	env.AddClientFlags(cmd)
	cmd.Flags().BoolVar(&agreed, "yes", false, "do not ask for confirmation")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return env.WithCluster(cmd.Context(), func(c *client.ClusterClient) error {
			return decommission(cmd.Context(), env, c, args, agreed)
		})
	}
	return cmd
}

func decommission(ctx context.Context, env *cli.Env, c *client.ClusterClient, nodes []string,
	agreed bool) error {
	for _, node := range nodes {
		err := withCurrentPlan(func() error { return removeMember(ctx, env, c, node, agreed) })
		if err != nil {
			return err
		}
	}

	if err := watchRebalance(ctx, env, c); err != nil {
		return err
	}

	m, err := c.Members(ctx, nil, false)
	if err != nil {
		return err
	}

	for _, node := range nodes {
		if hasMember(&m, node) {
			return fmt.Errorf("%s is still a member, because its removal was aborted or it has "+
				"joined again; run this command again", node)
		}
	}
	return nil
}

func removeMember(ctx context.Context, env *cli.Env, c *client.ClusterClient, node string,
	agreed bool) error {
	m, err := c.Members(ctx, nil, false)
	if err != nil {
		return err
	}
	if !hasMember(&m, node) {
		_, err = fmt.Fprintf(env.Stderr, "%s is not a member; skipping it\n", node)
		return err
	}
	return applyChange(ctx, env, c, ring.Change{Do: ring.Remove, Node: ring.NodeID(node)}, agreed,
		false)
}

// withCurrentPlan repeats change while it is rejected because its plan is outdated. The cluster
// rejects a change if the topology has changed since its plan was made; see applyChange. Here that
// happens when a node whose removal was requested earlier leaves the cluster between the two.
func withCurrentPlan(change func() error) (err error) {
	const attempts = 10
	for range attempts {
		err = change()
		if !errors.Is(wire.Cause(err), wire.ErrOutdatedPlan) {
			break
		}
	}
	return err
}

func hasMember(m *wire.ClusterMembers, node string) bool {
	return slices.ContainsFunc(m.Members, func(x wire.MemberState) bool {
		return string(x.ID) == node
	})
}
