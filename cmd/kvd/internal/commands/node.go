package commands

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// nodeCommand shows and changes the members of a cluster.
func nodeCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "node",
		Short: "List and change the members of a running cluster",
		Long: `These commands manage the members of a cluster and the placement of partitions.
To add a node, start it with --join. The cluster keeps serving during
rebalancing, and a node deletes a partition only after the new replicas have it.

A command that changes the topology first prints a plan. The plan shows which
partitions move. It also shows how many partitions would be unavailable for
QUORUM writes if a node failed during rebalancing. On a terminal, the command
then asks for confirmation. In a script, pass --yes. Use --dry-run to print only
the plan.

A change is rejected with exit code 2 if it is invalid, or if the topology has
changed since the plan was printed. A rejected change has no effect.

See docs/operations.md for the procedures.`,
	}
	cli.RequireSubcommand(cmd)
	cmd.AddCommand(nodeListCommand(env), nodeWatchCommand(env), nodeInviteCommand(env),
		nodeDrainCommand(env), nodeRemoveCommand(env), nodeReplaceCommand(env), nodeSetCommand(env),
		nodeReplicasCommand(env), nodeBucketsCommand(env), nodePauseCommand(env),
		nodeResumeCommand(env), nodeAbortCommand(env), nodeRecoverCommand(env),
		nodeAcceptLossCommand(env), nodeKeepCommand(env), nodeSettingsCommand(env),
		nodeDecommissionCommand(env))
	return cmd
}

func nodeDrainCommand(env *cli.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "drain NODE",
		Short: "Move all partitions off a node and keep it as a member",
		Long: `Move all partitions of NODE to other members. The node remains a member and
still coordinates client requests, but stores no partitions. To assign
partitions to it again, run "kvd node set NODE --weight 1".`,
		Example: "  kvd node drain n4 --dry-run\n  kvd node drain n4 --yes && kvd node watch",
		Args:    cli.ExactArgs(1, "a node"),
	}, func(args []string) (ring.Change, error) {
		return ring.Change{Do: ring.Drain, Node: ring.NodeID(args[0])}, nil
	})
}

// addLossFlags defines the flags for a change that may concern a lost node.
func addLossFlags(cmd *cobra.Command, c *ring.Change) {
	f := cmd.Flags()
	f.BoolVar(&c.Dead, "dead", false,
		"declare the node dead and rebuild its partitions from the other replicas")
	f.BoolVar(&c.AcceptLoss, "accept-loss", false,
		"with --dead, proceed even if writes that exist only on dead nodes are lost")
}

func nodeRemoveCommand(env *cli.Env) *cobra.Command {
	var change ring.Change
	cmd := changeCommand(env, &cobra.Command{
		Use:   "remove NODE",
		Short: "Decommission a node, or remove a dead node",
		Long: `Move all partitions of NODE to other members, then remove it from the cluster.
The node's process exits with code 0 when it has been removed.

If the node is permanently lost, add --dead. The other members then rebuild its
partitions from the remaining replicas. A node that was declared dead can rejoin
only with an empty data directory.

If a majority of a partition's replicas are on dead nodes, or on new disks that
have not caught up, writes that reached only those nodes are lost. Such a change
is rejected unless you add --accept-loss.`,
		Example: "  kvd node remove n4\n  kvd node remove n4 --dead",
		Args:    cli.ExactArgs(1, "a node"),
	}, func(args []string) (ring.Change, error) {
		change.Do = ring.Remove
		change.Node = ring.NodeID(args[0])
		return change, nil
	})
	addLossFlags(cmd, &change)
	return cmd
}

func nodeReplaceCommand(env *cli.Env) *cobra.Command {
	var change ring.Change
	cmd := changeCommand(env, &cobra.Command{
		Use:   "replace NODE REPLACEMENT",
		Short: "Replace a node with a member that has no partitions",
		Long: `Move all partitions of NODE to the member REPLACEMENT, and then remove NODE.
REPLACEMENT must not have any partitions yet. No other partitions move. If NODE
is permanently lost, add --dead. For the consequences of declaring a node dead,
see "kvd node remove --help".

To replace NODE with a node that is not a member yet, start the new node with
--join and --replace. If NODE is down at that time, it is declared dead.`,
		Example: "  kvd node replace n3 n4 --dead\n" +
			"  kvd --join 10.0.0.1:7400 --tls tls --data n4 --replace n3",
		Args: cli.ExactArgs(2, "a node and its replacement"),
	}, func(args []string) (ring.Change, error) {
		change.Do = ring.Replace
		change.Node = ring.NodeID(args[0])
		change.By = ring.NodeID(args[1])
		return change, nil
	})
	addLossFlags(cmd, &change)
	return cmd
}

func nodeSetCommand(env *cli.Env) *cobra.Command {
	var weight int
	var zone, address, clientAddress string
	var cmd *cobra.Command
	cmd = changeCommand(env, &cobra.Command{
		Use:   "set NODE",
		Short: "Change the weight, zone or advertised addresses of a node",
		Long: `Change the properties of a member. A new weight or zone can move partitions; the
plan shows how many.`,
		Example: "  kvd node set n2 --weight 2\n  kvd node set n2 --zone rack-b",
		Args:    cli.ExactArgs(1, "a node"),
	}, func(args []string) (ring.Change, error) {
		c := ring.Change{Do: ring.Set, Node: ring.NodeID(args[0]), Weight: weight, Addr: address}
		if cmd.Flags().Changed("zone") {
			c.Zone = &zone
		}
		if cmd.Flags().Changed("advertise-clients") {
			c.ClientAddr = &clientAddress
		}
		if cmd.Flags().Changed("weight") && weight < 1 {
			return c, cli.Usagef("weight %d: must be at least 1; to move all partitions off a "+
				"node, use kvd node drain", weight)
		}
		return c, nil
	})

	f := cmd.Flags()
	f.IntVar(&weight, "weight", 0, "the node's share of the data, relative to the other nodes")
	f.StringVar(&zone, "zone", "", "failure domain (rack or availability zone) of the node")
	f.StringVar(&address, "advertise", "",
		"host:port at which other nodes and clients reach the node")
	f.StringVar(&clientAddress, "advertise-clients", "",
		"separate host:port at which clients reach the node; '' removes it")
	return cmd
}

func nodeReplicasCommand(env *cli.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "replicas N",
		Short: "Change the replication factor",
		Long: `Set the number of nodes that store each key, from 1 to 16. The cluster needs at
least N members that can store partitions.`,
		Example: "  kvd node replicas 5",
		Args:    cli.ExactArgs(1, "a number"),
	}, func(args []string) (ring.Change, error) {
		n, err := strconv.Atoi(args[0])
		if err != nil {
			return ring.Change{}, cli.Usagef("replicas %q: must be a number", args[0])
		}
		return ring.Change{Do: ring.Replicas, Replicas: n}, nil
	})
}

func nodeBucketsCommand(env *cli.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "buckets RULES",
		Short: "Replace the list of buckets that use last-write-wins",
		Long: `A bucket is the set of keys that have the same prefix before the first slash.
The rule of a bucket decides how concurrent writes to a key are resolved:
"siblings" keeps all values, and "lww" (last-write-wins) keeps the latest.

RULES is a comma-separated list of NAME=lww or NAME=siblings. Every lww bucket
that is not listed is reset to siblings, so an empty list ('') resets all lww
buckets. Linearizable buckets are not affected. To change a single bucket or a
linearizable bucket, use "kvd bucket set".`,
		Example: "  kvd node buckets readings=lww,cache=lww",
		Args:    cli.ExactArgs(1, "a list of rules"),
	}, func(args []string) (ring.Change, error) {
		_, err := ring.CheckRules(args[0])
		return ring.Change{Do: ring.Buckets, Buckets: args[0]}, err
	})
}

func nodePauseCommand(env *cli.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "pause",
		Short: "Pause rebalancing",
		Long:  `Stop moving partitions between nodes until you run "kvd node resume".`,
		Args:  cli.NoArgs,
	}, func([]string) (ring.Change, error) { return ring.Change{Do: ring.Pause}, nil })
}

func nodeResumeCommand(env *cli.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "resume",
		Short: "Resume paused rebalancing",
		Args:  cli.NoArgs,
	}, func([]string) (ring.Change, error) { return ring.Change{Do: ring.Resume}, nil })
}

func nodeAbortCommand(env *cli.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "abort",
		Short: "Cancel rebalancing, or the conversion of a standalone node",
		Long: `Cancel the partition moves that have not finished. Partitions that have already
moved stay on their new nodes. Moves that rebuild the data of a dead node are
not canceled.

On a standalone node that is being converted to a cluster, cancel the
conversion. The node remains standalone.`,
		Args: cli.NoArgs,
	}, func([]string) (ring.Change, error) { return ring.Change{Do: ring.Abort}, nil })
}

func nodeAcceptLossCommand(env *cli.Env) *cobra.Command {
	return changeCommand(env, &cobra.Command{
		Use:   "accept-loss",
		Short: "Serve partitions again that have lost a majority of their replicas",
		Long: `If a majority of a partition's replicas lose their disks, acknowledged writes may
be gone. Requests for its keys then fail, unless they are sloppy or for a cache,
and "kvd health" reports the number of such partitions.

This command lets them serve the data that remains. Keys may be missing or have
older values, and deleted keys may return. Versions of linearizable keys skip
ahead, so that none is issued twice.

If the lost disks were also a majority of the voters, run "kvd node recover"
instead, which accepts the loss too.`,
		Example: "  kvd node accept-loss --dry-run\n  kvd node accept-loss",
		Args:    cli.NoArgs,
	}, func([]string) (ring.Change, error) { return ring.Change{Do: ring.AcceptLoss}, nil })
}

// changeCommand completes cmd as a topology change: it shows the plan, asks for confirmation and
// applies the change.
func changeCommand(env *cli.Env, cmd *cobra.Command,
	change func(args []string) (ring.Change, error)) *cobra.Command {
	var agreed, onlyPlan bool
	env.AddClientFlags(cmd)
	cmd.Flags().BoolVar(&agreed, "yes", false, "do not ask for confirmation")
	cmd.Flags().BoolVar(&onlyPlan, "dry-run", false, "print the plan without applying it")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		c, err := change(args)
		if err != nil {
			return err
		}
		return env.WithAnyNode(cmd.Context(), nil, func(to cli.Client) error {
			switch {
			case to.Standalone == nil:
				return applyChange(cmd.Context(), env, to.ClusterClient, c, agreed, onlyPlan)
			case c.Do == ring.Abort:
				return cancelConversion(cmd.Context(), env, to.Standalone, onlyPlan)
			}
			return env.NotInCluster()
		})
	}

	return cmd
}

// applyChange takes two requests. The first (Members with the argument true) only returns the plan,
// which the user confirms. The second applies the change. It carries Plan.Basis, which identifies
// the topology on which the plan is based, so the cluster rejects the change if the topology has
// changed meanwhile.
func applyChange(ctx context.Context, env *cli.Env, client *client.ClusterClient,
	c ring.Change, agreed, onlyPlan bool) error {
	before, err := client.Members(ctx, &c, true)
	if err != nil {
		return err
	}
	if before.Plan == nil {
		return errors.New("the node returned no plan for this change")
	}
	// Without its voters, the topology cannot record a loss, so the plan may show none.
	if c.Do == ring.AcceptLoss && !areMostVotersUp(&before) {
		return errors.New("too few voters respond; start them or, if they or their disks are " +
			"lost, run the kvd node recover command that kvd health prints")
	}
	if onlyPlan && env.Output == cli.OutputJSON {
		return env.PrintJSON(before.Plan)
	}

	if c.Do == ring.AcceptLoss && before.Plan.Lost == 0 && env.Output != cli.OutputJSON {
		_, err = fmt.Fprintln(env.Stdout, "there is no loss to accept")
		return err
	}
	if env.Output != cli.OutputJSON {
		if err := showPlan(env, &c, &before, rateOf(ctx, env, client, &before)); err != nil {
			return err
		}
	}

	if onlyPlan {
		return nil
	}

	if !agreed && !isReversible(c.Do) {
		if err := env.Confirm(); err != nil {
			return err
		}
	}

	c.Basis = before.Plan.Basis
	after, err := client.Members(ctx, &c, false)
	if err != nil {
		return err
	}
	if env.Output == cli.OutputJSON {
		after.Topology = nil // a binary encoding that is meant for joining nodes
		return env.PrintJSON(after)
	}
	_, err = fmt.Fprintln(env.Stdout, outcomeOf(&c, &after))
	return err
}

// isReversible reports whether a change can be undone without any effect.
func isReversible(verb ring.Verb) bool { return verb == ring.Pause || verb == ring.Resume }

// cancelConversion cancels the conversion of a standalone node to a cluster.
func cancelConversion(ctx context.Context, env *cli.Env, c *client.Client,
	onlyPlan bool) error {
	err := c.AbortConversion(ctx, onlyPlan)
	if err != nil || onlyPlan {
		return err
	}
	_, err = fmt.Fprintln(env.Stdout, "conversion canceled; the node remains standalone and "+
		"deletes the copied data")
	return err
}
