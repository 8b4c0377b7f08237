package commands

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/wire"
)

// This file has the two commands that show where data is placed: "kvd ring" for all partitions, and
// "kvd explain" for one key.

func ringCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ring",
		Short: "Show how the partitions are distributed over the members",
		Long: `Show the members of a cluster as one node sees them, and the progress of
rebalancing. Besides the address, zone, weight and state, the columns are:

  PARTITIONS  number of partitions of which the member is a replica
  PRIMARY     number of partitions of which it is the first replica
  HINTS       number of hints that the queried node stores for the member
  RING        a bar chart of the ring, with one bar for every 16 partitions;
              a bar's height shows how many of those 16 the member stores

A standalone node is shown as the only member, with one partition.`,
		Args: cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		return env.WithAnyNode(ctx, nil, func(c cli.Client) error {
			r, err := ringOf(ctx, c)
			if err != nil {
				return err
			}
			if env.Output == cli.OutputJSON {
				return env.PrintJSON(ringJSON{r, r.IsStandalone})
			}
			if err := printRing(env, &r); err != nil {
				return err
			}
			m, err := c.Members(ctx, nil, false)
			if err != nil {
				return nil // the ring is also useful while the member list is unavailable
			}
			return printMoves(env, &m, rateOf(ctx, env, c.ClusterClient, &m))
		})
	}
	return cmd
}

// ringJSON is the JSON output of "kvd ring".
type ringJSON struct {
	wire.Ring
	Standalone bool `json:"standalone,omitempty"`
}

// ringOf returns the ring of a cluster. A standalone node must refuse that request, because clients
// recognize it by the refusal, so its ring is built from its member list.
func ringOf(ctx context.Context, c cli.Client) (wire.Ring, error) {
	if c.Standalone == nil {
		return c.Ring(ctx)
	}
	m, err := c.Members(ctx, nil, false)
	if err != nil {
		return wire.Ring{}, err
	}
	if !m.Standalone || len(m.Members) != 1 { // the node has just been converted
		return c.Ring(ctx)
	}
	self := m.Members[0]
	return wire.Ring{IsStandalone: true, Replicas: 1, Buckets: m.Buckets, Self: self.ID,
		Owners: [][]int{{0}}, Members: []wire.RingMember{{ID: self.ID, Addr: self.Addr, Weight: 1,
			State: self.Alive, Connected: true, Partitions: 1, Primaries: 1}}}, nil
}

// printRing prints the members. In each member's bar, one character stands for 16 partitions, and
// is taller the more of them the member holds.
func printRing(env *cli.Env, r *wire.Ring) error {
	title := fmt.Sprintf("cluster %s, epoch %d, %d partitions, %s of each key; reported by %s",
		r.Cluster, r.Epoch, len(r.Owners), replicasOf(r), r.Self)
	if r.IsStandalone {
		title = "standalone node, 1 partition, 1 replica of each key"
	}

	fmt.Fprintf(env.Stdout, "%s\n\n", title)
	t := env.NewTable("NODE", "ADDRESS", "ZONE", "WEIGHT", "STATE", "PARTITIONS", "PRIMARY",
		"HINTS", "RING")
	for i, m := range r.Members {
		state := m.State
		if !m.Connected {
			state += ", no connection"
		}
		t.Add(m, string(m.ID), m.Addr, cmp.Or(m.Zone, "-"), fmt.Sprint(m.Weight), state,
			fmt.Sprint(m.Partitions), fmt.Sprint(m.Primaries), display.Count(int64(m.Hints)),
			partitionChart(r, i))
	}

	err := t.Flush()
	for _, t := range status.IdentityIssues(r) {
		fmt.Fprintf(env.Stdout, "\n%s\n", t)
	}
	return err
}

// replicasOf formats the current number of replicas, and the configured number if that is higher.
func replicasOf(r *wire.Ring) string {
	fewest := r.Replicas
	for _, owners := range r.Owners {
		fewest = min(fewest, len(owners))
	}
	if fewest == r.Replicas {
		return display.Plural(fewest, "replica")
	}
	return fmt.Sprintf("%s (%d configured)", display.Plural(fewest, "replica"), r.Replicas)
}

// partitionChart returns the bar chart of a member. Heights are rounded up, so that a single
// partition is visible.
func partitionChart(r *wire.Ring, member int) string {
	const perBar = 16
	marks := []rune(" ▁▂▃▄▅▆▇█")
	var line strings.Builder
	for from := 0; from < len(r.Owners); from += perBar {
		n := 0
		group := r.Owners[from:min(from+perBar, len(r.Owners))]
		for _, owners := range group {
			for _, o := range owners {
				if o == member {
					n++
				}
			}
		}
		line.WriteRune(marks[(n*(len(marks)-1)+len(group)-1)/len(group)])
	}

	return line.String()
}

func explainCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "explain KEY",
		Short: "Show the replicas of a key and the versions that each one stores",
		Long: `Show the partition of KEY in a cluster, its replicas and fallback replicas, and
the versions of the key that each of them stores. The output also explains which
value a read returns, and why. For a key in a linearizable bucket, it names the
partition leader. A standalone node is the only replica of all its keys.`,
		Example: "  kvd explain sessions/alice",
		Args:    cli.ExactArgs(1, "a key"),
	}

	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		return env.WithAnyNode(ctx, nil, func(c cli.Client) error {
			x, err := c.Explain(ctx, []byte(args[0]))
			if err != nil {
				return err
			}
			if env.Output == cli.OutputJSON {
				return env.PrintJSON(x)
			}
			return explain(env, &x)
		})
	}

	return cmd
}

// explain prints what each replica stores for a key. Each value is shown with its dot, which is the
// actor and counter that identify the write.
func explain(env *cli.Env, x *wire.Explanation) error {
	where := fmt.Sprintf("in partition %d (epoch %d, rule %s); reported by %s", x.Partition,
		x.Epoch, x.Bucket, x.Responder)
	if x.Standalone {
		where = fmt.Sprintf("on a standalone node (rule %s)", x.Bucket)
	}

	fmt.Fprintf(env.Stdout, "%s is %s\n\n", display.Printable([]byte(x.Key)), where)
	t := env.NewTable("NODE", "ROLE", "STATE", "RESPONSE", "DIGEST", "WRITES")
	for i, r := range x.Replicas {
		role := "fallback"
		if r.Owner {
			role = fmt.Sprintf("replica %d", i+1)
		}

		var writes []string
		for _, s := range r.Siblings {
			what := display.Bytes(int64(s.Bytes))
			if s.Tombstone {
				what = "deleted"
			}
			if s.Expires != "" {
				what += ", expires " + s.Expires
			}
			if s.Version > 0 {
				what += fmt.Sprintf(", version %d", s.Version)
			} else if s.Written != "" {
				what += ", " + s.Written
			}
			writes = append(writes, strings.TrimSpace(s.Dot+" ("+what+")"))
		}
		t.Add(r, string(r.Node), role, r.State, r.Response, cmp.Or(r.Digest, "-"),
			strings.Join(writes, " "))
	}

	if err := t.Flush(); err != nil {
		return err
	}

	fmt.Fprintf(env.Stdout, "\nresult: %s\n", x.WinnerWhy)
	if r := x.Round; r != nil && r.Leader != "" {
		fmt.Fprintf(env.Stdout, "%s is the partition leader: %s promised Paxos round %d\n",
			r.Leader, display.Plural(len(r.Votes), "replica"), r.Round)
	}
	for id, n := range x.HintsPending {
		fmt.Fprintf(env.Stdout, "pending hints on %s for %s (all keys): %s\n", x.Responder, id,
			display.Count(int64(n)))
	}
	return nil
}
