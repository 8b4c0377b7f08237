package main

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"kvd/replication"
)

func (p *program) ringCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ring",
		Short: "Show how the partitions are distributed over the members",
		Long: `Show the members of a cluster as one node sees them, and the progress of
rebalancing. Besides the address, zone, weight and state, the columns are:

  PARTITIONS  number of partitions of which the member is a replica
  PRIMARY     number of partitions of which it is the first replica
  HINTS       number of hints that the queried node stores for the member
  RING        a bar chart of the ring, with one bar for every 16 partitions;
              a bar's height shows how many of those 16 the member stores`,
		Args: noArgs,
	}
	p.addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx, cancel := p.whole(cmd.Context())
		defer cancel()
		return p.needCluster(ctx, func(c *replication.ClusterClient) error {
			r, err := c.Ring(ctx)
			if err != nil {
				return err
			}
			if p.output == outputJSON {
				return p.printJSON(r)
			}
			if err := p.ring(&r); err != nil {
				return err
			}
			m, err := c.Members(ctx, nil, false)
			if err != nil {
				return nil // an older version has nothing on the move
			}
			return p.tellMoves(&m, p.rateOf(ctx, c, &m))
		})
	}
	return cmd
}

// ring prints the members, and a line for each of them in which a mark is 16 partitions: the fuller
// it is, the more of them the node holds.
func (p *program) ring(r *replication.Ring) error {
	fmt.Fprintf(p.stdout, "cluster %s, epoch %d, %d partitions, %s of each key; reported by %s\n\n",
		r.Cluster, r.Epoch, len(r.Owners), replicasOf(r), r.Self)
	t := p.newTable("NODE", "ADDRESS", "ZONE", "WEIGHT", "STATE", "PARTITIONS", "PRIMARY", "HINTS",
		"RING")
	for i, m := range r.Members {
		zone := m.Zone
		if zone == "" {
			zone = "-"
		}
		state := m.State
		if !m.Connected {
			state += ", no connection"
		}
		t.add(m, string(m.ID), m.Addr, zone, fmt.Sprint(m.Weight), state,
			fmt.Sprint(m.Partitions), fmt.Sprint(m.Primaries), grouped(int64(m.Hints)),
			holdings(r, i))
	}
	err := t.flush()
	for _, t := range identityTroubles(r) {
		fmt.Fprintf(p.stdout, "\n%s\n", t)
	}
	return err
}

// replicasOf says how many there are of each key, and how many there will be with more nodes.
func replicasOf(r *replication.Ring) string {
	least := r.Replicas
	for _, owners := range r.Owners {
		least = min(least, len(owners))
	}
	if least == r.Replicas {
		return plural(least, "replica")
	}
	return fmt.Sprintf("%s (%d configured)", plural(least, "replica"), r.Replicas)
}

func holdings(r *replication.Ring, member int) string {
	const each = 16
	marks := []rune(" ▁▂▃▄▅▆▇█")
	var line strings.Builder
	for from := 0; from < len(r.Owners); from += each {
		n := 0
		for _, owners := range r.Owners[from:min(from+each, len(r.Owners))] {
			for _, o := range owners {
				if o == member {
					n++
				}
			}
		}
		line.WriteRune(marks[(n*(len(marks)-1)+each-1)/each])
	}
	return line.String()
}

func (p *program) explainCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "explain KEY",
		Short: "Show the replicas of a key and the versions that each one stores",
		Long: `Show the partition of KEY in a cluster, its replicas and fallback replicas, and
the versions of the key that each of them stores. The output also explains which
value a read returns, and why. For a key in a linearizable bucket, it names the
partition leader.`,
		Example: "  kvd explain sessions/alice",
		Args:    exactly(1, "a key"),
	}
	p.addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		ctx, cancel := p.whole(cmd.Context())
		defer cancel()
		return p.needCluster(ctx, func(c *replication.ClusterClient) error {
			x, err := c.Explain(ctx, []byte(args[0]))
			if err != nil {
				return err
			}
			if p.output == outputJSON {
				return p.printJSON(x)
			}
			return p.explain(&x)
		})
	}
	return cmd
}

func (p *program) explain(x *replication.Explanation) error {
	fmt.Fprintf(p.stdout, "%s is in partition %d (epoch %d, rule %s); reported by %s\n\n",
		printable([]byte(x.Key)), x.Partition, x.Epoch, x.Bucket, x.AnsweredBy)
	t := p.newTable("NODE", "ROLE", "STATE", "RESPONSE", "DIGEST", "WRITES")
	for i, r := range x.Replicas {
		role := "fallback"
		if r.Owner {
			role = fmt.Sprintf("replica %d", i+1)
		}
		var writes []string
		for _, s := range r.Siblings {
			what := megabytes(int64(s.Bytes))
			if s.Tombstone {
				what = "deleted"
			}
			if s.Expires != "" {
				what += ", expires " + s.Expires
			}
			when := s.Written
			if s.Version > 0 {
				when = fmt.Sprintf("version %d", s.Version)
			}
			writes = append(writes, fmt.Sprintf("%s (%s, %s)", s.Dot, what, when))
		}
		digest := r.Digest
		if digest == "" {
			digest = "-"
		}
		t.add(r, string(r.Node), role, r.State, r.Answer, digest, strings.Join(writes, " "))
	}
	if err := t.flush(); err != nil {
		return err
	}
	fmt.Fprintf(p.stdout, "\nresult: %s\n", x.WinnerWhy)
	if r := x.Round; r != nil && r.Holder != "" {
		fmt.Fprintf(p.stdout, "%s is the partition leader: %s promised Paxos round %d\n", r.Holder,
			plural(len(r.Votes), "replica"), r.Round)
	}
	for id, n := range x.HintsOwed {
		fmt.Fprintf(p.stdout, "pending hints on %s for %s (all keys): %s\n", x.AnsweredBy, id,
			grouped(int64(n)))
	}
	return nil
}
