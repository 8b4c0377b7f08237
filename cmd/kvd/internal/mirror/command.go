package mirror

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"

	"kvd/replication/access"
	"kvd/replication/connect"
	"kvd/replication/ring"
)

// Command returns kvd mirror.
func Command(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "mirror",
		Short: "Replicate a key prefix asynchronously to another cluster",
		Long: `A mirror keeps a key prefix of one cluster, the target, equal to that of another, the
source. Either side may be a standalone node. Use it for disaster recovery at a second site, for
read copies in other regions, or for a migration without downtime.

Each side is given as a URL, which contains all of its connection settings:

  kvd://HOST[:PORT][,HOST[:PORT]...][?tls=DIR&cert=NAME&token-file=FILE&timeout=10s]

For a planned switch, stop the writers, run wait and promote, and then grant the applications their
rights on the target. After the loss of the source, begin with promote.`,
	}
	cli.RequireSubcommand(cmd)
	cmd.AddCommand(runCommand(env), statusCommand(env), waitCommand(env), promoteCommand(env))
	return cmd
}

var (
	validName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$`)
	// anyToken matches a token anywhere in a URL, whose parts appear in errors.
	anyToken = regexp.MustCompile(access.TokenPrefix + `[0-9a-f]{32}`)
)

// withTarget completes cmd as a command that takes the name of a mirror and --to. The command calls
// check, if not nil, to validate its other flags, and then connects to the target and calls do.
func withTarget(cmd *cobra.Command, check func() error,
	do func(ctx context.Context, target side, name string) error) *cobra.Command {
	url := cmd.Flags().String("to", "", "`URL` of the target")
	cmd.Args = cli.ExactArgs(1, "the name of a mirror")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if !validName.MatchString(args[0]) {
			return cli.Usagef("the name of a mirror must have 1 to 64 letters, digits, dots, " +
				"hyphens or underscores, and begin with a letter or a digit")
		}

		if check != nil {
			if err := check(); err != nil {
				return err
			}
		}

		target, err := dial(cmd.Context(), "target", "--to", *url)
		if err != nil {
			return err
		}
		defer target.Close()
		return do(cmd.Context(), target, args[0])
	}

	return cmd
}

func checkURL(flag, url string) error {
	if url == "" {
		return cli.Usagef("%s is required", flag)
	}
	if anyToken.MatchString(url) {
		return cli.Usagef("%s must not contain a token; use token-file=FILE", flag)
	}
	return nil
}

// dial connects to the URL that was given in flag. name is its role, "source" or "target".
func dial(ctx context.Context, name, flag, url string) (side, error) {
	if err := checkURL(flag, url); err != nil {
		return side{}, err
	}
	c, err := connect.Dial(ctx, url)
	if err != nil && strings.HasPrefix(err.Error(), "invalid kvd URL") {
		return side{}, cli.Usagef("%s: %w", flag, err)
	}
	if err != nil {
		return side{}, fmt.Errorf("%s: %w", flag, err)
	}
	return side{c, name}, nil
}

func checkPrefix(prefix string) error {
	if len(ring.BucketOf([]byte(prefix))) == 0 {
		return cli.Usagef("--prefix must begin with a bucket name and a slash, as in app/")
	}
	if strings.HasPrefix(prefix, recordBucket) {
		return cli.Usagef("the keys under %s are the records of mirrors, and cannot be mirrored",
			recordBucket)
	}
	return nil
}

func runCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "run NAME",
		Short: "Copy a prefix to the target, and keep it equal to the source",
		Long: `Copy the keys of a prefix, and then follow their changes until the command is stopped
or the target is promoted. Changes that other clients make in the target are undone. The mirror
keeps its progress in the target, so it can resume on any machine. Run it at the target's site.

The bucket needs a change feed and the same rule on both sides. The target needs authentication,
and a user for this mirror that can read and write the prefix and kvd-mirror/. The user in the
source must be able to read both.`,
		Example: "  kvd mirror run dr --prefix app/ --from 'kvd://east1?tls=east&token-file=east." +
			"token' \\\n    --to 'kvd://west1?tls=west&token-file=west.token'",
	}
	f := cmd.Flags()
	from := f.String("from", "", "`URL` of the source")
	prefix := f.String("prefix", "", "copy the keys with this prefix, which includes the bucket")
	overwrites := f.Bool("overwrite", false, "start a new mirror although the target has keys "+
		"under the prefix; they are replaced")
	accepted := f.String("accept-source", "", "continue after a restore or a loss of data in the "+
		"source, with the `ID` from the mirror's error; the target's data is replaced")
	isDryRun := f.Bool("dry-run", false, "list the keys that differ, and write nothing")
	metricsAddr := f.String("metrics", "", "serve Prometheus metrics at this `host:port`")
	check := func() error { return errors.Join(checkURL("--from", *from), checkPrefix(*prefix)) }
	return withTarget(cmd, check, func(ctx context.Context, target side, name string) error {
		source, err := dial(ctx, "source", "--from", *from)
		if err != nil {
			return err
		}
		defer source.Close()
		m := &mirror{name: name, source: source, target: target, prefix: []byte(*prefix),
			overwrites: *overwrites, acceptedSource: *accepted, metrics: NewMetrics(name),
			log: slog.New(slog.NewTextHandler(env.Stderr, nil))}
		if *isDryRun {
			return printDifferences(ctx, env, m)
		}
		if *metricsAddr != "" {
			server, err := m.metrics.serve(*metricsAddr)
			if err != nil {
				return err
			}
			defer server.Close()
		}
		return m.run(ctx)
	})
}

func statusCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status NAME",
		Short: "Show up to which time the target has the writes of the source",
		Long: `Show the state of a mirror, and the time before which the target has every write
that the source acknowledged at a strict quorum or in a linearizable bucket. The command needs only
the target, and a user that can read the prefix and kvd-mirror/.`,
	}
	return withTarget(cmd, nil, func(ctx context.Context, target side, name string) error {
		r, err := inspect(ctx, target, name)
		if err != nil {
			return err
		}
		return printStatus(env, r)
	})
}

func waitCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "wait NAME",
		Short: "Wait until the target has the writes that preceded this command",
		Long: `Wait until the target has every write that the source acknowledged, at a strict
quorum or in a linearizable bucket, before this command started. The wait has no time limit. The
command reports every few seconds what delays it.`,
	}

	return withTarget(cmd, nil, func(ctx context.Context, target side, name string) error {
		reportedAt := time.Now()
		r, err := await(ctx, target, name, func(r *record) {
			if time.Since(reportedAt) >= cli.ProgressInterval {
				reportedAt = time.Now()
				r.noteFullDisks(ctx, target)
				fmt.Fprintln(env.Stderr, "waiting:", statusOf(r, reportedAt).summary())
			}
		})
		if err != nil {
			return err
		}
		return printStatus(env, r)
	})
}

func promoteCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "promote NAME",
		Short: "End a mirror, so that applications can write the target",
		Long: `End a mirror for good, and revoke its user's right to write the prefix. The command
needs only the target, and an administrator. Afterwards, grant the applications their rights.

In a linearizable bucket, new versions then exceed those of the source, so fencing tokens keep
increasing. The column PROBLEM says if that is not guaranteed.

In an lww bucket, a request of the mirror that is in flight can still replace a value. Wait for the
mirror's request timeout, 10s by default, before the applications write.`,
	}
	force := cmd.Flags().Bool("force", false, "promote although the target may be incomplete, "+
		"or the revocation is impossible or unconfirmed")
	return withTarget(cmd, nil, func(ctx context.Context, target side, name string) error {
		r, err := promote(ctx, target, name, *force)
		if err != nil {
			return err
		}
		return printStatus(env, r)
	})
}
