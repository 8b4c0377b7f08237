package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"kvd/replication"
	"kvd/replication/ring"
)

// nodeCommand shows and changes who the members of a cluster are.
func (p *program) nodeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "node",
		Short: "Show and change the nodes of a cluster while it runs",
		Long: `A node joins a cluster when it is started with --join. From then on these commands
say what it is to hold. Each change shows first what it moves. Data are served all the while; a node
gives nothing away before others have it.`,
	}
	onlyCommands(cmd)
	cmd.AddCommand(p.nodeListCommand(), p.nodeWatchCommand(), p.nodeInviteCommand(),
		p.nodeDrainCommand(), p.nodeRemoveCommand(), p.nodeReplaceCommand(), p.nodeSetCommand(),
		p.nodeReplicasCommand(), p.nodeBucketsCommand(), p.nodePauseCommand(),
		p.nodeResumeCommand(), p.nodeAbortCommand(), p.nodeRecoverCommand(),
		p.nodeSettingsCommand())
	return cmd
}

func (p *program) nodeDrainCommand() *cobra.Command {
	return p.changeCommand(&cobra.Command{
		Use:   "drain NODE",
		Short: "Have other nodes take over all that a node holds",
		Long: `The node stays a member that holds nothing, and serves requests by asking others. To
give it a share again: kvd node set NODE --weight 1.`,
		Args: exactly(1, "a node"),
	}, func(args []string) (ring.Change, error) {
		return ring.Change{Do: ring.Drain, Node: ring.NodeID(args[0])}, nil
	})
}

// addLossFlags are for changes that may be about a node that is gone.
func addLossFlags(cmd *cobra.Command, c *ring.Change) {
	f := cmd.Flags()
	f.BoolVar(&c.Dead, "dead", false,
		"the node will not come back: others restore its share; its disk is not let in again")
	f.BoolVar(&c.AcceptLoss, "accept-loss", false,
		"with --dead: do it although writes are lost that only such nodes had")
}

func (p *program) nodeRemoveCommand() *cobra.Command {
	var change ring.Change
	cmd := p.changeCommand(&cobra.Command{
		Use:   "remove NODE",
		Short: "Have other nodes take over all that a node holds, and forget the node",
		Long: `The process of the node ends by itself when it holds nothing any more. A node that is
lost for good is removed with --dead.`,
		Args: exactly(1, "a node"),
	}, func(args []string) (ring.Change, error) {
		change.Do, change.Node = ring.Remove, ring.NodeID(args[0])
		return change, nil
	})
	addLossFlags(cmd, &change)
	return cmd
}

func (p *program) nodeReplaceCommand() *cobra.Command {
	var change ring.Change
	cmd := p.changeCommand(&cobra.Command{
		Use:   "replace NODE BY",
		Short: "Have a member that holds nothing take exactly the place of another one",
		Long: `NODE is removed when BY has all that it held. A node that is no member yet does this
when it joins: kvd --join HOST:PORT --replace NODE.`,
		Args: exactly(2, "a node and the one to take its place"),
	}, func(args []string) (ring.Change, error) {
		change.Do, change.Node, change.By = ring.Replace, ring.NodeID(args[0]), ring.NodeID(args[1])
		return change, nil
	})
	addLossFlags(cmd, &change)
	return cmd
}

func (p *program) nodeSetCommand() *cobra.Command {
	var weight int
	var zone, address, clientAddress string
	var cmd *cobra.Command
	cmd = p.changeCommand(&cobra.Command{
		Use:   "set NODE",
		Short: "Change the weight, the zone or the addresses of a node",
		Args:  exactly(1, "a node"),
	}, func(args []string) (ring.Change, error) {
		c := ring.Change{Do: ring.Set, Node: ring.NodeID(args[0]), Weight: weight, Addr: address}
		if cmd.Flags().Changed("zone") {
			c.Zone = &zone
		}
		if cmd.Flags().Changed("advertise-clients") {
			c.ClientAddr = &clientAddress
		}
		if cmd.Flags().Changed("weight") && weight < 1 {
			return c, usagef("weight %d: must be 1 or more; kvd node drain has a node hold nothing",
				weight)
		}
		return c, nil
	})
	f := cmd.Flags()
	f.IntVar(&weight, "weight", 0, "share of the data, relative to the other nodes")
	f.StringVar(&zone, "zone", "", "what fails together with the node: a rack, a building")
	f.StringVar(&address, "advertise", "", "where other nodes and clients find the node, host:port")
	f.StringVar(&clientAddress, "advertise-clients", "",
		"where clients find it, if elsewhere; '' for the same")
	return cmd
}

func (p *program) nodeReplicasCommand() *cobra.Command {
	return p.changeCommand(&cobra.Command{
		Use:   "replicas N",
		Short: "Change how many nodes hold each key",
		Args:  exactly(1, "a number"),
	}, func(args []string) (ring.Change, error) {
		n, err := strconv.Atoi(args[0])
		if err != nil {
			return ring.Change{}, usagef("replicas %q: must be a number", args[0])
		}
		return ring.Change{Do: ring.Replicas, Replicas: n}, nil
	})
}

func (p *program) nodeBucketsCommand() *cobra.Command {
	return p.changeCommand(&cobra.Command{
		Use:   "buckets RULES",
		Short: "Change what becomes of concurrent writes, by the first part of the key",
		Long: `RULES are NAME=lww or NAME=siblings, with commas between. Buckets that are not named
keep siblings; '' names none. Linearizable buckets stay what they are: kvd bucket changes them.`,
		Args: exactly(1, "rules"),
	}, func(args []string) (ring.Change, error) {
		_, err := ring.CheckRules(args[0])
		return ring.Change{Do: ring.Buckets, Buckets: args[0]}, err
	})
}

func (p *program) nodePauseCommand() *cobra.Command {
	return p.changeCommand(&cobra.Command{
		Use:   "pause",
		Short: "Have no partition move until kvd node resume",
		Args:  noArgs,
	}, func([]string) (ring.Change, error) { return ring.Change{Do: ring.Pause}, nil })
}

func (p *program) nodeResumeCommand() *cobra.Command {
	return p.changeCommand(&cobra.Command{
		Use:   "resume",
		Short: "Go on with what kvd node pause has held",
		Args:  noArgs,
	}, func([]string) (ring.Change, error) { return ring.Change{Do: ring.Resume}, nil })
}

func (p *program) nodeAbortCommand() *cobra.Command {
	return p.changeCommand(&cobra.Command{
		Use:   "abort",
		Short: "Take back the moves that are not done",
		Long: `Partitions that have moved stay where they are. Copies of nodes that are lost are
restored all the same. A node by itself that is becoming the first of a cluster stays by itself.`,
		Args: noArgs,
	}, func([]string) (ring.Change, error) { return ring.Change{Do: ring.Abort}, nil })
}

// changeCommand completes a command that makes a change: it shows the plan, asks, and does it.
func (p *program) changeCommand(cmd *cobra.Command,
	change func(args []string) (ring.Change, error)) *cobra.Command {
	var agreed, onlyPlan bool
	p.addClientFlags(cmd)
	cmd.Flags().BoolVar(&agreed, "yes", false, "do it without a question")
	cmd.Flags().BoolVar(&onlyPlan, "dry-run", false, "only show what it would do")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		c, err := change(args)
		if err != nil {
			return err
		}
		return p.withEither(cmd.Context(), nil, func(alone *replication.Client) error {
			if c.Do == ring.Abort {
				return p.stopGrowing(cmd.Context(), alone, onlyPlan)
			}
			return p.notInCluster()
		}, func(client *replication.ClusterClient) error {
			return p.change(cmd.Context(), client, c, agreed, onlyPlan)
		})
	}
	return cmd
}

func (p *program) change(ctx context.Context, client *replication.ClusterClient, c ring.Change,
	agreed, onlyPlan bool) error {
	before, err := client.Members(ctx, &c, true)
	if err != nil {
		return err
	}
	if before.Plan == nil {
		return errors.New("the node has made no plan")
	}
	if onlyPlan && p.output == outputJSON {
		return p.printJSON(before.Plan)
	}
	if p.output != outputJSON {
		if err := p.showPlan(&c, &before, p.rateOf(ctx, client, &before)); err != nil {
			return err
		}
	}
	if onlyPlan {
		return nil
	}
	if !agreed && !isHarmless(c.Do) {
		if err := p.confirm(); err != nil {
			return err
		}
	}
	c.Basis = before.Plan.Basis
	after, err := client.Members(ctx, &c, false)
	if err != nil {
		return err
	}
	if p.output == outputJSON {
		after.Topology = nil
		return p.printJSON(after)
	}
	_, err = fmt.Fprintln(p.stdout, outcomeOf(&c, &after))
	return err
}

// isHarmless reports whether a change is undone by another one as if it had not been.
func isHarmless(verb ring.Verb) bool { return verb == ring.Pause || verb == ring.Resume }

var errNotAgreed = errors.New("nothing was changed")

// confirm asks whoever sits at the terminal.
func (p *program) confirm() error {
	in, ok := p.stdin.(*input)
	if !ok || !isTerminal(in.from) || !isTerminal(p.stderr) {
		return &usageError{errNotAgreed, "there is nobody to ask: say --yes to have it done"}
	}
	fmt.Fprint(p.stderr, "Do it? [y/N] ")
	answer, err := bufio.NewReader(p.stdin).ReadString('\n')
	if err != nil && err != io.EOF {
		return err
	}
	switch strings.ToLower(strings.TrimSpace(answer)) {
	case "y", "yes":
		return nil
	}
	return errNotAgreed
}
