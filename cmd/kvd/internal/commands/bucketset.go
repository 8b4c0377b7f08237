package commands

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

var bucketSetHelp = `Change how the bucket NAME handles concurrent writes. The rules are:

  siblings      ` + ruleDescriptions["siblings"] + `
  lww           ` + ruleDescriptions["lww"] + `
  linearizable  ` + ruleDescriptions["linearizable"] + `

An empty NAME ('') selects the keys that contain no slash.

A bucket can be changed to or from linearizable only while it is empty and all nodes are up. To
convert one that has keys, stop its clients, and run:

  kvd export --prefix NAME/ --jsonl FILE
  kvd del --prefix NAME/ --yes
  kvd bucket set NAME linearizable --purge-expired
  kvd import --jsonl FILE

The import fails for keys that have siblings, so resolve those first.

A node keeps expired values for ten minutes after a start, and for a day after its clock has jumped,
in case the clock is ahead. Meanwhile they prevent the change, unless you add --purge-expired.

In a cluster, --sloppy makes sloppy quorums the default of the bucket, or with --all of every bucket
that is not linearizable. Other nodes then take the place of replicas that are down, but a read can
miss an acknowledged write, and a deleted value can return. --sloppy=false undoes that.`

// bucketChange is what kvd bucket set is asked to do.
type bucketChange struct {
	name, rule           string // rule is empty if it stays
	isAll, purgesExpired bool
	setsSloppy, isSloppy bool
}

func bucketSetCommand(env *cli.Env) *cobra.Command {
	var b bucketChange
	cmd := &cobra.Command{
		Use:   "set [NAME [siblings|lww|linearizable]]",
		Short: "Change the rule of a bucket, or its default quorum",
		Long:  bucketSetHelp,
		Example: "  kvd bucket set locks linearizable\n" +
			"  kvd put locks/backup \"$(hostname)\" --if-absent --ttl 10m\n" +
			"  kvd bucket set cart --sloppy\n  kvd bucket set --all --sloppy=false",
		Args: b.parse,
	}

	env.AddClientFlags(cmd)
	cmd.Flags().BoolVar(&b.isSloppy, "sloppy", false, "use sloppy quorums by default")
	cmd.Flags().BoolVar(&b.isAll, "all", false, "apply --sloppy to all buckets, in place of NAME")
	cmd.Flags().BoolVar(&b.purgesExpired, "purge-expired", false,
		"trust the clocks, and purge the expired values that prevent the change")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		return env.WithAnyNode(ctx, nil, func(c cli.Client) error {
			if b.setsSloppy && c.Standalone != nil {
				return env.NotInCluster()
			}
			m, err := b.apply(ctx, c)
			hasTimedOut := ctx.Err() != nil || errors.Is(err, wire.ErrInDoubt)
			if err != nil && hasTimedOut && !b.setsSloppy && !cmd.Flags().Changed("timeout") {
				m, err = b.awaitPurge(env.Stderr, err, func() (wire.ClusterMembers, error) {
					query, cancel := env.WithTimeout(cmd.Context())
					defer cancel()
					return c.Members(query, nil, false) // without a change, this only reads
				})
			}
			if err != nil {
				return err
			}
			if b.setsSloppy {
				noteSloppyLevel(ctx, env, c)
			}
			return b.print(env, &m)
		})
	}
	return cmd
}

func (b *bucketChange) parse(cmd *cobra.Command, args []string) error {
	b.setsSloppy = cmd.Flags().Changed("sloppy")
	switch {
	case b.purgesExpired && len(args) < 2:
		return cli.Usagef("--purge-expired requires a bucket name and a rule")
	case b.isAll && (len(args) > 0 || !b.setsSloppy):
		return cli.Usagef("--all requires --sloppy or --sloppy=false, and takes no name or rule")
	case b.isAll:
		return nil
	case b.setsSloppy && len(args) == 0:
		return cli.Usagef("--sloppy requires a bucket name or --all")
	case !b.setsSloppy || len(args) > 1:
		if err := cli.ExactArgs(2, "a bucket name and a rule")(cmd, args); err != nil {
			return err
		}
		if b.rule = args[1]; ruleDescriptions[b.rule] == "" {
			return cli.Usagef("rule %q: must be siblings, lww or linearizable", b.rule)
		}
	}

	b.name = strings.TrimSuffix(args[0], "/") // the name may be typed as a key prefix
	if err := ring.CheckBucket(b.name); err != nil {
		return &cli.UsageError{Err: err}
	}
	if b.isSloppy && b.rule == "linearizable" {
		return cli.Usagef("a linearizable bucket cannot be sloppy")
	}
	if b.setsSloppy && b.name == "" {
		return cli.Usagef("keys without a slash have no quorum setting of their own; use --all")
	}
	return nil
}

// apply changes the rule and then the setting, and returns the result.
func (b *bucketChange) apply(ctx context.Context, c cli.Client) (m wire.ClusterMembers, err error) {
	var changes []ring.Change
	if b.rule != "" {
		changes = append(changes, ring.Change{Do: ring.Bucket, Bucket: b.name, Rule: b.rule,
			PurgeExpired: b.purgesExpired})
	}

	if b.setsSloppy {
		if m, err = c.Members(ctx, nil, false); err != nil { // without a change, this only reads
			return m, err
		}
		settings, err := b.settings(m.Settings.Sloppy())
		if err != nil {
			return m, err
		}
		changes = append(changes, ring.Change{Do: ring.Configure, Settings: settings})
	}

	for i := 0; i < len(changes) && err == nil; i++ {
		m, err = c.Members(ctx, &changes[i], false) // false: apply it, not only plan it
	}
	if errors.Is(wire.Cause(err), wire.ErrUnknownOption) {
		err = cli.Usagef("a member runs version 1.2, in which every quorum is sloppy and which " +
			"lacks this setting; upgrade all members, and then repeat the command")
	}
	return m, err
}

// awaitPurge follows a change that has timed out with the error late. The cluster continues it, and
// needs longer if it has many deleted keys to count and purge. awaitPurge returns late if it cannot
// tell the outcome.
func (b *bucketChange) awaitPurge(progress io.Writer, late error,
	members func() (wire.ClusterMembers, error)) (wire.ClusterMembers, error) {
	const pause, pausesPerLine = 250 * time.Millisecond, 20
	isDown := func(m wire.MemberState) bool { return m.Alive == "down" && m.State != "lost" }
	for i := 0; ; i++ {
		m, err := members()
		rules, _ := ring.ParseRules(m.Buckets) // the cluster has validated them
		change := m.RuleChange
		if change.Bucket != b.name {
			change = wire.RuleChange{}
		}

		switch rule := rules.Rule(b.name); {
		case err != nil:
			return m, late
		case rule.String() == b.rule:
			return m, nil
		case change.Refusal != "":
			return m, &ring.ChangeError{Reason: change.Refusal}
		case !(change.IsRunning || rule.Changes()) || slices.ContainsFunc(m.Members, isDown):
			return m, late
		case i%pausesPerLine != 0: // the last line is recent
		case rule.Changes():
			fmt.Fprintln(progress, "waiting until the deleted keys of the bucket are purged")
		default:
			fmt.Fprintf(progress, "checking that the bucket is empty: %d deleted keys so far, "+
				"on all replicas\n", change.Deleted)
		}
		time.Sleep(pause)
	}
}

// settings returns the settings to change, given the buckets that are sloppy now. An empty value
// removes a setting.
func (b *bucketChange) settings(now ring.SloppyBuckets) (ring.Settings, error) {
	switch {
	case b.isAll && b.isSloppy:
		return ring.Settings{ring.SloppyAll: ring.SloppyOn}, nil
	case b.isAll:
		settings := ring.Settings{ring.SloppyAll: ""}
		for name := range now.Named {
			settings[ring.SloppySetting(name)] = ""
		}
		return settings, nil
	case b.isSloppy:
		return ring.Settings{ring.SloppySetting(b.name): ring.SloppyOn}, nil
	case now.All:
		return nil, cli.Usagef("all buckets are sloppy, so nothing was changed; run kvd bucket " +
			"set --all --sloppy=false, and then make single buckets sloppy")
	}
	return ring.Settings{ring.SloppySetting(b.name): ""}, nil
}

func (b *bucketChange) print(env *cli.Env, m *wire.ClusterMembers) error {
	rules, err := ring.ParseRules(m.Buckets)
	if err != nil {
		return err
	}
	if b.isAll {
		return listBuckets(env, rules, m.Settings, m.LegacyLayout)
	}

	j := bucketJSONOf(b.name, rules, m.Settings.Sloppy())
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(j)
	}
	_, err = fmt.Fprintf(env.Stdout, "%s: %s\n", bucketName(b.name), j.describe())
	return err
}
