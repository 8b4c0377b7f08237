package commands

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/replication/client"
)

// condition holds the flags of a conditional write.
type condition struct {
	absent, present bool
	value           string
	version         uint64
	given           func(name string) bool // reports whether the flag is on the command line
}

func (c *condition) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	const where = "apply only if the key "
	f.BoolVar(&c.absent, "if-absent", false, where+"does not exist")
	f.BoolVar(&c.present, "if-present", false, where+"exists")
	f.StringVar(&c.value, "if-value", "", where+"has this value")
	f.Uint64Var(&c.version, "if-version", 0,
		where+`has this version, as shown by "kvd get -o json"; 0 is the same as --if-absent`)
	c.given = f.Changed
}

// when returns the condition that the flags describe. ok is false if none was given. The flag
// --context, which belongs to cli.Consistency, is not a condition, but cannot be combined with one.
func (c *condition) when() (when client.Condition, ok bool, err error) {
	names := slices.DeleteFunc([]string{"if-absent", "if-present", "if-value", "if-version",
		"context"}, func(name string) bool { return !c.given(name) })
	switch {
	case len(names) > 1:
		return when, false, cli.Usagef("--%s and --%s cannot be used together", names[0], names[1])
	case c.absent:
		return client.IfAbsent, true, nil
	case c.present:
		return client.IfPresent, true, nil
	case c.given("if-value"):
		return client.IfValue([]byte(c.value)), true, nil
	case c.given("if-version"):
		return client.IfVersion(c.version), true, nil
	}
	return when, false, nil
}

// notMetError reports a failed condition together with the key's current value.
type notMetError struct {
	key []byte
	*client.ConditionError
}

func (e *notMetError) Error() string {
	if e.Version == 0 {
		return fmt.Sprintf("condition not met: %s has no value", display.Printable(e.key))
	}
	// The result of a repeated request comes from the record of its idempotency key, which omits a
	// large value.
	if !e.HasValue {
		return fmt.Sprintf("condition not met: %s has version %d", display.Printable(e.key),
			e.Version)
	}
	return fmt.Sprintf("condition not met: %s has the value %s, version %d",
		display.Printable(e.key), display.Abbreviate(e.Value), e.Version)
}

func (e *notMetError) Unwrap() error { return e.ConditionError }

// versionedJSON is the JSON form of a key in a linearizable bucket.
type versionedJSON struct {
	jsonform.PairJSON
	Version uint64 `json:"version"`
}

// notMet converts a failed condition to a notMetError, and with JSON output prints the key's full
// current value. It returns other errors unchanged.
func notMet(env *cli.Env, key []byte, err error) error {
	e, ok := errors.AsType[*client.ConditionError](err)
	if !ok {
		return err
	}

	if env.Output == cli.OutputJSON {
		there := versionedJSON{jsonform.KeyJSON(key), e.Version}
		if e.HasValue {
			end := time.Time{}
			if e.Expires > 0 {
				end = time.UnixMilli(int64(e.Expires))
			}
			there.PairJSON = jsonform.ExpiringPairJSON(key, e.Value, end)
		}
		if err := env.PrintJSON(there); err != nil {
			return err
		}
	}

	return &notMetError{key, e}
}

// deleteIf deletes a key under a condition.
func deleteIf(ctx context.Context, env *cli.Env, c cli.Client, key []byte,
	when client.Condition, o client.WriteOptions) error {
	err := c.DeleteIfWith(ctx, key, when, o)
	if err != nil || env.Output != cli.OutputJSON {
		return notMet(env, key, err)
	}
	return env.PrintJSON(jsonform.KeyJSON(key))
}

// putIf writes a value under a condition.
func putIf(ctx context.Context, env *cli.Env, c cli.Client, key, value []byte,
	when client.Condition, o client.WriteOptions) error {
	w, err := c.PutIf(ctx, key, value, when, o)
	if err != nil || env.Output != cli.OutputJSON {
		return notMet(env, key, err)
	}
	return env.PrintJSON(versionedJSON{jsonform.KeyJSON(key), w.Version})
}

// incrCommand returns "kvd incr". Like a conditional write, it needs a linearizable key.
func incrCommand(env *cli.Env) *cobra.Command {
	var e expiry
	var once idempotencyKey
	cmd := &cobra.Command{
		Use:   "incr KEY [N]",
		Short: "Atomically increment a counter and print the result",
		Long: `Incr adds N (default 1) to the value of KEY and prints the new value. The value is a
signed 64-bit integer in decimal, and a key that does not exist counts as 0. The key keeps its
expiry time unless --ttl or --expires is given.

KEY must be in a linearizable bucket (see "kvd bucket"). By default, keys that start with "atomic/"
are linearizable. Concurrent increments are never lost.`,
		Example: "  kvd incr atomic/visits\n" +
			"  kvd incr atomic/stock -- -3    # subtract 3; a negative number must follow --",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 && len(args) != 2 {
				return cli.Usagef("takes a key and an optional increment, got %d arguments",
					len(args))
			}
			return nil
		},
	}
	env.AddClientFlags(cmd)
	e.addFlags(cmd)
	once.addFlag(cmd)

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		key := []byte(args[0])
		by := int64(1)
		if len(args) == 2 {
			var err error
			if by, err = strconv.ParseInt(args[1], 10, 64); err != nil {
				return cli.Usagef("increment %q: must be a signed 64-bit integer", args[1])
			}
		}

		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		return env.WithAnyNode(ctx, nil, func(c cli.Client) error {
			sum, err := c.Add(ctx, key, by, once.apply(e.apply(client.WriteOptions{})))
			if err != nil {
				return once.explain(err)
			}
			if env.Output == cli.OutputJSON {
				return env.PrintJSON(jsonform.MakePairJSON(key, strconv.AppendInt(nil, sum, 10)))
			}
			_, err = fmt.Fprintln(env.Stdout, sum)
			return err
		})
	}
	return cmd
}
