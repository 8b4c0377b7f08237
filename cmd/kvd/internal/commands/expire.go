package commands

import (
	"errors"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm"
	"kvd/replication/client"
)

// expiry holds the flags --ttl and --expires.
type expiry struct {
	ttl     cli.Lifetime
	expires futureTime
}

func (e *expiry) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.Var(&e.ttl, "ttl", "time to live of the value, such as 90s, 12h or 7d")
	f.Var(&e.expires, "expires", "expiry time of the value, such as 2030-01-31T18:00:00Z")
}

func (e *expiry) isGiven() bool { return e.ttl != 0 || !time.Time(e.expires).IsZero() }

// apply returns o with the expiry that the flags specify.
func (e *expiry) apply(o client.WriteOptions) client.WriteOptions {
	o.TTL = time.Duration(e.ttl)
	o.Expires = time.Time(e.expires)
	return o
}

// futureTime is a flag for a time in the future.
type futureTime time.Time

func (m *futureTime) String() string {
	if time.Time(*m).IsZero() {
		return ""
	}
	return time.Time(*m).Format(time.RFC3339Nano)
}

func (m *futureTime) Type() string { return "time" }

func (m *futureTime) Set(s string) error {
	t, err := time.Parse(time.RFC3339Nano, s)
	if err != nil {
		return errors.New("must be a time such as 2030-01-31T18:00:00Z or " +
			"2030-01-31T18:00:00+01:00")
	}
	if !t.After(time.Now()) {
		return errors.New("must be in the future")
	}
	*m = futureTime(t)
	return nil
}

func expireCommand(env *cli.Env) *cobra.Command {
	var durability cli.DurabilityFlag
	var o cli.Consistency
	var e expiry
	var never bool
	cmd := &cobra.Command{
		Use:   "expire KEY --ttl DURATION | --expires TIME | --never",
		Short: "Set or remove the expiry time of a key",
		Long: `Change the expiry time of KEY without changing its value. If the key
does not exist, the exit code is 3. If the key has siblings (concurrent values), the command fails;
replace them with one value first.

The command does not write the value, so it cannot undo a concurrent write or delete.`,
		Example: "  kvd expire sessions/42 --ttl 30m\n" +
			"  kvd expire sessions/42 --never    # remove the expiry time",
		Args: cli.ExactArgs(1, "a key"),
	}

	env.AddClientFlags(cmd)
	cli.AddDurabilityFlag(cmd, &durability)
	cli.AddConsistencyFlags(cmd, &o, false, true)
	e.addFlags(cmd)
	cmd.Flags().BoolVar(&never, "never", false, "remove the expiry time of the value")

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if never == e.isGiven() {
			return cli.Usagef("specify exactly one of --ttl, --expires and --never")
		}
		options, err := o.Write(durability)
		if err != nil {
			return err
		}

		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		key := []byte(args[0])
		return env.WithAnyNode(ctx, &o, func(c cli.Client) error {
			w, err := c.Expire(ctx, key, e.apply(options))
			if errors.Is(err, lsm.ErrNotFound) {
				return &cli.NotFoundError{Key: key}
			}
			if err != nil || env.Output != cli.OutputJSON {
				return err
			}
			return env.PrintJSON(makeWrittenJSON(key, w))
		})
	}
	return cmd
}
