package commands

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// nodeKeepCommand is for a cluster that a former one claims.
func nodeKeepCommand(env *cli.Env) *cobra.Command {
	var agreed, onlyPlan bool
	cmd := &cobra.Command{
		Use:   "keep",
		Short: "Keep a cluster that was bootstrapped in the place of another one",
		Long: `A new cluster stops serving when a member of a former cluster connects to one of
its initial members, because these may have lost their disks by accident. If you
have built the new cluster on purpose, this command makes all of its members
serve again, and ignore the former cluster from then on. It moves and deletes no
data. Stop the members of the former cluster, or clients may still reach them.

To return to the former cluster instead, see docs/operations.md.`,
		Example: "  kvd node keep --dry-run\n  kvd node keep --yes",
		Args:    cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	cmd.Flags().BoolVar(&agreed, "yes", false, "do not ask for confirmation")
	cmd.Flags().BoolVar(&onlyPlan, "dry-run", false, "print the plan without applying it")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		node, conn, claim, err := findClaim(cmd.Context(), env)
		if err != nil {
			return err
		}
		defer conn.Close() // each response has arrived by then

		isText := env.Output != cli.OutputJSON
		isClaimed := claim.Cluster != ""
		if isText && isClaimed {
			fmt.Fprintf(env.Stdout, "%s. This cluster will serve without its data.\n", claim)
		}
		if isClaimed && !onlyPlan && !agreed {
			if err := env.Confirm(); err != nil {
				return err
			}
		}
		// Without a claim, the request completes an earlier one that has not reached all members.
		if !onlyPlan {
			if _, err := requestKeep(cmd.Context(), env, node, false); err != nil {
				return err
			}
		}

		switch {
		case !isText:
			err = env.PrintJSON(claim)
		case !isClaimed:
			_, err = fmt.Fprintln(env.Stdout, "no former cluster claims this one")
		case !onlyPlan:
			_, err = fmt.Fprintln(env.Stdout, "this cluster is kept, and serves clients again")
		}
		return err
	}
	return cmd
}

// findClaim connects to the first node in --addr that responds, and returns its claim. Env.Connect
// would fail, because a claimed node refuses to describe its ring.
func findClaim(ctx context.Context, env *cli.Env) (*client.Client, *netquic.Client, ring.Claim,
	error) {
	var errs []error
	for _, addr := range env.Client.Addrs() {
		conn, err := env.DialOne(ctx, addr)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		node := client.NewClient(conn, netquic.ErrInDoubt)
		claim, err := requestKeep(ctx, env, node, true)
		if err == nil {
			return node, conn, claim, nil
		}
		errs = append(errs, err, conn.Close())
	}
	return nil, nil, ring.Claim{}, errors.Join(errs...)
}

func requestKeep(ctx context.Context, env *cli.Env, node *client.Client,
	onlyPlan bool) (ring.Claim, error) {
	ctx, cancel := env.WithTimeout(ctx)
	defer cancel()
	return node.Keep(ctx, onlyPlan)
}
